//! Resizes the cgroup of a running pod. Source: KEP-1287.

use coracle_cri::LinuxContainerResources;
use coracle_host::cgroup::{Cgroups, Limits};

/// A pod's cgroup is resized in two steps, before and after its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Raise limits without lowering any.
    Grow,
    /// Set exactly the desired limits.
    Settle,
}

/// Applies one step of a resize to the pod's cgroup at `path`.
pub(crate) fn resize(path: &str, wanted: &LinuxContainerResources, step: Step) -> coracle_host::Result<()> {
    let groups = Cgroups::discover()?;
    let group = groups.group(path)?;
    if !group.exists() {
        return Ok(());
    }
    let limits = limits(wanted, &group.limits(), step);
    if !groups.is_v2() && limits.cpu_quota > 0 {
        // cgroup v1 rejects a quota below that of a child, even the leftover cgroup of an exited container.
        for name in group.children() {
            let child = groups.group(&format!("{path}/{name}"))?;
            if child.limits().cpu_quota > limits.cpu_quota && child.pids().is_empty() {
                child.set(&Limits { cpu_quota: -1, ..Limits::default() })?;
            }
        }
    }
    group.set(&limits)
}

/// Returns the memory usage of the pod's cgroup at `path` if `limit` would lower its limit to that usage or below.
pub(crate) fn usage_above_new_limit(path: &str, limit: i64) -> coracle_host::Result<Option<u64>> {
    let groups = Cgroups::discover()?;
    let group = groups.group(path)?;
    let current = group.limits().memory;
    let decreases = limit > 0 && (current <= 0 || limit < current);
    Ok(Some(group.usage().memory).filter(|usage| decreases && *usage >= limit.unsigned_abs()))
}

fn limits(wanted: &LinuxContainerResources, now: &Limits, step: Step) -> Limits {
    let or_none = |limit: i64| if limit > 0 { limit } else { -1 };
    let larger = |wanted: i64, now: i64| match (or_none(wanted), or_none(now)) {
        (-1, _) | (_, -1) => -1,
        (wanted, now) => wanted.max(now),
    };
    let (cpu_quota, memory) = match step {
        Step::Grow => (larger(wanted.cpu_quota, now.cpu_quota), larger(wanted.memory_limit, now.memory)),
        Step::Settle => (or_none(wanted.cpu_quota), or_none(wanted.memory_limit)),
    };
    Limits { cpu_shares: wanted.cpu_shares, cpu_quota, cpu_period: wanted.cpu_period, memory, ..Limits::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_grows_first_and_shrinks_last() {
        let wanted = LinuxContainerResources { cpu_quota: 20, memory_limit: 5, ..LinuxContainerResources::default() };
        let now = Limits { cpu_quota: 10, memory: 9, ..Limits::default() };
        let grown = limits(&wanted, &now, Step::Grow);
        assert_eq!((grown.cpu_quota, grown.memory), (20, 9));
        let settled = limits(&LinuxContainerResources { cpu_quota: 0, ..wanted }, &now, Step::Settle);
        assert_eq!((settled.cpu_quota, settled.memory), (-1, 5));
    }
}
