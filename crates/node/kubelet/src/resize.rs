//! Resizes the cgroup of a running pod. Source: KEP-1287.

use coracle_cri::LinuxContainerResources;
use coracle_host::cgroup::{Cgroups, Limits};

use crate::cgroups::{CgroupTree, pod_limits};

/// A pod's cgroup is resized in two steps, before and after its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Raise limits without lowering any.
    Grow,
    /// Set exactly the desired limits.
    Finalize,
}

/// Applies one step of a resize to the pod's cgroup at `path`.
pub(crate) fn resize(
    tree: &CgroupTree,
    path: &str,
    desired: &LinuxContainerResources,
    step: Step,
) -> coracle_host::Result<()> {
    let groups = Cgroups::discover()?;
    let group = groups.group(path)?;
    if !group.exists() {
        return Ok(());
    }
    let limits = limits(desired, &group.limits(), step);
    if !groups.is_v2() && limits.cpu_quota > 0 {
        // cgroup v1 rejects a quota below that of a child, even the leftover cgroup of an exited container.
        for name in group.children() {
            let child = groups.group(&format!("{path}/{name}"))?;
            if child.limits().cpu_quota > limits.cpu_quota && child.pids().is_empty() {
                child.set(&Limits { cpu_quota: -1, ..Limits::default() })?;
            }
        }
    }
    tree.apply(path, &limits)
}

/// Returns the memory usage of the pod's cgroup at `path` if `limit` would lower its limit to that usage or below.
pub(crate) fn usage_above_new_limit(path: &str, limit: i64) -> coracle_host::Result<Option<u64>> {
    let groups = Cgroups::discover()?;
    let group = groups.group(path)?;
    let current = group.limits().memory;
    let decreases = limit > 0 && (current <= 0 || limit < current);
    Ok(Some(group.usage().memory).filter(|usage| decreases && *usage >= limit.unsigned_abs()))
}

fn limits(desired: &LinuxContainerResources, current: &Limits, step: Step) -> Limits {
    let or_none = |limit: i64| if limit > 0 { limit } else { -1 };
    let larger = |desired: i64, current: i64| match (or_none(desired), or_none(current)) {
        (-1, _) | (_, -1) => -1,
        (desired, current) => desired.max(current),
    };
    let (cpu_quota, memory) = match step {
        Step::Grow => (larger(desired.cpu_quota, current.cpu_quota), larger(desired.memory_limit, current.memory)),
        Step::Finalize => (or_none(desired.cpu_quota), or_none(desired.memory_limit)),
    };
    Limits { cpu_quota, memory, hugepages: Vec::new(), ..pod_limits(desired) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cgroup_grows_first_and_shrinks_last() {
        let desired = LinuxContainerResources { cpu_quota: 20, memory_limit: 5, ..LinuxContainerResources::default() };
        let current = Limits { cpu_quota: 10, memory: 9, ..Limits::default() };
        let grown = limits(&desired, &current, Step::Grow);
        assert_eq!((grown.cpu_quota, grown.memory), (20, 9));
        let finalized = limits(&LinuxContainerResources { cpu_quota: 0, ..desired }, &current, Step::Finalize);
        assert_eq!((finalized.cpu_quota, finalized.memory), (-1, 5));
    }
}
