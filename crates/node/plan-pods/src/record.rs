//! What the kubelet remembers of each container. The planner, the prober and the status all read this one record.
//!
//! A restarted kubelet rebuilds it from the pod's status ([`Records::restore`]), from the runtime ([`Records::observe`])
//! and from the marks of its stops, so add nothing here that a decision needs and that none of them holds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_cri::{ContainerState, ContainerStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self as api, Container, PodStatus};

use crate::container_status::is_plain_wait;
use crate::{ProbeKind, RuntimePod};

/// The records of one pod's containers, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records(BTreeMap<String, Record>);

/// Why a container is not running: `CrashLoopBackOff`, `ErrImagePull`, ...
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The container's `state.waiting.reason`.
    pub reason: String,
    /// The container's `state.waiting.message`.
    pub message: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Record {
    /// Why the last attempt to start the container failed.
    waiting: Option<Waiting>,
    /// The end of the last back-off that was reported.
    held_until: Option<Instant>,
    /// The runs that the runtime has, by container ID.
    runs: BTreeMap<String, Run>,
}

/// One run of a container. Its times are on the monotonic clock, so a step of the wall clock moves no timer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Run {
    pub started: Option<Instant>,
    pub exited: Option<Instant>,
    /// Its postStart hook has not succeeded yet. As upstream, a restarted kubelet takes the hook for done.
    awaits_hook: bool,
    /// The kubelet has begun to stop it.
    pub is_stopping: bool,
    /// The results of its probes, after their thresholds.
    verdicts: BTreeMap<ProbeKind, bool>,
}

static UNSEEN: Run =
    Run { started: None, exited: None, awaits_hook: false, is_stopping: false, verdicts: BTreeMap::new() };

impl Records {
    /// Recovers the probe results and the reasons for waiting that were last reported.
    #[must_use]
    pub fn restore(status: &PodStatus) -> Self {
        let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
        let mut records = Self::default();
        for reported in lists.into_iter().flatten().flatten() {
            records.0.insert(reported.name.clone(), Record::restore(reported));
        }
        records
    }

    /// Adds the probe results of a status that was not known at first, as a mirror pod's is not. Newer ones stay.
    pub fn add_reported_verdicts(&mut self, status: &PodStatus) {
        for (name, reported) in Self::restore(status).0 {
            let record = self.0.entry(name).or_default();
            for (id, mut run) in reported.runs {
                let verdicts = &mut record.runs.entry(id).or_default().verdicts;
                run.verdicts.append(verdicts);
                *verdicts = run.verdicts;
            }
        }
    }

    /// Notes the starts and exits that are new in `runtime`, and forgets the runs that it no longer has. `now` and
    /// `instant` are the same moment on the two clocks.
    pub fn observe(&mut self, runtime: &RuntimePod, now: Timestamp, instant: Instant) {
        let instant_of = |nanos: i64| {
            let time = Timestamp::from_nanosecond(nanos.into()).unwrap_or(now);
            let age = Duration::try_from(now.duration_since(time)).unwrap_or_default();
            instant.checked_sub(age).filter(|_| nanos > 0).unwrap_or(instant)
        };

        for status in runtime.containers.iter().filter(|status| status.state != ContainerState::Created) {
            let record = self.0.entry(status.metadata.name.clone()).or_default();
            let run = record.runs.entry(status.id.clone()).or_default();
            let is_new = run.started.is_none();
            run.started.get_or_insert_with(|| instant_of(status.started_at.max(status.created_at)));

            if status.state == ContainerState::Exited {
                // The exit of a run that was seen before has just been announced, whatever the wall clock says.
                run.exited.get_or_insert_with(|| if is_new { instant_of(status.finished_at) } else { instant });
            } else if is_new && status.state == ContainerState::Running {
                record.waiting = None;
            }
        }

        for record in self.0.values_mut() {
            record.runs.retain(|id, _| runtime.containers.iter().any(|status| status.id == *id));
        }
    }

    /// Records the result of a probe of the container with this ID. Returns whether that changed anything.
    pub fn set_verdict(&mut self, id: &str, kind: ProbeKind, success: bool) -> bool {
        let run = self.0.values_mut().find_map(|record| record.runs.get_mut(id));
        run.is_some_and(|run| run.verdicts.insert(kind, success) != Some(success))
    }

    /// Records whether a run of the container with this name waits for its postStart hook.
    pub fn set_awaits_hook(&mut self, name: &str, id: &str, awaits_hook: bool) {
        self.run_mut(name, id).awaits_hook = awaits_hook;
    }

    /// Records that the stop of a run has begun. It is then carried through, even if its reason goes away.
    pub fn set_stopping(&mut self, name: &str, id: &str) {
        self.run_mut(name, id).is_stopping = true;
    }

    /// Records why the container with this name could not start, or that it could.
    pub fn set_waiting(&mut self, name: &str, waiting: Option<Waiting>) {
        self.0.entry(name.to_owned()).or_default().waiting = waiting;
    }

    /// Records that a container is in CrashLoopBackOff. Returns whether this back-off is a new one.
    pub fn hold(&mut self, name: &str, until: Instant, message: &str) -> bool {
        let record = self.0.entry(name.to_owned()).or_default();
        record.waiting = Some(Waiting { reason: "CrashLoopBackOff".to_owned(), message: message.to_owned() });
        record.held_until.replace(until) != Some(until)
    }

    /// Returns when the container with this ID exited.
    #[must_use]
    pub fn exited_at(&self, id: &str) -> Option<Instant> {
        self.0.values().find_map(|record| record.runs.get(id))?.exited
    }

    pub(crate) fn waiting(&self, name: &str) -> Option<&Waiting> {
        self.0.get(name)?.waiting.as_ref()
    }

    pub(crate) fn run(&self, status: &ContainerStatus) -> &Run {
        self.0.get(&status.metadata.name).and_then(|record| record.runs.get(&status.id)).unwrap_or(&UNSEEN)
    }

    fn run_mut(&mut self, name: &str, id: &str) -> &mut Run {
        self.0.entry(name.to_owned()).or_default().runs.entry(id.to_owned()).or_default()
    }
}

impl Record {
    fn restore(reported: &api::ContainerStatus) -> Self {
        let mut record = Self::default();
        let Some(state) = &reported.state else { return record };

        if let Some(api::ContainerStateWaiting { reason: Some(reason), message }) = &state.waiting
            && !is_plain_wait(reason)
        {
            record.waiting = Some(Waiting { reason: reason.clone(), message: message.clone().unwrap_or_default() });
        }

        // Only a success is restored. A probe that had failed runs again, and must reach its threshold again.
        let id = reported.container_id.as_deref().and_then(|id| id.rsplit("//").next());
        if let Some(id) = id.filter(|_| state.running.is_some()) {
            let passed = [(ProbeKind::Startup, reported.started == Some(true)), (ProbeKind::Readiness, reported.ready)];
            let run = record.runs.entry(id.to_owned()).or_default();
            run.verdicts.extend(passed.into_iter().filter(|(_, has_passed)| *has_passed));
        }
        record
    }
}

impl Run {
    /// Returns whether a running container's postStart hook and startup probe have succeeded, if it has them.
    pub(crate) fn has_started(&self, container: &Container) -> bool {
        let startup = self.verdicts.get(&ProbeKind::Startup).copied();
        !self.awaits_hook && startup.unwrap_or(container.startup_probe.is_none())
    }

    pub(crate) fn is_ready(&self, container: &Container) -> bool {
        let readiness = self.verdicts.get(&ProbeKind::Readiness).copied();
        self.has_started(container) && readiness.unwrap_or(container.readiness_probe.is_none())
    }

    pub(crate) fn has_failed(&self, kind: ProbeKind) -> bool {
        self.verdicts.get(&kind) == Some(&false)
    }
}
