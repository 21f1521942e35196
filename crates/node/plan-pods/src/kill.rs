//! Grace periods and the order in which containers are stopped.

use k8s_openapi::api::core::v1::{Container, Pod, Probe};

use crate::is_sidecar;

/// The minimum time between the stop signal and SIGKILL. Source: kubelet.
pub const MINIMUM_GRACE_SECONDS: i64 = 2;

/// Why a single container is killed. A failed probe may have its own grace period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KillReason {
    /// Any reason for which the pod's own grace period applies.
    #[default]
    Other,
    /// Its startup probe has failed.
    StartupProbe,
    /// Its liveness probe has failed.
    LivenessProbe,
    /// Its stop has failed, or a restart of the kubelet has cut it short.
    Unfinished,
    /// A `RestartAllContainers` rule, which allows no grace period and no preStop hook.
    RestartAll,
}

/// Returns the grace period in seconds, which covers both the preStop hook and the stop signal.
#[must_use]
pub fn grace_seconds(pod: &Pod, container: Option<&Container>, reason: KillReason) -> i64 {
    if let Some(seconds) = pod.metadata.deletion_grace_period_seconds {
        return seconds;
    }
    let Some(seconds) = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds) else {
        return MINIMUM_GRACE_SECONDS;
    };
    let probe_grace = |probe: &Option<Probe>| probe.as_ref().and_then(|probe| probe.termination_grace_period_seconds);
    let overridden = match reason {
        KillReason::Other | KillReason::Unfinished => None,
        KillReason::RestartAll => Some(0),
        KillReason::StartupProbe => container.and_then(|container| probe_grace(&container.startup_probe)),
        KillReason::LivenessProbe => container.and_then(|container| probe_grace(&container.liveness_probe)),
    };
    overridden.unwrap_or(seconds)
}

/// Containers that are signaled together. The preStop hooks of all groups run concurrently.
pub type StopGroup = Vec<String>;

/// Returns the order in which running containers are stopped: all but sidecars first, then the sidecars one at a time,
/// in reverse order. Source: KEP-753.
#[must_use]
pub fn stop_order(pod: &Pod, running: &[String]) -> Vec<StopGroup> {
    let init = pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default();
    let sidecars: Vec<&str> = init.iter().filter(|c| is_sidecar(c)).map(|c| c.name.as_str()).collect();
    let others = running.iter().filter(|name| !sidecars.contains(&name.as_str())).cloned().collect::<Vec<_>>();
    let mut groups = vec![others];
    for sidecar in sidecars.iter().rev() {
        groups.extend(running.iter().filter(|name| name == sidecar).map(|name| vec![name.clone()]));
    }
    groups.retain(|group| !group.is_empty());
    groups
}
