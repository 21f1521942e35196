//! Computes a pod's phase from its container statuses.

use k8s_openapi::api::core::v1::{Container, ContainerState, ContainerStateTerminated, ContainerStatus, PodSpec};

use crate::container_status::{ByName, RESTARTING_ALL, by_name};
use crate::{is_sidecar, should_restart};

/// `terminal` means that no container will start again, and `initialized` that a regular container exists. Source:
/// kubelet `getPhase`.
pub(crate) fn phase(
    spec: &PodSpec,
    statuses: &[&ContainerStatus],
    terminal: bool,
    initialized: bool,
    is_static: bool,
) -> &'static str {
    let policy = spec.restart_policy.as_deref();
    let statuses = &by_name(statuses.iter().copied());
    let init = InitCounts::of(spec, statuses, policy);
    let counts = ContainerCounts::of(spec, statuses, policy);
    if init.failed_permanently > 0 {
        return "Failed";
    }
    let waits = init.pending > 0 || (counts.pending_sidecars > 0 && !initialized) || counts.waiting > 0;
    if waits {
        return "Pending";
    }
    if counts.running > 0 && counts.unknown == 0 {
        return "Running";
    }
    if counts.running > 0 || counts.stopped == 0 || counts.unknown > 0 {
        return "Pending";
    }
    let no_restarts = terminal && !is_static;
    if !no_restarts && counts.stopped != counts.stopped_permanently {
        return "Running";
    }
    if counts.stopped == counts.succeeded { "Succeeded" } else { "Failed" }
}

fn status_of<'a>(statuses: &ByName<'a>, name: &str) -> Option<&'a ContainerState> {
    statuses.get(name)?.state.as_ref()
}

fn last_termination<'a>(statuses: &ByName<'a>, name: &str) -> Option<&'a ContainerStateTerminated> {
    statuses.get(name)?.last_state.as_ref()?.terminated.as_ref()
}

fn is_final(container: &Container, policy: Option<&str>, end: &ContainerStateTerminated) -> bool {
    !should_restart(container, policy, end.exit_code) && end.reason.as_deref() != Some(RESTARTING_ALL)
}

#[derive(Default)]
struct InitCounts {
    pending: usize,
    failed_permanently: usize,
}

impl InitCounts {
    fn of(spec: &PodSpec, statuses: &ByName<'_>, policy: Option<&str>) -> Self {
        let mut counts = Self::default();
        let init = spec.init_containers.as_deref().unwrap_or_default();
        for container in init.iter().filter(|container| !is_sidecar(container)) {
            let state = status_of(statuses, &container.name);
            let end = match state {
                Some(ContainerState { terminated: Some(end), .. }) => Some(end),
                Some(ContainerState { waiting: Some(_), .. }) => last_termination(statuses, &container.name),
                _ => None,
            };
            match end {
                None => counts.pending += 1,
                Some(end) if end.exit_code != 0 && is_final(container, policy, end) => counts.failed_permanently += 1,
                Some(_) => {}
            }
        }
        counts
    }
}

#[derive(Default)]
struct ContainerCounts {
    unknown: usize,
    running: usize,
    waiting: usize,
    stopped: usize,
    stopped_permanently: usize,
    succeeded: usize,
    pending_sidecars: usize,
}

impl ContainerCounts {
    fn of(spec: &PodSpec, statuses: &ByName<'_>, policy: Option<&str>) -> Self {
        let mut counts = Self::default();
        let init = spec.init_containers.as_deref().unwrap_or_default();
        for container in init.iter().filter(|container| is_sidecar(container)) {
            counts.count_sidecar(statuses, &container.name);
        }
        for container in &spec.containers {
            counts.count(statuses, container, policy);
        }
        counts
    }

    fn count_sidecar(&mut self, statuses: &ByName<'_>, name: &str) {
        let Some(state) = status_of(statuses, name) else {
            self.unknown += 1;
            return;
        };
        if state.running.is_some() {
            let started = statuses.get(name).is_some_and(|status| status.started == Some(true));
            self.pending_sidecars += usize::from(!started);
            self.running += 1;
        } else if state.waiting.is_some() {
            if last_termination(statuses, name).is_none() {
                self.pending_sidecars += 1;
                self.waiting += 1;
            }
        } else if state.terminated.is_none() {
            self.pending_sidecars += 1;
            self.unknown += 1;
        }
    }

    fn count(&mut self, statuses: &ByName<'_>, container: &Container, policy: Option<&str>) {
        let state = status_of(statuses, &container.name);
        match state {
            Some(ContainerState { running: Some(_), .. }) => self.running += 1,
            Some(ContainerState { terminated: Some(end), .. }) => {
                self.stopped += 1;
                self.stopped_permanently += usize::from(is_final(container, policy, end));
                self.succeeded += usize::from(end.exit_code == 0);
            }
            Some(ContainerState { waiting: Some(_), .. }) => match last_termination(statuses, &container.name) {
                Some(end) => {
                    self.stopped += 1;
                    self.stopped_permanently += usize::from(is_final(container, policy, end));
                }
                None => self.waiting += 1,
            },
            _ => self.unknown += 1,
        }
    }
}
