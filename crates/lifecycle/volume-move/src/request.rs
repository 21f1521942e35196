//! A command's part of a move: it checks the move, asks for it and follows it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::claims_of;
use coracle_client::{Client, WriteParams};
use coracle_json::{Value, json};

use crate::controller::MOVES_MAX;
use crate::plan::{Phase, Record};
use crate::volume::Volume;
use crate::{api, target};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Volumes that share pods, and so move together.
pub struct Move {
    client: Client,
    volumes: Vec<Volume>,
    pods: Vec<Value>,
}

impl Move {
    /// Returns the volume of a PVC, with the others of its pods.
    pub fn of_claim(client: &Client, namespace: &str, name: &str) -> Result<Self> {
        let own = Volume::of_claim(client, namespace, name)?;
        let found = Self::all(client, &|volume| volume.local.name == own.local.name)?.pop();
        found.with_context(|| format!("the volume of PVC {namespace}/{name} is being deleted, or goes with its pod"))
    }

    /// Returns the volumes of which a node has a copy.
    pub fn off_node(client: &Client, node: &str) -> Result<Vec<Self>> {
        let has_spare = |record: &Record| record.spare.as_ref().is_some_and(|spare| spare.node == node);
        Self::all(client, &|volume| volume.local.node == node || volume.record.iter().any(has_spare))
    }

    fn all(client: &Client, is_wanted: &dyn Fn(&Volume) -> bool) -> Result<Vec<Self>> {
        let mut pods = api::list(client, "pods", "")?;
        pods.retain(|pod| api::is_active(pod) && !claims_of(pod).is_empty());
        let mut ephemeral = api::list(client, api::CLAIMS, "")?;
        ephemeral.retain(|claim| api::controller_of(claim) == Some("Pod"));

        let mut volumes = BTreeMap::new();
        for object in api::list(client, api::VOLUMES, "")? {
            let lasts = |it: &Volume| !it.is_going() && ephemeral.iter().all(|claim| it.owner()["uid"] != claim.uid());
            volumes.extend(Volume::of(object)?.filter(lasts).map(|volume| (volume.local.name.clone(), volume)));
        }

        let mut moves = Vec::new();
        for group in coracle_backup::group(&Vec::from_iter(volumes.values().map(|volume| &volume.local)), &pods) {
            let members: Vec<Volume> = group.iter().map(|local| volumes[&local.name].clone()).collect();
            if members.iter().any(is_wanted) {
                let users = pods.iter().filter(|pod| group.iter().any(|local| claims_of(pod).contains(&local.claim)));
                moves.push(Self { client: client.clone(), volumes: members, pods: users.cloned().collect() });
            }
        }
        Ok(moves)
    }

    /// Names the PVCs, for messages.
    #[must_use]
    pub fn label(&self) -> String {
        format!("PVC {}", Vec::from_iter(self.volumes.iter().map(|volume| volume.local.claim.as_str())).join(", "))
    }

    /// Returns the pods that a move to `node` evicts.
    #[must_use]
    pub fn evicted_for(&self, node: &str) -> Vec<Value> {
        self.pods
            .iter()
            .filter(|pod| pod["spec"]["nodeName"].as_str().is_some_and(|own| own != node))
            .cloned()
            .collect()
    }

    /// Returns `wanted`, or else the best other node than `source`. Fails if the move cannot succeed there.
    pub fn target(&self, source: &str, wanted: Option<&str>) -> Result<String> {
        ensure!(self.volumes.len() <= MOVES_MAX, "{}: more than {MOVES_MAX} volumes share their pods", self.label());
        if let Some(Record { to, .. }) = self.volumes.iter().find_map(Volume::active_record) {
            let is_same = wanted.map_or(to != source, |node| node == to);
            ensure!(
                is_same,
                "{} is on its way to node {to}: wait, or use `coracle volume move --cancel`",
                self.label()
            );
            return Ok(to.clone());
        }

        match wanted {
            Some(node) if self.volumes.iter().all(|volume| volume.local.node == node) => Ok(node.to_owned()),
            _ => target::choose(&self.client, &self.volumes, &self.pods, source, wanted),
        }
    }

    /// Asks for the move, unless it is under way, and reports its steps until only `node` has the volumes.
    pub fn run(&self, node: &str, deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<()> {
        let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.local.name.clone()));
        self.change_records(&|volume| {
            let others = names.iter().filter(|name| **name != volume.local.name).cloned().collect();
            (volume.active_record().is_none() && volume.local.node != node).then(|| Record::new(node, others))
        })?;

        for Volume { local, record, .. } in self.follow(&self.evicted_for(node), deadline, report)? {
            let reason = record.map_or("the move was canceled".to_owned(), |record| record.message);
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

    /// Returns the volumes once none of them moves. Meanwhile it replaces those `evicted` pods that no controller does.
    fn follow(&self, evicted: &[Value], deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<Vec<Volume>> {
        let mut shown = vec![None; self.volumes.len()];
        loop {
            let mut volumes = Vec::new();
            for (known, shown) in self.volumes.iter().zip(&mut shown) {
                let volume =
                    Volume::read(&self.client, &known.local.name).context("follow the move, which continues")?;
                let volume = volume.with_context(|| format!("the volume of PVC {} was deleted", known.local.claim))?;
                let line =
                    volume.active_record().map(|record| format!("PVC {}: {}", known.local.claim, describe(record)));
                line.iter().filter(|_| line != *shown).for_each(|line| report(line));
                *shown = line;
                volumes.push(volume);
            }
            evicted
                .iter()
                .filter(|pod| api::controller_of(pod).is_none() && !api::is_deleting(pod))
                .try_for_each(|pod| self.replace(pod))?;

            if shown.iter().all(Option::is_none) {
                return Ok(volumes);
            } else if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                bail!(
                    "timed out: the move of {} continues, unless you use `coracle volume move --cancel`",
                    self.label()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Creates a pod again if it is gone. The controller could do that only with rights that the user may not have.
    fn replace(&self, pod: &Value) -> Result<()> {
        if api::get(&self.client, "pods", pod.namespace(), pod.name())?.is_some() {
            return Ok(());
        }

        let kept = ["name", "labels", "annotations", "ownerReferences"];
        let metadata: Value =
            kept.into_iter().map(|field| (field.to_owned(), pod["metadata"][field].clone())).collect();
        let mut new = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod["spec"]});
        new["spec"]["nodeName"] = Value::Null;
        new["spec"]["ephemeralContainers"] = Value::Null;

        let pods = api::of(&self.client, "pods", pod.namespace());
        let created = api::wait(pods.create(new.to_string().into_bytes(), &WriteParams::default()));
        created.map(drop).with_context(|| format!("create this pod again: {new}"))
    }
}

/// Ends a move and removes the second copy. A volume that has been switched stays on its new node.
pub fn cancel(planned: &Move, deadline: Option<Instant>, report: &dyn Fn(&str)) -> Result<()> {
    planned.change_records(&|volume| Some(Record { is_canceled: true, ..volume.record.clone()? }))?;
    for Volume { local, .. } in planned.follow(&[], deadline, report)? {
        report(&format!("PVC {} is on node {}.", local.claim, local.node));
    }
    Ok(())
}

fn describe(Record { phase, to, message, .. }: &Record) -> String {
    let step = match phase {
        Phase::Requested => format!("about to move to node {to}"),
        Phase::Copying => format!("copying to node {to}"),
        Phase::Copied => "copied".to_owned(),
        Phase::Stopping => "stopping its pods, and copying the rest".to_owned(),
        Phase::Switched => format!("switched to node {to}"),
        Phase::Undoing | Phase::Failed => "removing the unfinished copy".to_owned(),
    };
    if message.is_empty() { step } else { format!("{step}: {message}") }
}
