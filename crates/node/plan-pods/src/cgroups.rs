//! The node's settings that decide how requests and limits become cgroup values: the CFS quota, swap and OOM kills.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::qos::{QosClass, is_critical, qos_class};
use crate::resources::quantity;

/// The cgroup v2 file that limits swap.
pub const SWAP_MAX: &str = "memory.swap.max";
const OOM_GROUP: &str = "memory.oom.group";
/// The kernel's minimum CFS quota in microseconds.
const QUOTA_MIN: i64 = 1_000;

/// What is in effect on a node, after the kubelet has compared its settings with what the host can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CgroupPolicy {
    /// Whether CPU limits are enforced. Source: `cpuCFSQuota`.
    pub has_cpu_quota: bool,
    /// Microseconds. Source: `cpuCFSQuotaPeriod`.
    pub cpu_period: u64,
    /// Whether an OOM kill takes all processes of a container. `None` leaves it to the runtime, as on cgroup v1.
    pub oom_kills_group: Option<bool>,
    /// The bytes of swap that Burstable containers share, or 0 for none. Source: `LimitedSwap`.
    pub swap_bytes: i64,
}

impl Default for CgroupPolicy {
    fn default() -> Self {
        Self { has_cpu_quota: true, cpu_period: 100_000, oom_kills_group: None, swap_bytes: 0 }
    }
}

impl CgroupPolicy {
    /// Converts millicores to a CFS quota, where 0 means no limit. Source: kubelet `MilliCPUToQuota`.
    #[must_use]
    pub fn cpu_quota(&self, milli: i64) -> i64 {
        if milli == 0 || !self.has_cpu_quota {
            return 0;
        }
        (milli.saturating_mul(self.cpu_period.cast_signed()) / 1000).max(QUOTA_MIN)
    }

    /// Returns the cgroup v2 files of a cgroup above containers, which must not limit their swap any further.
    #[must_use]
    pub fn parent_files(&self) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        if self.swap_bytes > 0 {
            files.insert(SWAP_MAX.to_owned(), "max".to_owned());
        }
        files
    }

    /// Returns the cgroup v2 files of a container.
    pub(crate) fn container_files(&self, pod: &Pod, container: &Container, memory: i64) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        if let Some(kills_group) = self.oom_kills_group {
            files.insert(OOM_GROUP.to_owned(), u8::from(kills_group).to_string());
        }
        if self.swap_bytes > 0 {
            files.insert(SWAP_MAX.to_owned(), self.swap_share(pod, container, memory).to_string());
        }
        files
    }

    /// A container gets the share of swap that it requests of the node's `memory`. Source: KEP-2400.
    fn swap_share(&self, pod: &Pod, container: &Container, memory: i64) -> i128 {
        let resources = container.resources.as_ref();
        let bytes = |list| quantity(list, "memory").map_or(0, |quantity| quantity.value());
        let request = bytes(resources.and_then(|resources| resources.requests.as_ref()));
        let limit = bytes(resources.and_then(|resources| resources.limits.as_ref()));

        let may_swap = qos_class(pod) == QosClass::Burstable && !is_critical(pod) && request != limit;
        if !may_swap || request > memory {
            return 0;
        }
        i128::from(request) * i128::from(self.swap_bytes) / i128::from(memory.max(1))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn the_quota_follows_the_period() {
        let usual = CgroupPolicy::default();
        assert_eq!([0, 1, 10, 100, 1500].map(|milli| usual.cpu_quota(milli)), [0, 1000, 1000, 10_000, 150_000]);
        assert_eq!(CgroupPolicy { cpu_period: 20_000, ..usual }.cpu_quota(500), 10_000);
        assert_eq!(CgroupPolicy { has_cpu_quota: false, ..usual }.cpu_quota(500), 0);
    }

    #[test]
    fn only_burstable_containers_below_their_limit_get_swap() {
        let policy = CgroupPolicy { swap_bytes: 4 << 30, ..CgroupPolicy::default() };
        for (resources, priority, expected) in [
            (json!({"requests": {"memory": "1Gi"}}), 0, 512 << 20),
            (json!({"requests": {"memory": "1Gi"}, "limits": {"memory": "2Gi"}}), 0, 512 << 20),
            (json!({"requests": {"memory": "1Gi"}, "limits": {"memory": "1Gi"}}), 0, 0),
            (json!({"requests": {"memory": "1Gi"}}), 2_000_000_000, 0),
            (json!({"requests": {"cpu": "1"}}), 0, 0),
            (json!({}), 0, 0),
        ] {
            let pod = json!({"spec": {"priority": priority, "containers": [{"name": "a", "resources": &resources}]}});
            let pod: Pod = coracle_json::from_value(pod).expect("pod");
            let container = &pod.spec.as_ref().expect("spec").containers[0];
            assert_eq!(policy.container_files(&pod, container, 8 << 30)[SWAP_MAX], expected.to_string(), "{resources}");
        }
    }
}
