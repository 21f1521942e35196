//! Executes the steps that the planner chooses for one PV.

mod observe;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::{claims_of, remote};
use coracle_client::{Client, DeleteParams, EventRecorder};
use coracle_json::{Value, json};
use coracle_scheduler::Config as SchedulerConfig;
use coracle_volumes::{FROZEN_TIME_MAX, VolumeId};
use tokio_util::sync::CancellationToken;

use crate::copy::Attempt;
use crate::cordon::{self, Awaited};
use crate::disks::Refusal;
use crate::owners::Evicted;
use crate::plan::{Action, Phase, Place, Progress, Record, plan};
use crate::volume::Volume;
use crate::{api, bare_pods, pods};

/// While the pods are down, and otherwise.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a PDB may refuse once the first pod is down, and how long a controller gets to replace a pod.
const PATIENCE: Duration = Duration::from_secs(30);
/// It grows with each attempt.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// For a clone whose attempt was long enough to have kept the source's pods frozen until their deadline.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(3600);
const MESSAGE_CHARS_MAX: usize = 1000;

pub(crate) struct Mover {
    client: Client,
    scheduler: SchedulerConfig,
    recorder: EventRecorder,
    progress: Progress,
    attempt: Option<Attempt>,
    /// Why the attempt has ended, until the record has it.
    failure: Option<anyhow::Error>,
    /// What the phase waits for, if that is known.
    obstacle: String,
    /// When the phase began, or this process first saw it.
    since: Instant,
    /// When the pods were first found unfit for the target in this phase.
    stuck_since: Option<Instant>,
    /// The longest of the pods that were evicted.
    grace_period: Duration,
    /// The shortest wait before the next attempt.
    retry_delay: Duration,
}

enum Next {
    Step,
    /// Frees the worker, until the delay has passed or for good.
    Leave(Option<Duration>),
}

impl Mover {
    pub fn new(client: Client, scheduler: SchedulerConfig, recorder: EventRecorder) -> Self {
        Self {
            client,
            scheduler,
            recorder,
            progress: Progress::Unknown,
            attempt: None,
            failure: None,
            obstacle: String::new(),
            since: Instant::now(),
            stuck_since: None,
            grace_period: Duration::ZERO,
            retry_delay: Duration::ZERO,
        }
    }

    /// Works on the PV `name`, and returns when to do so again.
    pub fn run(mut self, name: &str, is_clone: bool, stop: &CancellationToken) -> Result<Option<Duration>> {
        while !stop.is_cancelled() {
            let Some(volume) = Volume::read(&self.client, name)? else { break };
            // A clone that is filled goes to the workers of moves.
            let Some(record) = volume.record.clone().filter(|_| volume.clone_for.is_some() == is_clone) else { break };
            let error = match self.step(&volume, record.clone()) {
                Ok(Next::Step) => continue,
                Ok(Next::Leave(delay)) => return Ok(delay),
                Err(error) => error,
            };

            let message = shortened(&format!("{error:#}"));
            let reason = match record.phase {
                _ if is_clone => "ProvisioningFailed",
                Phase::Switched | Phase::Undoing => "VolumeMoveDelayed",
                _ => "VolumeMoveFailed",
            };
            self.report(&volume, "Warning", reason, &message);
            if matches!(std::mem::take(&mut self.progress), Progress::Unknown | Progress::Removed) {
                self.explain(&volume, record, &message)?;
                return Ok(Some(RETRY_DELAY));
            }
            self.failure = Some(error);
        }
        Ok(None)
    }

    fn step(&mut self, volume: &Volume, mut record: Record) -> Result<Next> {
        let is_clone = volume.clone_for.is_some();
        let is_waiting = |claim: Value| !claim.is_deleting() && claim.str_at(&["spec", "volumeName"]).is_empty();
        record.is_canceled |= volume.is_going() || (is_clone && !volume.claim(&self.client)?.is_some_and(is_waiting));

        // Another leader may have begun an attempt of its own.
        let is_copying = matches!(record.phase, Phase::Copying | Phase::Copied | Phase::Stopping);
        if is_copying && self.attempt.as_ref().map(|it| &it.target) != record.spare.as_ref() {
            self.progress = Progress::Unknown;
        }

        // A pod that cannot be created must not keep the others down.
        let restored =
            if !is_clone && !volume.is_going() { bare_pods::restore(&self.client, volume) } else { Ok(true) };
        let mut pods =
            if is_clone { Vec::new() } else { api::list(&self.client, "pods", volume.owner().str_at(&["namespace"]))? };
        pods.retain(|pod| api::is_active(pod) && claims_of(pod).contains(&volume.local.claim));
        record.had_pods |= !pods.is_empty();
        if record.phase != Phase::Switched {
            record.health = record.health.max(pods::health(&pods));
        }
        if record.phase == Phase::Copied {
            // An earlier attempt, or the move of another volume, may have evicted them already.
            let evicted = Evicted::among(&at_source(volume, &record, &pods));
            if !evicted.is_empty() {
                record.evicted = evicted;
            }
        }

        let peers = record.with.iter().filter_map(|name| Volume::read(&self.client, name).transpose());
        // One with a damaged record may hold up only a move whose pods still run.
        let is_damaged = |error: &anyhow::Error| !error.is::<coracle_client::Error>() && record.phase != Phase::Copied;
        let peers = peers.filter(|peer| !peer.as_ref().is_err_and(is_damaged)).collect::<Result<Vec<_>>>()?;
        if record.is_returning && !record.is_canceled && !record.is_done && record.phase != Phase::Failed {
            self.recall(&peers, &record)?;
        }

        let awaited = self.readmit(volume, &mut record, &pods);
        let action = plan(&self.observe(volume, &record, &pods, &peers)?);
        // The next copy may take hours, and nothing looks at the pods meanwhile.
        if matches!(action, Action::Begin | Action::Finish | Action::Forget | Action::Nothing) {
            if (action != Action::Begin && !restored?) || awaited == Awaited::Stop {
                return Ok(Next::Leave(Some(RETRY_DELAY)));
            }
            if awaited == Awaited::Successor && self.since.elapsed() < PATIENCE {
                std::thread::sleep(POLL_INTERVAL);
                return Ok(Next::Step);
            }
        }
        self.execute(action, volume, record, &pods)
    }

    /// Helps the pods that the move has stopped to start where they were, once the volume is there and open to them.
    fn readmit(&self, volume: &Volume, record: &mut Record, pods: &[Value]) -> Awaited {
        let is_at_source = (volume.local.node == record.to) == record.is_returning;
        if !record.has_stopped_pods || !is_at_source || record.phase == Phase::Stopping || volume.is_going() {
            return Awaited::Nothing;
        }

        // A failure must not keep the move from its end.
        let awaited = cordon::readmit(&self.client, &volume.local.node, pods, record.health.running);
        let awaited = awaited.unwrap_or_else(|error| {
            coracle_tasks::warn_limited!(%error, object = volume.local.name, "failed to let a pod onto its cordoned node");
            Awaited::Successor
        });
        record.has_stopped_pods = awaited != Awaited::Nothing;
        awaited
    }

    /// Brings back the volumes of the same pods whose moves have ended just before this one turned back.
    fn recall(&self, peers: &[Volume], record: &Record) -> Result<()> {
        let has_ended = |peer: &Volume| peer.record.as_ref().is_none_or(|it| it.is_done && !it.is_returning);
        for peer in peers.iter().filter(|peer| has_ended(peer) && peer.local.node != record.to) {
            let back = Record {
                phase: Phase::Requested,
                spare: None,
                original: peer.record.as_ref().and_then(|it| it.spare.clone()),
                is_done: false,
                attempts: 0,
                with: Vec::new(),
                ..record.clone()
            };
            peer.save(&self.client, Some(&back))?;
        }
        Ok(())
    }

    fn execute(&mut self, action: Action, volume: &Volume, mut record: Record, pods: &[Value]) -> Result<Next> {
        match action {
            Action::Begin => self.begin(volume, record)?,
            Action::Copy(next) => {
                self.attempt()?.copy_changes()?;
                self.progress = next;
            }
            Action::Complete => self.complete(volume, &record)?,
            Action::Evict => self.evict(volume, &record, pods)?,
            Action::Switch => self.switch(volume.clone(), record)?,
            Action::Enter(phase) => {
                record.enter(phase);
                self.save(volume, &record)?;
                if phase == Phase::Requested && !record.is_canceled && record.failure.is_none() {
                    return Ok(Next::Leave(Some(self.retry_delay.max(RETRY_DELAY * record.attempts))));
                }
            }
            Action::Undo(reason) => self.undo(volume, record, reason)?,
            Action::GiveUp => self.give_up(volume, record, &self.obstacle.clone())?,
            Action::TurnBack => self.turn_back(volume, record, pods)?,
            Action::Finish => _ = self.save(volume, &Record { is_done: true, message: String::new(), ..record })?,
            Action::RemoveSpare => self.remove_spare(volume, &record)?,
            Action::Forget => return self.forget(volume),
            Action::KeepSpare => {
                let spare = record.spare.context("no copy is recorded")?;
                let message = format!("The retained volume is missing, so {} stays on node {}", spare.dir, spare.node);
                self.report(volume, "Warning", "VolumeCopyKept", &message);
                return self.forget(volume);
            }
            Action::Wait(reason) => return self.wait(volume, record, reason),
            // A failed record stays, and must not undo a later drain.
            Action::Nothing if volume.record.as_ref().is_some_and(|saved| saved.has_stopped_pods) => {
                volume.save(&self.client, Some(&Record { has_stopped_pods: false, ..record }))?;
            }
            Action::Nothing => return Ok(Next::Leave(None)),
        }
        Ok(Next::Step)
    }

    fn complete(&mut self, volume: &Volume, record: &Record) -> Result<()> {
        let is_clone = volume.clone_for.is_some();
        // The source's node limits the freeze of a clone.
        let time_max = if is_clone { Duration::MAX } else { record.step_time_max(false) };
        let attempt = self.attempt.take().context("no attempt was begun")?;

        let began = Instant::now();
        let completed = attempt.complete_within(volume.clone(), time_max);
        if is_clone && began.elapsed() > FROZEN_TIME_MAX {
            self.retry_delay = LONG_RETRY_DELAY;
        }

        let (attempt, is_verified) = completed?;
        self.attempt = Some(attempt);
        self.progress = if is_verified { Progress::Verified } else { self.progress };
        Ok(())
    }

    fn wait(&self, volume: &Volume, record: Record, reason: &str) -> Result<Next> {
        // A wait with a deadline keeps its worker, which has the clock.
        let is_lasting =
            record.phase != Phase::Copied && self.obstacle.is_empty() && self.since.elapsed() > 2 * PATIENCE;
        let message = if self.obstacle.is_empty() { reason.to_owned() } else { format!("{reason}: {}", self.obstacle) };
        self.explain(volume, record, &shortened(&message))?;
        if is_lasting {
            return Ok(Next::Leave(Some(RETRY_DELAY)));
        }

        std::thread::sleep(if self.obstacle.is_empty() { self.poll_interval() } else { RETRY_DELAY });
        Ok(Next::Step)
    }

    /// A pod that takes long to stop or start is looked at less often.
    fn poll_interval(&self) -> Duration {
        (self.since.elapsed() / 20).clamp(STOP_POLL_INTERVAL, POLL_INTERVAL)
    }

    fn undo(&mut self, volume: &Volume, mut record: Record, reason: &str) -> Result<()> {
        let message = self.failure.as_ref().map_or(reason.to_owned(), |error| shortened(&format!("{error:#}")));
        // Each attempt would stop the pods again.
        if self.failure.as_ref().is_some_and(anyhow::Error::is::<Refusal>) && volume.clone_for.is_none() {
            record.give_up(&message);
        } else {
            record.enter(Phase::Undoing);
            record.message = message;
        }
        self.save(volume, &record).map(drop)
    }

    fn give_up(&mut self, volume: &Volume, mut record: Record, reason: &str) -> Result<()> {
        record.give_up(&shortened(reason));
        if self.save(volume, &record)? {
            self.report(volume, "Warning", "VolumeMoveFailed", &shortened(reason));
        }
        Ok(())
    }

    fn turn_back(&mut self, volume: &Volume, mut record: Record, pods: &[Value]) -> Result<()> {
        let warning = self.last_warning(pods).filter(|text| !self.obstacle.contains(text));
        let warning = warning.map(|text| format!(" ({text})")).unwrap_or_default();
        let reason = shortened(&format!("{}{warning}", self.obstacle));
        // There is no way back to a Node that was deleted, so the move ends without further conditions.
        if api::get(&self.client, "nodes", "", &record.spare.as_ref().context("no copy is recorded")?.node)?.is_none() {
            return self.save(volume, &Record { with: Vec::new(), is_canceled: true, ..record }).map(drop);
        }
        let attempt = Attempt::back(&self.client, volume, &record)?;

        // A comparison would miss a write that kept a file's size and time.
        record.turn_back(&reason, !pods.iter().any(pods::has_started));
        if self.save(volume, &record)? {
            self.attempt = Some(attempt);
            self.progress = Progress::CaughtUp;
            self.report(
                volume,
                "Warning",
                "VolumeMoveFailed",
                &format!("The volume goes back to node {}: {reason}", record.to),
            );
        }
        Ok(())
    }

    fn begin(&mut self, volume: &Volume, mut record: Record) -> Result<()> {
        self.progress = Progress::Unknown;
        self.failure = None;
        let prepared = Attempt::prepare(&self.client, volume, &record);
        // A node that is down is waited for. A full disk counts, or the pods would be evicted whenever it has room again.
        if let Err(error) = &prepared
            && error.is::<Refusal>()
            && volume.clone_for.is_none()
        {
            record.attempts = record.attempts.saturating_add(1);
            record.message = shortened(&error.to_string());
            self.save(volume, &record)?;
        }

        record.begin(self.attempt.insert(prepared?).target.dir.clone());
        self.save(volume, &record)?;
        self.progress = Progress::Begun;
        Ok(())
    }

    fn attempt(&mut self) -> Result<&mut Attempt> {
        self.attempt.as_mut().context("no attempt was begun")
    }

    fn evict(&self, volume: &Volume, record: &Record, pods: &[Value]) -> Result<()> {
        for pod in at_source(volume, record, pods).into_iter().filter(|pod| !pod.is_deleting()) {
            if bare_pods::is_bare(pod) {
                bare_pods::save(&self.client, volume, pod)?;
            }

            // A PDB that is not met protects even the pod that keeps it from being met.
            if record.is_returning && !pods::is_ready(pod) {
                api::delete(&self.client, "pods", pod)?;
            } else if !api::evict(&self.client, pod, false)? && self.since.elapsed() > PATIENCE {
                let reason = format!(
                    "a PodDisruptionBudget does not let pod {} stop with the volume's other pods",
                    pod.object_key()
                );
                return Err(Refusal(reason).into());
            }
        }
        std::thread::sleep(self.poll_interval());
        Ok(())
    }

    fn switch(&mut self, mut volume: Volume, mut record: Record) -> Result<()> {
        volume.local.node = record.switch(volume.place()).context("no copy is recorded")?.node;
        volume.object["spec"]["local"]["path"] = json!(self.attempt()?.path.to_string_lossy());
        let reason = if volume.clone_for.is_some() { "VolumeCloned" } else { "VolumeMoved" };
        if let Some(owner) = volume.clone_for.take() {
            volume.object["spec"]["claimRef"] = owner;
        }

        if self.save(&volume, &record)? {
            self.report(&volume, "Normal", reason, &format!("The volume is now on node {}", record.to));
        }
        Ok(())
    }

    fn remove_spare(&mut self, volume: &Volume, record: &Record) -> Result<()> {
        self.attempt = None;
        // A restore may have given the PV another name or node. A Node that was deleted keeps its files.
        for spare in record.removable(&volume.place()) {
            if spare.dir.starts_with(&format!("{}_", volume.local.name))
                && api::get(&self.client, "nodes", "", &spare.node)?.is_some()
            {
                let removed = remote(&self.client, &spare.node).remove(&VolumeId::Claim(spare.dir.clone()));
                removed.with_context(|| format!("remove the other copy on node {}", spare.node))?;
            }
        }
        if let Some(Place { node, dir }) = record.original.as_ref().filter(|_| record.phase == Phase::Undoing) {
            let message = format!("The original {dir} stays on node {node} until the volume is back there");
            self.report(volume, "Normal", "VolumeCopyKept", &message);
        }
        self.progress = Progress::Removed;
        Ok(())
    }

    fn forget(&self, volume: &Volume) -> Result<Next> {
        if volume.clone_for.is_none() {
            // The next move starts with a new mover.
            return volume.save(&self.client, None).map(|_| Next::Leave(Some(STOP_POLL_INTERVAL)));
        }
        // No PVC waits for it any more. The provisioner removes its empty directory.
        api::wait(
            api::of(&self.client, api::VOLUMES, "").delete(&volume.local.name, &DeleteParams::uid(volume.object.uid())),
        )?;
        Ok(Next::Leave(None))
    }

    /// Records another phase. After a conflict, the next step sees the PV as it is and decides again.
    fn save(&mut self, volume: &Volume, record: &Record) -> Result<bool> {
        self.since = Instant::now();
        self.stuck_since = None;
        volume.save(&self.client, Some(record))
    }

    fn explain(&self, volume: &Volume, record: Record, message: &str) -> Result<()> {
        if record.message != message {
            volume.save(&self.client, Some(&Record { message: message.to_owned(), ..record }))?;
        }
        Ok(())
    }

    fn report(&self, volume: &Volume, type_: &'static str, reason: &str, message: &str) {
        // A PV without a PVC has only its record.
        if let Ok(claim) = coracle_json::from_value(volume.owner()) {
            self.recorder.event(&claim, type_, reason, message);
        }
    }
}

/// The text may come from a node or a tenant.
fn shortened(message: &str) -> String {
    coracle_volumes::wire::printable(&format!("{message:.MESSAGE_CHARS_MAX$}"))
}

/// Returns the pods on the node that the volume leaves, or has left.
fn at_source<'a>(volume: &Volume, record: &Record, pods: &'a [Value]) -> Vec<&'a Value> {
    let source =
        record.spare.iter().map(|spare| &spare.node).chain([&volume.local.node]).find(|node| **node != record.to);
    pods.iter().filter(|pod| source.is_some_and(|node| pod["spec"]["nodeName"] == node.as_str())).collect()
}
