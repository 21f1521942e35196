//! What the machine and the cgroups above the pods allow together. Blocks.

use coracle_host::cgroup::{Allowance, Ceiling, Cgroups};
use coracle_host::info::{self, Machine};
use coracle_plan_pods::qos::QosClass;

use crate::Config;
use crate::cgroups::CgroupTree;

/// The processes and threads that pods leave to Coracle, its shims and the user's commands, unless that is more than half.
const SPARE_PIDS_MIN: u64 = 256;

/// Returns the cgroups above the pods.
pub(crate) fn ceiling(config: &Config) -> Ceiling {
    let pods = CgroupTree::of(config).class_path(QosClass::Guaranteed);
    // A node without cgroups has no limits of them.
    Cgroups::discover().map_or_else(|_| Ceiling::default(), |groups| groups.ceiling(&pods))
}

/// Returns the machine, with no more memory than the cgroups allow.
pub(crate) fn machine(ceiling: &Ceiling) -> Machine {
    let machine = info::machine();
    let memory = ceiling.memory().map_or(machine.memory, |allowed| allowed.limit.min(machine.memory));
    Machine { memory, ..machine }
}

/// Returns the bytes of memory that are available without swapping.
pub(crate) fn memory_available(ceiling: &Ceiling) -> u64 {
    info::memory_available().min(ceiling.memory().map_or(u64::MAX, |allowed| allowed.available))
}

/// Returns the node's CPU time in nanoseconds. Under a quota, that of other programs is left out.
pub(crate) fn cpu_usage_nanos(ceiling: &Ceiling) -> u64 {
    ceiling.cpu().and_then(|quota| quota.used_nanos).unwrap_or_else(info::cpu_usage_nanos)
}

/// Returns the node's processes and threads, or `None` if no limit is known.
pub(crate) fn pids(ceiling: &Ceiling) -> Option<Allowance> {
    let of_kernel =
        info::pid_usage().map(|(used, limit)| Allowance { limit, used, available: limit.saturating_sub(used) });
    of_kernel.into_iter().chain(ceiling.pids()).reduce(Allowance::tighter)
}

/// Returns how many of a node's processes and threads its pods may have.
pub(crate) fn pids_for_pods(capacity: u64) -> u64 {
    let spare = SPARE_PIDS_MIN.min(capacity / 2);
    (capacity / 10 * 9).min(capacity - spare).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_leave_processes_for_coracle_at_any_capacity() {
        assert_eq!([0, 250, 1000, 32_768].map(pids_for_pods), [1, 125, 744, 29_484]);
    }
}
