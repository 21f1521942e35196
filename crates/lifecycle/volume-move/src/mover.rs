//! Observes one PV, and executes the steps that the planner chooses for it.

use std::io;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::{claims_of, remote};
use coracle_client::{Client, DeleteParams, EventRecorder};
use coracle_json::{Value, json};
use coracle_volumes::VolumeId;
use tokio_util::sync::CancellationToken;

use crate::api;
use crate::copy::Attempt;
use crate::plan::{Action, Peers, Phase, Pods, Progress, Record, View, plan};
use crate::volume::Volume;

/// While the pods are down, and otherwise.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a PDB may refuse once the first pod is down, and how long a controller gets to replace a pod.
const PATIENCE: Duration = Duration::from_secs(30);
/// It grows with each attempt.
const RETRY_DELAY: Duration = Duration::from_secs(3);
const MESSAGE_CHARS_MAX: usize = 1000;

pub(crate) struct Mover {
    client: Client,
    recorder: EventRecorder,
    progress: Progress,
    attempt: Option<Attempt>,
    /// Why the attempt has ended, until the record has it.
    failure: Option<String>,
    /// When the phase began, or this process first saw it.
    since: Instant,
}

enum Next {
    Step,
    /// Frees the worker, until the delay has passed or for good.
    Leave(Option<Duration>),
}

impl Mover {
    pub fn new(client: Client, recorder: EventRecorder) -> Self {
        Self { client, recorder, progress: Progress::Unknown, attempt: None, failure: None, since: Instant::now() }
    }

    /// Works on the PV `name`, and returns when to do so again.
    pub fn run(mut self, name: &str, is_clone: bool, stop: &CancellationToken) -> Result<Option<Duration>> {
        while !stop.is_cancelled() {
            let Some(volume) = Volume::read(&self.client, name)? else { break };
            // A clone that is filled goes to the workers of moves.
            let Some(record) = volume.record.clone().filter(|_| volume.clone_for.is_some() == is_clone) else { break };
            let message = match self.step(&volume, record.clone()) {
                Ok(Next::Step) => continue,
                Ok(Next::Leave(delay)) => return Ok(delay),
                Err(error) => {
                    coracle_volumes::wire::printable(&format!("{:.MESSAGE_CHARS_MAX$}", format!("{error:#}")))
                }
            };

            self.report(&volume, "Warning", if is_clone { "ProvisioningFailed" } else { "VolumeMoveFailed" }, &message);
            if matches!(std::mem::take(&mut self.progress), Progress::Unknown | Progress::Removed) {
                self.explain(&volume, record, &message)?;
                return Ok(Some(RETRY_DELAY));
            }
            self.failure = Some(message);
        }
        Ok(None)
    }

    fn step(&mut self, volume: &Volume, mut record: Record) -> Result<Next> {
        let is_clone = volume.clone_for.is_some();
        let is_waiting = |claim: Value| !api::is_deleting(&claim) && claim.str_at(&["spec", "volumeName"]).is_empty();
        record.is_canceled |= volume.is_going() || (is_clone && !volume.claim(&self.client)?.is_some_and(is_waiting));

        // Another leader may have begun an attempt of its own.
        let is_copying = matches!(record.phase, Phase::Copying | Phase::Copied | Phase::Stopping);
        if is_copying && self.attempt.as_ref().map(|it| &it.target) != record.spare.as_ref() {
            self.progress = Progress::Unknown;
        }

        let mut pods =
            if is_clone { Vec::new() } else { api::list(&self.client, "pods", volume.owner().str_at(&["namespace"]))? };
        pods.retain(|pod| claims_of(pod).contains(&volume.local.claim));
        record.had_pods |= pods.iter().any(api::is_active);

        let view = View {
            record: &record,
            progress: self.progress,
            is_clone,
            pods: self.judge_pods(volume, &record, &pods)?,
            peers: self.judge_peers(&record)?,
            is_lost: matches!(record.phase, Phase::Undoing | Phase::Switched) && self.is_lost(volume)?,
            is_going: volume.is_going(),
        };
        let action = plan(&view);
        self.execute(action, volume, record, &pods)
    }

    /// Returns whether data that is still wanted may exist only in the spare.
    fn is_lost(&self, volume: &Volume) -> Result<bool> {
        if volume.is_going() && (!volume.is_retained() || volume.clone_for.is_some()) {
            return Ok(false);
        }

        let node = &volume.local.node;
        match remote(&self.client, node).probe(&volume.id()) {
            // A deletion does not wait for a node that may never come back.
            Err(_) if volume.is_going() => Ok(true),
            probed => Ok(!probed.with_context(|| format!("node {node}"))?.exists),
        }
    }

    fn judge_pods(&self, volume: &Volume, record: &Record, pods: &[Value]) -> Result<Pods> {
        let leaving = at_source(volume, record, pods);
        for pod in leaving.iter().filter(|_| record.phase == Phase::Copied && self.progress == Progress::Copied) {
            if !api::evict(&self.client, pod, true)? {
                return Ok(Pods::Protected);
            }
        }

        let is_running =
            |pod: &Value| pod["spec"]["nodeName"] == record.to.as_str() && pod["status"]["phase"] == "Running";
        let is_expected = pods.iter().any(api::is_active) || (record.had_pods && self.since.elapsed() < PATIENCE);
        // What a clone leaves behind is empty.
        let has_left = record.spare.as_ref().is_some_and(|spare| spare.node != volume.local.node);
        Ok(if !leaving.is_empty() {
            Pods::AtSource
        } else if has_left && is_expected && !pods.iter().any(is_running) {
            Pods::Starting
        } else {
            Pods::Settled
        })
    }

    fn judge_peers(&self, record: &Record) -> Result<Peers> {
        let mut slowest = Peers::Ready;
        for name in record.with.iter().filter(|_| record.phase == Phase::Copied) {
            let Some(peer) = Volume::read(&self.client, name)?.filter(|peer| peer.local.node != record.to) else {
                continue;
            };
            slowest = slowest.max(match peer.active_record().filter(|it| it.to == record.to).map(|it| it.phase) {
                Some(Phase::Copied | Phase::Stopping) => Peers::Ready,
                Some(_) => Peers::Busy,
                None => Peers::Staying,
            });
        }
        Ok(slowest)
    }

    fn execute(&mut self, action: Action, volume: &Volume, mut record: Record, pods: &[Value]) -> Result<Next> {
        match action {
            Action::Begin => self.begin(volume, record)?,
            Action::Copy(next) => {
                self.attempt()?.copy_changes()?;
                self.progress = next;
            }
            Action::Complete => {
                let is_verified = self.attempt()?.complete(volume)?;
                self.progress = if is_verified { Progress::Verified } else { self.progress };
            }
            Action::Evict => self.evict(&at_source(volume, &record, pods))?,
            Action::Switch => self.switch(volume.clone(), record)?,
            Action::Enter(phase) => {
                record.enter(phase);
                self.save(volume, &record)?;
                if phase == Phase::Requested && !record.is_canceled {
                    return Ok(Next::Leave(Some(RETRY_DELAY * record.attempts)));
                }
            }
            Action::Undo(reason) => {
                record.enter(Phase::Undoing);
                record.message = self.failure.clone().unwrap_or_else(|| reason.to_owned());
                self.save(volume, &record)?;
            }
            Action::RemoveSpare => self.remove_spare(volume, &record)?,
            Action::Forget => return self.forget(volume),
            Action::KeepSpare => {
                let spare = record.spare.context("no copy is recorded")?;
                let message = format!("The retained volume is missing, so {} stays on node {}", spare.dir, spare.node);
                self.report(volume, "Warning", "VolumeCopyKept", &message);
                return self.forget(volume);
            }
            Action::Wait(reason) => {
                let is_lasting = record.phase != Phase::Copied && self.since.elapsed() > 2 * PATIENCE;
                self.explain(volume, record, reason)?;
                if is_lasting {
                    return Ok(Next::Leave(Some(RETRY_DELAY)));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            Action::Nothing => return Ok(Next::Leave(None)),
        }
        Ok(Next::Step)
    }

    fn begin(&mut self, volume: &Volume, mut record: Record) -> Result<()> {
        let prepared = Attempt::prepare(&self.client, volume, &record.to);
        // A node that is down is waited for. A full disk counts, or the pods would be evicted whenever it has room again.
        if let Err(error) = &prepared
            && error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::StorageFull)
            && volume.clone_for.is_none()
        {
            record.attempts = record.attempts.saturating_add(1);
            record.message = error.to_string();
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

    fn evict(&self, pods: &[&Value]) -> Result<()> {
        for pod in pods {
            let may_go = api::evict(&self.client, pod, false)? || self.since.elapsed() < PATIENCE;
            ensure!(may_go, "a PodDisruptionBudget does not let all pods of the volume stop together");
        }
        // A pod that takes long to stop is looked at less often.
        std::thread::sleep((self.since.elapsed() / 20).clamp(STOP_POLL_INTERVAL, POLL_INTERVAL));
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
        if let Some(spare) = &record.spare
            && spare.dir.starts_with(&format!("{}_", volume.local.name))
            && spare.dir != volume.local.dir
            && api::get(&self.client, "nodes", "", &spare.node)?.is_some()
        {
            let removed = remote(&self.client, &spare.node).remove(&VolumeId::Claim(spare.dir.clone()));
            removed.with_context(|| format!("remove the other copy on node {}", spare.node))?;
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

/// Returns the pods on the node that the volume leaves, or has left.
fn at_source<'a>(volume: &Volume, record: &Record, pods: &'a [Value]) -> Vec<&'a Value> {
    let source =
        record.spare.iter().map(|spare| &spare.node).chain([&volume.local.node]).find(|node| **node != record.to);
    pods.iter()
        .filter(|pod| api::is_active(pod) && source.is_some_and(|node| pod["spec"]["nodeName"] == node.as_str()))
        .collect()
}
