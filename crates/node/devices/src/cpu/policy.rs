//! The decisions of the static policy. Source: kubelet `cm/cpumanager/policy_static.go`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_plan_pods::admission::Rejection;
use coracle_plan_pods::qos::{QosClass, qos_class};
use coracle_plan_pods::resources::quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::topology::Topology;
use super::{CpuSet, StaticPolicy};
use crate::reuse::{containers, pass_on};

/// The static policy on one machine.
pub(super) struct Pools {
    topology: Topology,
    /// Never given out exclusively.
    pub reserved: BTreeSet<u32>,
    policy: StaticPolicy,
}

impl Pools {
    pub(crate) fn new(topology: Topology, policy: StaticPolicy) -> Result<Self, String> {
        let all = topology.cpus();
        let count = usize::try_from(policy.reserved_millis.div_ceil(1000)).unwrap_or(usize::MAX);
        let reserved = match &policy.reserved_cpus {
            Some(cpus) => Some(cpus.0.clone()).filter(|cpus| cpus.is_subset(&all)),
            None => topology.take(&all, count),
        };
        let online = CpuSet(all.clone());
        let reserved = reserved.ok_or_else(|| format!("the reserved CPUs are not among the node's CPUs {online}"))?;
        if reserved.is_empty() {
            return Err(
                "the static policy needs --reserved-cpus, or cpu in --kube-reserved or --system-reserved".to_owned()
            );
        }
        if policy.strict_reservation && reserved == all {
            return Err("strict-cpu-reservation leaves no CPU for pods".to_owned());
        }
        Ok(Self { topology, reserved, policy })
    }

    /// Returns the CPUs that can be given out.
    pub fn allocatable(&self) -> BTreeSet<u32> {
        &self.topology.cpus() - &self.reserved
    }

    /// Returns the CPUs of containers that have none of their own. The kernel rejects an empty set.
    pub fn shared(&self, assigned: &BTreeSet<u32>) -> BTreeSet<u32> {
        let free = &self.allocatable() - assigned;
        if self.policy.strict_reservation && !free.is_empty() { free } else { &free | &self.reserved }
    }

    pub fn admit(&self, pod: &Pod) -> Result<(), Rejection> {
        let threads = self.topology.threads_per_core();
        let mut counts = containers(pod).map(|(container, _)| exclusive_count(pod, container));
        let Some(count) = counts.find(|count| self.policy.full_cores && !count.is_multiple_of(threads)) else {
            return Ok(());
        };
        let message = format!("SMT Alignment Error: requested {count} cpus not multiple cpus per core = {threads}");
        Err(Rejection { reason: "SMTAlignmentError".to_owned(), message })
    }

    /// Returns the CPUs of the pod's containers by name, given those that other pods hold.
    pub(crate) fn assign(&self, pod: &Pod, assigned: &BTreeSet<u32>) -> Result<BTreeMap<String, CpuSet>, String> {
        let mut free = &self.allocatable() - assigned;
        if self.policy.full_cores {
            free = self.topology.whole_cores(&free);
        }
        let mut all = BTreeMap::new();
        let mut reusable = BTreeSet::new();
        for (container, is_transient) in containers(pod) {
            let count = exclusive_count(pod, container);
            if count == 0 {
                continue;
            }
            let reused = self.topology.take(&reusable, count.min(reusable.len())).unwrap_or_default();
            let Some(new) = self.topology.take(&free, count - reused.len()) else {
                let available = free.len() + reused.len();
                return Err(format!(
                    "not enough cpus available to satisfy request: requested={count}, available={available}"
                ));
            };
            free = &free - &new;
            let cpus = &reused | &new;
            pass_on(&mut reusable, &cpus, is_transient);
            all.insert(container.name.clone(), CpuSet(cpus));
        }
        Ok(all)
    }
}

/// Only whole CPUs in a Guaranteed pod without pod-level resources are exclusive.
pub(super) fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let millis = quantity(requests, "cpu").map_or(0, |cpu| cpu.milli_value());
    let has_pod_level = pod.spec.as_ref().is_some_and(|spec| spec.resources.is_some());
    let is_exclusive = millis % 1000 == 0 && !has_pod_level && qos_class(pod) == QosClass::Guaranteed;
    if is_exclusive { usize::try_from(millis / 1000).unwrap_or(0) } else { 0 }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::cpu::topology::tests::machine;

    fn pod(init: &str, first: &str, second: &str) -> Pod {
        let container = |name: &str, cpu: &str| {
            let amounts = json!({"cpu": cpu, "memory": "1Mi"});
            json!({"name": name, "resources": {"requests": amounts, "limits": amounts}})
        };
        let spec = json!({"initContainers": [container("init", init)], "containers": [container("a", first), container("b", second)]});
        coracle_json::from_value(json!({"metadata": {}, "spec": spec})).expect("pod")
    }

    fn pools(policy: StaticPolicy) -> Pools {
        Pools::new(machine(), StaticPolicy { reserved_millis: 100, ..policy }).expect("pools")
    }

    fn assign(pools: &Pools, pod: &Pod) -> Result<String, String> {
        let all = pools.assign(pod, &BTreeSet::new())?;
        Ok(all.iter().map(|(name, cpus)| format!("{name}={cpus}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn containers_reuse_the_cpus_of_init_containers() {
        let pools = pools(StaticPolicy::default());
        assert_eq!(assign(&pools, &pod("2", "1", "2")).as_deref(), Ok("a=1 b=4-5 init=1,5"));
        assert_eq!(assign(&pools, &pod("500m", "1500m", "1")).as_deref(), Ok("b=4"));
        assert!(assign(&pools, &pod("1", "4", "4")).expect_err("too many").ends_with("requested=4, available=3"));
        assert_eq!(CpuSet(pools.shared(&[1, 5].into())).to_string(), "0,2-4,6-7");
    }

    #[test]
    fn options_keep_cores_whole_and_reserved_cpus_unused() {
        let pools = pools(StaticPolicy { full_cores: true, strict_reservation: true, ..StaticPolicy::default() });
        assert!(pools.admit(&pod("2", "2", "1")).is_err() && pools.admit(&pod("2", "2", "100m")).is_ok());
        assert_eq!(assign(&pools, &pod("100m", "4", "2")).as_deref(), Ok("a=2-3,6-7 b=1,5"));
        assert_eq!(CpuSet(pools.shared(&BTreeSet::new())).to_string(), "1-7");
    }

    #[test]
    fn needs_a_valid_reservation() {
        for reserved_cpus in [None, Some(CpuSet([9].into()))] {
            assert!(Pools::new(machine(), StaticPolicy { reserved_cpus, ..StaticPolicy::default() }).is_err());
        }
    }
}
