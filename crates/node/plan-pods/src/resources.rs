//! Converts requests and limits to cgroup values.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_cri::LinuxContainerResources;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::cgroups::{CgroupPolicy, SWAP_MAX};
use crate::{NodeInfo, is_sidecar, qos};

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, ApiQuantity>;

const SHARES_MIN: u64 = 2;
const SHARES_MAX: u64 = 262_144;
/// All CPU limits up to this one yield the minimum quota, so the status reports the limit from the spec.
pub(crate) const MILLI_CPU_LIMIT_MIN: i64 = 10;

/// Converts millicores to CPU shares. Source: kubelet `MilliCPUToShares`.
#[must_use]
pub fn cpu_shares(milli: i64) -> u64 {
    let milli = u64::try_from(milli).unwrap_or(0);
    (milli.saturating_mul(1024) / 1000).clamp(SHARES_MIN, SHARES_MAX)
}

/// Returns the quantity of a resource, or `None` if it is absent or invalid.
#[must_use]
pub fn quantity(list: Option<&ResourceList>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok()
}

fn requests(resources: Option<&ResourceRequirements>) -> Option<&ResourceList> {
    resources?.requests.as_ref()
}

fn limits(resources: Option<&ResourceRequirements>) -> Option<&ResourceList> {
    resources?.limits.as_ref()
}

fn milli(list: Option<&ResourceList>, name: &str) -> Option<i64> {
    quantity(list, name).map(|quantity| quantity.milli_value())
}

fn value(list: Option<&ResourceList>, name: &str) -> i64 {
    quantity(list, name).map_or(0, |quantity| quantity.value())
}

/// Returns the CRI resources of a container.
#[must_use]
pub fn container_resources(pod: &Pod, container: &Container, node: &NodeInfo) -> LinuxContainerResources {
    let declared = container.resources.as_ref();
    let pod_level = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let cpu_limit = milli(limits(declared), "cpu").or_else(|| milli(limits(pod_level), "cpu")).unwrap_or(0);
    let memory_limit = match value(limits(declared), "memory") {
        0 => value(limits(pod_level), "memory"),
        bytes => bytes,
    };
    let shares_from = milli(requests(declared), "cpu").unwrap_or(cpu_limit);
    LinuxContainerResources {
        cpu_period: node.cgroups.cpu_period,
        cpu_quota: node.cgroups.cpu_quota(cpu_limit),
        cpu_shares: cpu_shares(shares_from),
        memory_limit,
        oom_score_adj: qos::oom_score_adj(pod, container, node.memory_capacity),
        unified: node.cgroups.container_files(pod, container, node.memory_capacity),
        // Later entries win, so a container without a limit of its own gets the pod's.
        hugepage_limits: [hugepages(limits(pod_level)), hugepages(limits(declared))].concat(),
        ..LinuxContainerResources::default()
    }
}

fn hugepages(limits: Option<&ResourceList>) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    for (name, amount) in limits.into_iter().flatten() {
        let Some(size) = name.strip_prefix("hugepages-").and_then(|size| Quantity::parse(size).ok()) else { continue };
        let Ok(bytes) = Quantity::parse(&amount.0) else { continue };
        let name = page_name(size.value().unsigned_abs());
        found.push((name, u64::try_from(bytes.value()).unwrap_or(0)));
    }
    found
}

/// Names a page size as the hugetlb controller does. arm64 has pages of 64 KiB.
fn page_name(bytes: u64) -> String {
    match bytes >> 10 {
        kibibytes @ ..1024 => format!("{kibibytes}KB"),
        kibibytes @ ..1_048_576 => format!("{}MB", kibibytes >> 10),
        kibibytes => format!("{}GB", kibibytes >> 20),
    }
}

/// Sets a limit of 0 for each of the page sizes, in bytes, that has none. Source: kubelet `GetHugepageLimitsFromResources`.
pub fn forbid_other_huge_pages(resources: &mut LinuxContainerResources, sizes: &[u64]) {
    let mut limits: BTreeMap<String, u64> = sizes.iter().map(|size| (page_name(*size), 0)).collect();
    limits.extend(std::mem::take(&mut resources.hugepage_limits));
    resources.hugepage_limits = limits.into_iter().collect();
}

/// Returns the pod-level resources, and for the others of CPU and memory the containers' totals. Source: kubelet
/// `convertToAPIPodLevelResourcesStatus`.
pub(crate) fn pod_requirements(pod: &Pod) -> Option<ResourceRequirements> {
    let mut all = pod.spec.as_ref()?.resources.clone().unwrap_or_default();
    all.claims = None;

    let mut requested = pod_requests(pod);
    let limit = pod_limits(pod);
    for (name, limit) in [("cpu", limit.cpu), ("memory", limit.memory)] {
        if let Some(amount) = requested.remove(name) {
            all.requests.get_or_insert_default().entry(name.to_owned()).or_insert(amount);
        }
        if let Some(amount) = limit.map(|limit| ApiQuantity(limit.to_string())) {
            all.limits.get_or_insert_default().entry(name.to_owned()).or_insert(amount);
        }
    }
    (all != ResourceRequirements::default()).then_some(all)
}

/// Returns the values for the pod's cgroup. Source: kubelet `ResourceConfigForPod`.
#[must_use]
pub fn pod_resources(pod: &Pod, policy: &CgroupPolicy) -> LinuxContainerResources {
    let requested = pod_requests(pod);
    let limit = pod_limits(pod);
    let cpu_request = milli(Some(&requested), "cpu").unwrap_or(0);
    let mut resources = LinuxContainerResources {
        cpu_period: policy.cpu_period,
        unified: policy.parent_files(),
        cpu_shares: cpu_shares(cpu_request),
        hugepage_limits: hugepages(Some(&requested)),
        ..LinuxContainerResources::default()
    };
    if let Some(cpu) = limit.cpu {
        resources.cpu_quota = policy.cpu_quota(cpu.milli_value());
    }
    if let Some(memory) = limit.memory {
        resources.memory_limit = memory.value();
    }
    resources
}

/// Returns the memory limit of the pod's cgroup in bytes, or 0 if it has none.
#[must_use]
pub fn pod_memory_limit(pod: &Pod) -> i64 {
    pod_limits(pod).memory.map_or(0, |limit| limit.value())
}

/// Returns the CPU limit of the pod's cgroup in millicores, or 0 if it has none.
#[must_use]
pub fn pod_cpu_limit(pod: &Pod) -> i64 {
    pod_limits(pod).cpu.map_or(0, |limit| limit.milli_value())
}

/// The limits of a pod. A limit is `None` if some container is unlimited, unless that is an init container after a limited
/// sidecar. Source: kubelet `ResourceConfigForPod`, `AggregateContainerLimits`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct PodLimits {
    cpu: Option<Quantity>,
    memory: Option<Quantity>,
}

fn pod_limits(pod: &Pod) -> PodLimits {
    let Some(spec) = &pod.spec else { return PodLimits::default() };
    let pod_level = limits(spec.resources.as_ref());
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let limit_of = |list: Option<&ResourceList>, name: &str| quantity(list, name).filter(|limit| !limit.is_zero());
    let container_total = |name: &str| -> Option<Quantity> {
        let mut sidecars = Quantity::ZERO;
        let mut init_max = Quantity::ZERO;
        for container in init {
            let own = limit_of(limits(container.resources.as_ref()), name).unwrap_or(Quantity::ZERO);
            let with_sidecars = sidecars.plus(&own);
            if with_sidecars.is_zero() {
                return None;
            }
            init_max = init_max.max(with_sidecars);
            if is_sidecar(container) {
                sidecars = with_sidecars;
            }
        }
        let mut running = sidecars;
        for container in &spec.containers {
            running = running.plus(&limit_of(limits(container.resources.as_ref()), name)?);
        }
        Some(running.max(init_max))
    };
    let pod_total = |name: &str| -> Option<Quantity> {
        let limit = limit_of(pod_level, name).or_else(|| container_total(name))?;
        Some(quantity(spec.overhead.as_ref(), name).map_or(limit, |overhead| limit.plus(&overhead)))
    };
    PodLimits { cpu: pod_total("cpu"), memory: pod_total("memory") }
}

/// Returns a pod's effective requests: the larger of its long-running containers' sum and any init container's needs,
/// plus overhead. Source: KEP-753, `component-helpers/resource`.
#[must_use]
pub fn pod_requests(pod: &Pod) -> ResourceList {
    let Some(spec) = &pod.spec else { return ResourceList::new() };
    let mut total = container_requests(spec);
    for (name, amount) in requests(spec.resources.as_ref()).into_iter().flatten() {
        if let Ok(quantity) = Quantity::parse(&amount.0) {
            total.0.insert(name.clone(), quantity);
        }
    }
    total.add(spec.overhead.as_ref());
    total.0.into_iter().map(|(name, quantity)| (name, ApiQuantity(quantity.to_string()))).collect()
}

/// Returns the bytes of memory that the containers of a pod request at their peak.
pub(crate) fn container_memory_requests(spec: &PodSpec) -> i64 {
    container_requests(spec).0.get("memory").map_or(0, Quantity::value)
}

fn container_requests(spec: &PodSpec) -> Sums {
    let mut running = Sums::default();
    for container in &spec.containers {
        running.add(requests(container.resources.as_ref()));
    }
    let mut init_max = Sums::default();
    let mut sidecars = Sums::default();
    for container in spec.init_containers.as_deref().unwrap_or_default() {
        let requested = requests(container.resources.as_ref());
        if is_sidecar(container) {
            running.add(requested);
            sidecars.add(requested);
        } else {
            // For other resources, the sidecars alone never exceed the total.
            let names = requested.into_iter().flat_map(BTreeMap::keys);
            let mut together = Sums(names.filter_map(|name| Some((name.clone(), *sidecars.0.get(name)?))).collect());
            together.add(requested);
            init_max.max(&together);
        }
    }
    running.max(&init_max);
    running
}

#[derive(Clone, Default)]
struct Sums(BTreeMap<String, Quantity>);

impl Sums {
    fn add(&mut self, list: Option<&ResourceList>) {
        for (name, amount) in list.into_iter().flatten() {
            let Ok(quantity) = Quantity::parse(&amount.0) else { continue };
            let sum = self.0.get(name).map_or(quantity, |sum| sum.plus(&quantity));
            self.0.insert(name.clone(), sum);
        }
    }

    fn max(&mut self, other: &Self) {
        for (name, quantity) in &other.0 {
            let larger = self.0.get(name).map_or(*quantity, |current| (*current).max(*quantity));
            self.0.insert(name.clone(), larger);
        }
    }
}

/// Returns whether the actual resources differ from the desired ones in a way that a resize can change.
#[must_use]
pub fn differs(actual: &LinuxContainerResources, desired: &LinuxContainerResources) -> bool {
    // There is nothing to compare if the runtime reports no resources.
    if actual.cpu_shares == 0 && actual.cpu_quota == 0 && actual.memory_limit == 0 {
        return false;
    }
    let quota = |resources: &LinuxContainerResources| resources.cpu_quota.max(0);
    let memory = |resources: &LinuxContainerResources| resources.memory_limit.max(0);
    // A container's share of swap follows its memory request.
    let swap = actual.unified.get(SWAP_MAX).zip(desired.unified.get(SWAP_MAX));
    swap.is_some_and(|(actual, desired)| actual != desired)
        || (actual.cpu_shares != 0 && actual.cpu_shares != desired.cpu_shares)
        || quota(actual) != quota(desired)
        || !is_same_memory(memory(actual), memory(desired))
}

/// Compares memory limits, allowing for the kernel's rounding to pages of up to 64 KiB.
pub(crate) fn is_same_memory(actual: i64, desired: i64) -> bool {
    const PAGE_BYTES_MAX: u64 = 64 << 10;
    actual == desired || (actual > 0 && desired > 0 && actual.abs_diff(desired) < PAGE_BYTES_MAX)
}

/// Sets limits that are being removed to -1, because 0 leaves a limit unchanged.
pub(crate) fn with_removed_limits(
    mut desired: LinuxContainerResources,
    actual: &LinuxContainerResources,
) -> LinuxContainerResources {
    if desired.cpu_quota == 0 && actual.cpu_quota > 0 {
        desired.cpu_quota = -1;
    }
    if desired.memory_limit == 0 && actual.memory_limit > 0 {
        desired.memory_limit = -1;
    }
    desired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_small_cpu_share_changes() {
        let shares = |cpu_shares| LinuxContainerResources { cpu_shares, ..LinuxContainerResources::default() };
        assert!(differs(&shares(20), &shares(25)));
        assert!(!differs(&shares(20), &shares(20)));
    }

    #[test]
    fn a_container_without_a_request_gets_the_shares_of_its_pods_limit() {
        let containers = coracle_json::json!([{"name": "a"}, {"name": "b", "resources": {"requests": {"cpu": "40m"}}}]);
        let spec = coracle_json::json!({"containers": containers, "resources": {"limits": {"cpu": "1"}}});
        let pod: Pod = coracle_json::from_value(coracle_json::json!({"spec": spec})).expect("pod");

        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let shares = containers.map(|container| container_resources(&pod, container, &NodeInfo::default()).cpu_shares);
        assert_eq!(Vec::from_iter(shares), [1024, 40]);
    }

    #[test]
    fn memory_limits_compare_within_a_page() {
        let with = |memory_limit| LinuxContainerResources { memory_limit, ..LinuxContainerResources::default() };
        let check = |actual, desired| differs(&with(actual), &with(desired));
        assert!(!check(12_290_844 << 10, 12_290_846 << 10));
        assert!(check(64 << 20, 65 << 20) && check(64 << 20, 0));
    }

    #[test]
    fn huge_page_sizes_have_the_kernels_names() {
        let limits = ["1Gi", "2Mi", "64Ki"].map(|size| (format!("hugepages-{size}"), ApiQuantity("0".to_owned())));
        let names: Vec<String> = hugepages(Some(&limits.into())).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["1GB", "2MB", "64KB"]);
    }

    #[test]
    fn pod_limits_include_overhead_and_earlier_sidecars() {
        let quota = |spec: coracle_json::Value| {
            let pod = coracle_json::from_value(coracle_json::json!({"spec": spec})).expect("pod");
            pod_resources(&pod, &CgroupPolicy::default()).cpu_quota
        };
        let limit = |cpu: &str| coracle_json::json!({"limits": {"cpu": cpu}});
        let pod_level = coracle_json::json!({"containers": [], "resources": limit("1"), "overhead": {"cpu": "100m"}});
        assert_eq!(quota(pod_level), 110_000);
        let with_sidecar = coracle_json::json!({
            "initContainers": [
                {"name": "sidecar", "restartPolicy": "Always", "resources": limit("200m")},
                {"name": "init", "resources": limit("1")},
            ],
            "containers": [{"name": "app", "resources": limit("100m")}],
        });
        assert_eq!(quota(with_sidecar.clone()), 120_000);

        for (unlimited, expected) in [(0, 0), (1, 30_000)] {
            let mut spec = with_sidecar.clone();
            spec["initContainers"][unlimited]["resources"] = coracle_json::json!({});
            assert_eq!(quota(spec), expected, "init container {unlimited} has no limit");
        }
    }

    #[test]
    fn converts_millicores_to_shares() {
        assert_eq!([0, 1, 2, 100, 1000, 1_000_000].map(cpu_shares), [2, 2, 2, 102, 1024, 262_144]);
    }

    #[test]
    fn pod_cgroup_gets_the_sum_of_huge_pages() {
        let container = coracle_json::json!({"name": "c", "resources": {"requests": {"hugepages-2Mi": "4Mi"}}});
        let pod = coracle_json::json!({"spec": {"containers": [container.clone(), container]}});
        let pod: Pod = coracle_json::from_value(pod).expect("pod");
        assert_eq!(pod_resources(&pod, &CgroupPolicy::default()).hugepage_limits, [("2MB".to_owned(), 8 << 20)]);
    }

    #[test]
    fn huge_pages_that_were_not_requested_are_forbidden() {
        let hugepage_limits = vec![("2MB".to_owned(), 8), ("2MB".to_owned(), 4)];
        let mut resources = LinuxContainerResources { hugepage_limits, ..LinuxContainerResources::default() };
        forbid_other_huge_pages(&mut resources, &[2 << 20, 1 << 30]);
        assert_eq!(resources.hugepage_limits, [("1GB".to_owned(), 0), ("2MB".to_owned(), 4)]);
    }
}
