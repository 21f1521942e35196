//! Gathers what the planner needs to know of a move: its pods, the other volumes of those, and its deadline.

use std::time::{Duration, Instant};

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_backup::claims_of;
use coracle_client::ListParams;
use coracle_json::Value;

use super::{Mover, PATIENCE, at_source};
use crate::plan::{Peers, Phase, Pods, Progress, Record, View};
use crate::pods::{self, Delay};
use crate::volume::Volume;
use crate::{api, outage, owners, target};

impl Mover {
    /// Also sets `self.obstacle`. `pods` are the active ones.
    pub(super) fn observe<'a>(
        &mut self,
        volume: &Volume,
        record: &'a Record,
        pods: &[Value],
        peers: &[Volume],
    ) -> Result<View<'a>> {
        let leaving = at_source(volume, record, pods);
        let mut view = View {
            record,
            progress: self.progress,
            is_clone: volume.clone_for.is_some(),
            pods: if leaving.is_empty() { Pods::Settled } else { Pods::AtSource },
            peers: peers
                .iter()
                .filter(|peer| !peer.is_going() && !volume.is_going())
                .map(|peer| judge_peer(record, peer))
                .max()
                .unwrap_or(Peers::Arrived),
            is_lost: matches!(record.phase, Phase::Undoing | Phase::Switched) && self.is_lost(volume)?,
            is_going: volume.is_going(),
            is_overdue: false,
        };

        self.obstacle.clear();
        match record.phase {
            _ if view.is_lost || record.is_done => {}
            _ if view.peers == Peers::Failed => {
                let failed = peers.iter().filter(|peer| judge_peer(record, peer) == Peers::Failed);
                let reason = failed.filter_map(|peer| peer.record.clone()).map(|it| it.failure.unwrap_or(it.message));
                self.obstacle.extend(reason.take(1));
            }
            Phase::Copied if self.progress == Progress::Copied && view.peers <= Peers::Ready => {
                self.observe_before_stop(&mut view, volume, peers)?;
            }
            Phase::Switched if view.peers >= Peers::Busy => {
                self.obstacle.push_str("another volume of its pod has not moved");
                if self.since.elapsed() > record.step_time_max(true) {
                    view.peers = Peers::Staying;
                }
            }
            Phase::Stopping => self.observe_stop(&mut view, volume, &leaving),
            // What a clone leaves behind is empty.
            Phase::Switched if record.spare.as_ref().is_some_and(|spare| spare.node != volume.local.node) => {
                self.observe_start(&mut view, volume, pods)?;
            }
            _ => {}
        }
        Ok(view)
    }

    /// Returns the latest warning about one of the pods. Only an Event reports a failed mount or probe.
    pub(super) fn last_warning(&self, pods: &[Value]) -> Option<String> {
        let pod = pods.iter().find(|pod| !pods::is_ready(pod) && !pod["spec"]["nodeName"].is_null())?;
        let own = format!("involvedObject.uid={},type=Warning,reason!=FailedScheduling", pod.uid());
        let events = api::of(&self.client, "events", pod.namespace());
        let events = api::wait(events.list(&ListParams::default().fields(&own))).ok()?;
        Some(events.iter().max_by_key(|event| event.str_at(&["lastTimestamp"]))?.str_at(&["message"]).to_owned())
    }

    /// The copy may have taken hours, so the command's checks are out of date.
    fn observe_before_stop(&mut self, view: &mut View<'_>, volume: &Volume, peers: &[Volume]) -> Result<()> {
        let record = view.record;
        let volumes = [std::slice::from_ref(volume), peers].concat();
        // The pods of the other volumes count too, or this one would leave without them.
        let mut pods = api::list(&self.client, "pods", volume.owner().str_at(&["namespace"]))?;
        pods.retain(|pod| api::is_active(pod) && volumes.iter().any(|it| claims_of(pod).contains(&it.local.claim)));
        let leaving = at_source(volume, record, &pods);

        for pod in leaving.iter().filter(|pod| !record.is_returning || pods::is_ready(pod)) {
            if !api::evict(&self.client, pod, true)? {
                view.pods = Pods::Protected;
                return Ok(());
            }
        }
        if record.is_returning || leaving.iter().all(|pod| pod.is_deleting()) {
            return Ok(());
        }

        let found = target::simulate(&self.client, &volumes).and_then(|(_, fit)| {
            Ok(fit.obstacle(&record.to)?.or_else(|| fit.ask_extenders(&self.scheduler, &record.to)))
        });
        if let Some(obstacle) = found.unwrap_or_else(|error| Some(format!("{error:#}"))) {
            self.obstacle = obstacle;
            view.pods = Pods::Unfit;
            view.is_overdue = self.stuck_since.get_or_insert_with(Instant::now).elapsed() > record.step_time_max(true);
        }
        Ok(())
    }

    fn observe_stop(&mut self, view: &mut View<'_>, volume: &Volume, leaving: &[&Value]) {
        let periods = leaving.iter().filter_map(|pod| pod["spec"]["terminationGracePeriodSeconds"].as_u64());
        self.grace_period = periods.map(Duration::from_secs).fold(self.grace_period, Duration::max);
        let time_max = view.record.step_time_max(true).saturating_add(self.grace_period);
        view.is_overdue = self.since.elapsed() > time_max;

        let user = leaving
            .first()
            .map_or("a pod that was deleted or has finished".to_owned(), |pod| format!("pod {}", pod.object_key()));
        self.obstacle = format!("{user} has not stopped on node {} within {time_max:?}", volume.local.node);
    }

    fn observe_start(&mut self, view: &mut View<'_>, volume: &Volume, pods: &[Value]) -> Result<()> {
        let record = view.record;
        let missing = owners::find_missing(&self.client, &volume.local.claim, &record.evicted, pods.len())?;
        let delay = pods::delay(pods, record.health).or(missing.map(|reason| Delay { reason, is_stuck: true }));
        let is_expected =
            pods.len() < record.health.running.max(record.had_pods.into()) && self.since.elapsed() < PATIENCE;
        if view.pods == Pods::Settled && (delay.is_some() || is_expected) {
            view.pods = Pods::Starting;
        }

        if let Some(Delay { reason, is_stuck }) = delay {
            view.is_overdue = self.since.elapsed() > record.step_time_max(is_stuck);
            // Until the scheduler has seen the switch, every pod is unschedulable.
            if view.is_overdue || self.since.elapsed() > PATIENCE / 3 {
                self.obstacle = reason;
            }
        }
        Ok(())
    }

    /// Returns whether data that is still wanted may exist only in the spare.
    fn is_lost(&self, volume: &Volume) -> Result<bool> {
        if volume.is_going() && (!volume.is_retained() || volume.clone_for.is_some()) {
            return Ok(false);
        }

        match outage::has_directory(&self.client, volume) {
            // A deletion does not wait for a node that may never come back.
            Err(_) if volume.is_going() => Ok(true),
            exists => Ok(!exists?),
        }
    }
}

fn judge_peer(record: &Record, peer: &Volume) -> Peers {
    let has_arrived = peer.local.node == record.to;
    match &peer.record {
        // The pods are down already, so no volume waits for another.
        _ if record.is_returning => Peers::Arrived,
        Some(its) if its.is_returning && its.phase != Phase::Failed => Peers::Failed,
        _ if has_arrived => Peers::Arrived,
        Some(its) if its.failure.is_some() || its.phase == Phase::Failed => Peers::Failed,
        Some(its) if its.to == record.to && matches!(its.phase, Phase::Copied | Phase::Stopping) => Peers::Ready,
        Some(its) if its.to == record.to => Peers::Busy,
        _ => Peers::Staying,
    }
}
