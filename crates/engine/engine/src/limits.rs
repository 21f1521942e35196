//! Limits that cannot be enforced, as by a user without root who lacks a delegated cgroup controller.

use crate::{Engine, Resources, Result};

impl Engine {
    /// Returns a warning if containers run without some of these limits.
    pub fn limits_warning(&self, resources: &Resources) -> Result<Option<String>> {
        let cgroups = self.cgroups()?;
        let names = enforceable(resources, |controller| cgroups.skips(controller)).1.join(", ");
        let text = format!("limits are not enforced for {names}: this user has no cgroup with those controllers");
        Ok((!names.is_empty()).then_some(text))
    }

    /// Returns whether this host's cgroups take a weight for block IO, which only some IO schedulers have.
    pub fn has_io_weights(&self) -> Result<bool> {
        self.register()?;
        let group = self.cgroups()?.group(&self.names.cgroup(&format!("probe-{:.12}", crate::new_id()?)))?;
        group.create()?;
        let is_accepted = group.set_io_weight(100).is_ok();
        group.remove()?;
        Ok(is_accepted)
    }
}

/// Returns `resources` without the limits of skipped controllers, and the controllers that have lost any.
pub(crate) fn enforceable(resources: &Resources, is_skipped: impl Fn(&str) -> bool) -> (Resources, Vec<&'static str>) {
    let mut kept = resources.clone();
    let mut lost = Vec::new();
    for controller in ["cpu", "cpuset", "io", "memory", "pids"].into_iter().filter(|name| is_skipped(name)) {
        let all = kept.clone();
        // The values -1 ask for no limit, which needs no controller.
        let was_set = match controller {
            "cpu" => {
                (kept.nano_cpus, kept.cpu_period, kept.cpu_quota, kept.cpu_shares) = (0, 0, 0, 0);
                all.nano_cpus > 0 || all.cpu_quota > 0 || all.cpu_shares > 0
            }
            "cpuset" => {
                (kept.cpuset_cpus, kept.cpuset_mems) = Default::default();
                kept != all
            }
            "io" => {
                (kept.io_weight, kept.io_rates) = Default::default();
                kept != all
            }
            "memory" => {
                (kept.memory, kept.memory_swap, kept.memory_reservation) = (0, 0, 0);
                all.memory > 0 || all.memory_reservation > 0
            }
            _ => std::mem::take(&mut kept.pids) > 0,
        };
        lost.extend(was_set.then_some(controller));
    }
    (kept, lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_and_names_only_the_limits_of_skipped_controllers() {
        let asked = Resources { memory: 1 << 30, nano_cpus: 5, pids: -1, io_weight: 10, ..Resources::default() };
        assert_eq!(enforceable(&asked, |_| false), (asked.clone(), vec![]));
        let delegated = Resources { memory: 1 << 30, pids: -1, ..Resources::default() };
        assert_eq!(enforceable(&asked, |name| !["memory", "pids"].contains(&name)), (delegated, vec!["cpu", "io"]));
        assert_eq!(enforceable(&asked, |_| true), (Resources::default(), vec!["cpu", "io", "memory"]));
    }
}
