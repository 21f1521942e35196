//! A command's part of a move: it checks the move, asks for it and follows it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::Client;
use coracle_json::Value;

use crate::controller::MOVES_MAX;
use crate::layout::{Layout, Unit};
use crate::plan::{Options, Phase, Record};
use crate::volume::Volume;
use crate::{api, leftover, outage, target, workload};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long requests may fail in a row, as while the API server restarts.
const OUTAGE_TIME_MAX: Duration = Duration::from_secs(300);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a command that has nothing else to do waits for the removal of originals.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(20);

/// Volumes that move together, because they share pods or may come to.
pub struct Move {
    client: Client,
    volumes: Vec<Volume>,
    unit: Unit,
    warnings: BTreeSet<String>,
}

impl Move {
    /// Returns the volume of a PVC, with the others of its pods. One without a pod comes with the idle ones of its owner.
    pub fn of_claim(client: &Client, namespace: &str, name: &str) -> Result<Self> {
        let own = Volume::of_claim(client, namespace, name)?;
        let found = Self::all(client, namespace, &|volume| volume.local.name == own.local.name)?.pop();
        let mut found = found
            .with_context(|| format!("the volume of PVC {namespace}/{name} is being deleted, or goes with its pod"))?;

        // The user knows better, unless a drain is moving them together already.
        if found.unit.is_guessed {
            let is_own =
                |name: &String| *name == own.local.name || own.moving_record().is_some_and(|it| it.with.contains(name));
            let staying = Vec::from_iter(found.volumes.extract_if(.., |volume| !is_own(&volume.local.name)));
            found.warnings.extend((!staying.is_empty()).then(|| {
                format!(
                    "{} stays on node {}, so no pod can use it with PVC {}",
                    label(&staying),
                    own.local.node,
                    own.local.claim
                )
            }));
        }
        Ok(found)
    }

    /// Returns the volumes that are on a node, or are moving from or to it.
    pub fn off_node(client: &Client, node: &str) -> Result<Vec<Self>> {
        let has_spare = |volume: &Volume| volume.moving_record().is_some_and(|record| has_spare_on(record, node));
        Self::all(client, "", &|volume| volume.local.node == node || has_spare(volume))
    }

    /// Returns the volumes whose second copy is still on a node, also if their move has ended.
    pub fn with_copy_on(client: &Client, node: &str) -> Result<Vec<Self>> {
        Self::all(client, "", &|volume| volume.active_record().is_some_and(|record| has_spare_on(record, node)))
    }

    fn all(client: &Client, namespace: &str, is_wanted: &dyn Fn(&Volume) -> bool) -> Result<Vec<Self>> {
        let objects = workload::read(client, namespace)?;
        let is_ephemeral = |it: &&Value| it.kind() == "PersistentVolumeClaim" && api::controller_of(it) == Some("Pod");
        let ephemeral = Vec::from_iter(objects.iter().filter(is_ephemeral));

        let mut volumes = BTreeMap::new();
        for object in api::list(client, api::VOLUMES, "")? {
            let lasts = |it: &Volume| !it.is_going() && ephemeral.iter().all(|claim| it.owner()["uid"] != claim.uid());
            volumes.extend(Volume::of(object)?.filter(lasts).map(|volume| (volume.local.name.clone(), volume)));
        }

        let local = Vec::from_iter(volumes.values().map(|volume| &volume.local));
        let units = Layout::new(&local, &objects).units(&|local| is_wanted(&volumes[&local.name]));
        let to_move = |unit: Unit| {
            let members = unit.volumes.iter().map(|local| volumes[&local.name].clone()).collect();
            Self { client: client.clone(), volumes: members, unit, warnings: BTreeSet::new() }
        };
        Ok(units.into_iter().map(to_move).collect())
    }

    /// Names the PVCs, for messages.
    #[must_use]
    pub fn label(&self) -> String {
        label(&self.volumes)
    }

    /// Returns the pods that a move to `node` evicts.
    #[must_use]
    pub fn evicted_for(&self, node: &str) -> Vec<Value> {
        self.unit
            .pods
            .iter()
            .filter(|pod| pod["spec"]["nodeName"].as_str().is_some_and(|own| own != node))
            .cloned()
            .collect()
    }

    /// Returns `wanted`, or else the best other node than `source`, and warnings. Fails if the move cannot succeed there.
    pub fn target(&self, source: &str, wanted: Option<&str>, options: Options) -> Result<(String, BTreeSet<String>)> {
        ensure!(
            self.unit.is_idle || self.volumes.len() <= MOVES_MAX,
            "{}: more than {MOVES_MAX} volumes share their pods",
            self.label()
        );
        if let Some(Record { to, options: present, .. }) = self.volumes.iter().find_map(Volume::moving_record) {
            ensure!(
                options == *present || options == Options::default(),
                "{} is moving with other flags: wait, or use `coracle volume move --cancel`",
                self.label()
            );
            let is_same = wanted.map_or(to != source, |node| node == to);
            ensure!(
                is_same,
                "{} is on its way to node {to}: wait, or use `coracle volume move --cancel`",
                self.label()
            );
            return Ok((to.clone(), BTreeSet::new()));
        }

        if let Some(node) = wanted.filter(|node| self.volumes.iter().all(|volume| volume.local.node == *node)) {
            return Ok((node.to_owned(), BTreeSet::new()));
        }

        let chosen = target::choose(&self.client, &self.volumes, source, wanted, &self.unit.avoided_nodes, options);
        let (node, mut warnings) = chosen.with_context(|| format!("{} cannot move", self.label()))?;
        warnings.extend(self.warnings.iter().cloned());
        // The record of this move replaces the one that names that copy.
        let forgotten = self.volumes.iter().filter_map(leftover::describe);
        warnings.extend(forgotten.map(|copy| format!("{copy}: delete it yourself after this move")));
        Ok((node, warnings))
    }

    /// Asks for the move, unless it is under way, and reports its steps until `node` has the volumes and their pods are back.
    /// See [`wait_for_removals`] for the originals.
    pub fn run(&self, node: &str, options: Options, deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<()> {
        let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.local.name.clone()));
        self.change_records(&|volume| {
            // Volumes that wait for each other must all have a worker.
            let peers = if names.len() <= MOVES_MAX { names.as_slice() } else { &[] };
            let others = peers.iter().filter(|name| **name != volume.local.name).cloned().collect();
            (volume.moving_record().is_none() && volume.local.node != node)
                .then(|| Record { options, ..Record::new(node, others) })
        })?;

        for Volume { local, record, .. } in self.follow(deadline, report)? {
            let is_stranded = record.as_ref().is_some_and(|it| it.is_returning && it.to != local.node);
            let reason = record.map_or("another command has canceled or replaced the move".to_owned(), |it| {
                it.failure.unwrap_or(it.message)
            });
            ensure!(!is_stranded, "PVC {} could not go back from node {}: {reason}", local.claim, local.node);
            ensure!(local.node == node, "PVC {} stays on node {}: {reason}", local.claim, local.node);
            report(&format!("PVC {} is on node {node}.", local.claim));
        }
        Ok(())
    }

    fn change_records(&self, change: &dyn Fn(&Volume) -> Option<Record>) -> Result<()> {
        for known in &self.volumes {
            while let Some(volume) = Volume::read(&self.client, &known.local.name)?
                && let Some(record) = change(&volume)
                && !volume.save(&self.client, Some(&record))?
            {}
        }
        Ok(())
    }

    /// Returns the volumes once none of them moves.
    fn follow(&self, deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<Vec<Volume>> {
        let mut shown = Vec::new();
        let mut reached_at = Instant::now();
        let mut checked_at = Instant::now();
        loop {
            let (lines, interval) = match self.poll() {
                Ok(volumes) if volumes.iter().all(has_ended) => return Ok(volumes),
                Ok(volumes) => {
                    self.check_nodes(&volumes, &mut checked_at)?;
                    reached_at = Instant::now();
                    let line = |it: &Volume| Some(format!("PVC {}: {}", it.local.claim, describe(it.moving_record()?)));
                    (volumes.iter().filter_map(line).collect(), POLL_INTERVAL)
                }
                Err(error) if !error.is::<coracle_client::Error>() => return Err(error),
                Err(error) if reached_at.elapsed() > OUTAGE_TIME_MAX => {
                    return Err(error.context("follow the move, which continues"));
                }
                Err(error) => (vec![format!("Trying again: {error:#}")], OUTAGE_POLL_INTERVAL),
            };
            lines.iter().filter(|line| !shown.contains(*line)).for_each(|line| report(line));
            shown = lines;

            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                bail!(
                    "timed out: the move of {} continues, unless you use `coracle volume move --cancel`",
                    self.label()
                );
            }
            std::thread::sleep(interval);
        }
    }

    /// Fails if a volume that has switched has waited for a whole deadline since `checked_at`, and one of its nodes is down.
    fn check_nodes(&self, volumes: &[Volume], checked_at: &mut Instant) -> Result<()> {
        let switched = volumes.iter().filter(|volume| outage::original_of(volume).is_some());
        let waiting = switched.filter_map(Volume::moving_record).filter(|record| !record.message.is_empty());
        match waiting.map(|record| record.step_time_max(true)).min() {
            Some(time_max) if checked_at.elapsed() < time_max => return Ok(()),
            Some(_) => {
                for volume in volumes {
                    let checked = outage::check(&self.client, volume);
                    checked.with_context(|| format!("the move of PVC {} has not ended", volume.local.claim))?;
                }
            }
            None => {}
        }
        *checked_at = Instant::now();
        Ok(())
    }

    fn poll(&self) -> Result<Vec<Volume>> {
        let mut volumes = Vec::new();
        for known in &self.volumes {
            let volume = Volume::read(&self.client, &known.local.name)?;
            volumes.push(volume.with_context(|| format!("the volume of PVC {} was deleted", known.local.claim))?);
        }
        Ok(volumes)
    }
}

/// Ends a move and removes the second copy. A volume that has been switched stays on its new node, if the others
/// of its pods have been too.
pub fn cancel(planned: &Move, deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<()> {
    // A volume may turn back because of this very cancellation, and must then get there.
    let was_returning = planned.volumes.iter().flat_map(|volume| &volume.record).any(|record| record.is_returning);
    planned.change_records(&|volume| {
        Some(Record { is_canceled: true, ..volume.record.clone().filter(|it| was_returning || !it.is_returning)? })
    })?;
    for Volume { local, .. } in planned.follow(deadline, report)? {
        report(&format!("PVC {} is on node {}.", local.claim, local.node));
    }
    Ok(())
}

/// Waits briefly for the removal of the copies that moves have left. Returns a warning for each one that may still be there.
#[must_use]
pub fn wait_for_removals(moves: &[Move]) -> Vec<String> {
    let deadline = Instant::now() + REMOVAL_TIME_MAX;
    let volumes =
        moves.iter().flat_map(|planned| planned.volumes.iter().map(|it| (&it.local.name, (it, &planned.client))));

    BTreeMap::from_iter(volumes)
        .into_iter()
        .filter_map(|(name, (known, client))| leftover::wait(known, deadline, || Volume::read(client, name)))
        .collect()
}

fn has_spare_on(record: &Record, node: &str) -> bool {
    record.spare.as_ref().is_some_and(|spare| spare.node == node)
}

fn label(volumes: &[Volume]) -> String {
    format!("PVC {}", Vec::from_iter(volumes.iter().map(|volume| volume.local.claim.as_str())).join(", "))
}

/// After a failure, the command does not wait for a node that cannot remove its copy.
fn has_ended(volume: &Volume) -> bool {
    let is_given_up = |it: &Record| it.phase == Phase::Undoing && it.failure.is_some() && !it.is_returning;
    volume.moving_record().is_none_or(|record| is_given_up(record) && !record.message.is_empty())
}

fn describe(Record { phase, to, message, failure, is_returning, .. }: &Record) -> String {
    let step = match phase {
        Phase::Requested | Phase::Undoing | Phase::Stopping if *is_returning => format!("going back to node {to}"),
        Phase::Requested if failure.is_some() => "failed".to_owned(),
        Phase::Requested => format!("about to move to node {to}"),
        Phase::Copying => format!("copying to node {to}"),
        Phase::Copied => "copied".to_owned(),
        Phase::Stopping => "stopping its pods, and copying the rest".to_owned(),
        Phase::Switched => format!("switched to node {to}"),
        Phase::Undoing | Phase::Failed => "removing the unfinished copy".to_owned(),
    };
    let message = failure
        .as_ref()
        .filter(|_| message.is_empty() && matches!(phase, Phase::Undoing | Phase::Stopping))
        .unwrap_or(message);
    if message.is_empty() { step } else { format!("{step}: {message}") }
}
