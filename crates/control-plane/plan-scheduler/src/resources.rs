//! Pod resource requests and node capacity.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_api_types::k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec};
use coracle_api_types::k8s_openapi::apimachinery::pkg::api::resource::Quantity as TypedQuantity;
use coracle_plan_core::pod::condition;

/// The requests assumed for scoring when a container has none. Source: `pkg/scheduler/util/pod_resources.go`.
const DEFAULT_MILLI_CPU: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 << 20;

/// Resource amounts: CPU in millicores, the rest in whole units.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    /// Thousandths of a core.
    pub milli_cpu: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes.
    pub ephemeral_storage: i64,
    /// The number of pods.
    pub pods: i64,
    /// Huge pages and extended resources.
    pub scalars: BTreeMap<String, i64>,
}

type Amounts = BTreeMap<String, TypedQuantity>;

impl Resources {
    /// Parses a resource list. Quantities that do not parse are skipped.
    #[must_use]
    pub fn of(amounts: Option<&Amounts>) -> Self {
        let mut resources = Self::default();
        for (name, quantity) in amounts.into_iter().flatten() {
            let Ok(quantity) = Quantity::parse(&quantity.0) else { continue };
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.milli_value(),
                "memory" => resources.memory = quantity.value(),
                "ephemeral-storage" => resources.ephemeral_storage = quantity.value(),
                "pods" => resources.pods = quantity.value(),
                _ => drop(resources.scalars.insert(name.clone(), quantity.value())),
            }
        }
        resources
    }

    /// Returns the amount of a resource by its API name.
    #[must_use]
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.milli_cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral_storage,
            _ => self.scalars.get(name).copied().unwrap_or_default(),
        }
    }

    /// Adds each of `other`'s amounts, saturating.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, |a, b| a.saturating_add(b));
    }

    /// Takes `other` out of a sum. A sum that has saturated no longer tells what the rest is, and is counted again from the
    /// `remaining` parts.
    pub fn subtract<'a>(&mut self, other: &Self, remaining: impl Iterator<Item = &'a Self>) {
        let fixed = [self.milli_cpu, self.memory, self.ephemeral_storage, self.pods];
        if fixed.contains(&i64::MAX) || other.scalars.keys().any(|name| self.get(name) == i64::MAX) {
            *self = Self::default();
            return remaining.for_each(|part| self.add(part));
        }

        self.combine(other, i64::saturating_sub);
        // Pods choose these names, so they must not pile up.
        for name in other.scalars.keys() {
            if self.get(name) == 0 {
                self.scalars.remove(name);
            }
        }
    }

    /// Returns a copy with only those extended resources that `other` names.
    fn restricted_to(&self, other: &Self) -> Self {
        Self { scalars: other.scalars.keys().map(|name| (name.clone(), self.get(name))).collect(), ..*self }
    }

    /// Takes the maximum of each amount.
    pub fn raise_to(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    fn combine(&mut self, other: &Self, op: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = op(self.milli_cpu, other.milli_cpu);
        self.memory = op(self.memory, other.memory);
        self.ephemeral_storage = op(self.ephemeral_storage, other.ephemeral_storage);
        self.pods = op(self.pods, other.pods);
        for (name, &amount) in &other.scalars {
            match self.scalars.get_mut(name) {
                Some(total) => *total = op(*total, amount),
                None => drop(self.scalars.insert(name.clone(), op(0, amount))),
            }
        }
    }
}

/// Parses a quantity in whole units; an invalid one is zero.
#[must_use]
pub fn units(quantity: &TypedQuantity) -> i64 {
    Quantity::parse(&quantity.0).map_or(0, |quantity| quantity.value())
}

fn requests(container: &Container) -> Option<&Amounts> {
    container.resources.as_ref().and_then(|resources| resources.requests.as_ref())
}

/// Like [`Resources::of`], with defaults for missing CPU and memory.
fn nonzero(amounts: Option<&Amounts>) -> Resources {
    let mut resources = Resources::of(amounts);
    if amounts.is_none_or(|amounts| !amounts.contains_key("cpu")) {
        resources.milli_cpu = DEFAULT_MILLI_CPU;
    }
    if amounts.is_none_or(|amounts| !amounts.contains_key("memory")) {
        resources.memory = DEFAULT_MEMORY_BYTES;
    }
    resources
}

/// The node will never give the pod what its spec asks for, so the spec does not count. Source: KEP-1287.
fn is_resize_infeasible(pod: &Pod) -> bool {
    condition(pod, "PodResizePending").is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"))
}

/// Returns what the containers need at their peak.
fn peak(spec: &PodSpec, measure: &dyn Fn(&Container) -> Resources) -> Resources {
    let mut total = Resources::default();
    spec.containers.iter().for_each(|container| total.add(&measure(container)));
    let mut sidecars = Resources::default();
    let mut init_peak = Resources::default();
    for container in spec.init_containers.iter().flatten() {
        let mut needed = measure(container);
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars.add(&needed);
        } else {
            // For other resources, the sidecars alone never exceed the total.
            needed.add(&sidecars.restricted_to(&needed));
            init_peak.raise_to(&needed);
        }
    }
    total.add(&sidecars);
    total.raise_to(&init_peak);
    total
}

/// Returns the largest of three totals: what the spec asks for, what the node has allocated, and what the containers
/// run with. They are not compared for each container, which would count twice what one container gives to another.
/// Source: `AggregateContainerRequests`.
fn aggregate(pod: &Pod, measure: fn(Option<&Amounts>) -> Resources) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
    let statuses: BTreeMap<&str, _> = lists.flatten().flatten().map(|status| (status.name.as_str(), status)).collect();
    let desired = |container: &Container| measure(requests(container));
    if statuses.is_empty() {
        return peak(spec, &desired);
    }

    let is_infeasible = is_resize_infeasible(pod);
    let mut total = if is_infeasible { Resources::default() } else { peak(spec, &desired) };
    for reported in [allocated, actual] {
        let current = |container: &Container| match statuses.get(container.name.as_str()).copied().and_then(reported) {
            None if !is_infeasible => desired(container),
            amounts => measure(amounts),
        };
        total.raise_to(&peak(spec, &current));
    }
    total
}

fn allocated(status: &ContainerStatus) -> Option<&Amounts> {
    status.allocated_resources.as_ref()
}

fn actual(status: &ContainerStatus) -> Option<&Amounts> {
    status.resources.as_ref().and_then(|resources| resources.requests.as_ref()).or(allocated(status))
}

/// Returns the pod-level requests. A resize counts until it completes, unless it is infeasible.
fn pod_level(pod: &Pod, desired: &Amounts) -> Resources {
    let resized = pod.status.as_ref().and_then(|status| Some((status.resources.as_ref()?, status)));
    let Some((actual, status)) = resized else { return Resources::of(Some(desired)) };
    let mut level = Resources::of(actual.requests.as_ref());
    level.raise_to(&Resources::of(status.allocated_resources.as_ref()));
    if !is_resize_infeasible(pod) {
        level.raise_to(&Resources::of(Some(desired)));
    }
    level
}

/// Applies pod-level `spec.resources`, which override the sum of the containers, and adds the overhead.
fn with_pod_level(pod: &Pod, mut total: Resources) -> Resources {
    let Some(spec) = &pod.spec else { return total };
    if let Some(requests) = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()) {
        let level = pod_level(pod, requests);
        if requests.contains_key("cpu") {
            total.milli_cpu = level.milli_cpu;
        }
        if requests.contains_key("memory") {
            total.memory = level.memory;
        }
        for (name, amount) in level.scalars.into_iter().filter(|(name, _)| requests.contains_key(name)) {
            total.scalars.insert(name, amount);
        }
    }
    if spec.overhead.is_some() {
        total.add(&Resources::of(spec.overhead.as_ref()));
    }
    total
}

/// Returns the pod's effective requests. Source: KEP-753 (sidecars), KEP-2837 (pod level).
#[must_use]
pub fn pod_requests(pod: &Pod) -> Resources {
    with_pod_level(pod, aggregate(pod, Resources::of))
}

/// Returns the pod's requests for scoring, with defaults for missing CPU and memory.
#[must_use]
pub fn pod_nonzero_requests(pod: &Pod) -> Resources {
    with_pod_level(pod, aggregate(pod, nonzero))
}
