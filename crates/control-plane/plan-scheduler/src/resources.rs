//! Pod resource requests and node capacity.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_api_types::k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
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

/// Returns the resource lists whose maximum applies. A resize counts until it completes, unless it is infeasible.
/// Source: KEP-1287.
fn effective<'a>(
    pod: &Pod,
    desired: Option<&'a Amounts>,
    actual: Option<&'a ResourceRequirements>,
    allocated: Option<&'a Amounts>,
) -> Vec<&'a Amounts> {
    let Some(actual) = actual else { return desired.into_iter().collect() };
    let infeasible =
        condition(pod, "PodResizePending").is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"));
    [desired.filter(|_| !infeasible), actual.requests.as_ref(), allocated].into_iter().flatten().collect()
}

fn largest(lists: &[&Amounts]) -> Resources {
    let mut max = Resources::default();
    for &list in lists {
        max.raise_to(&Resources::of(Some(list)));
    }
    max
}

/// Like [`largest`], with defaults for resources that no list contains.
fn largest_nonzero(lists: &[&Amounts]) -> Resources {
    let mut max = largest(lists);
    if !lists.iter().any(|list| list.contains_key("cpu")) {
        max.milli_cpu = DEFAULT_MILLI_CPU;
    }
    if !lists.iter().any(|list| list.contains_key("memory")) {
        max.memory = DEFAULT_MEMORY_BYTES;
    }
    max
}

fn aggregate(pod: &Pod, measure: impl Fn(&[&Amounts]) -> Resources) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let status = pod.status.as_ref();
    let lists = status.map(|status| [&status.container_statuses, &status.init_container_statuses]);
    let statuses = lists.into_iter().flatten().flatten().flatten();
    let statuses: BTreeMap<&str, _> = statuses.map(|status| (status.name.as_str(), status)).collect();
    let running = |container: &Container| {
        let container_status = statuses.get(container.name.as_str()).copied();
        let actual = container_status.and_then(|container_status| container_status.resources.as_ref());
        let allocated = container_status.and_then(|container_status| container_status.allocated_resources.as_ref());
        measure(&effective(pod, requests(container), actual, allocated))
    };
    let mut total = Resources::default();
    spec.containers.iter().for_each(|container| total.add(&running(container)));
    let mut sidecars = Resources::default();
    let mut init_peak = Resources::default();
    for container in spec.init_containers.iter().flatten() {
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars.add(&running(container));
        } else {
            let mut needed = measure(requests(container).as_slice());
            // For other resources, the sidecars alone never exceed the total.
            needed.add(&sidecars.restricted_to(&needed));
            init_peak.raise_to(&needed);
        }
    }
    total.add(&sidecars);
    total.raise_to(&init_peak);
    total
}

/// Applies pod-level `spec.resources`, which override the sum of the containers, and adds the overhead.
fn with_pod_level(pod: &Pod, mut total: Resources) -> Resources {
    let Some(spec) = &pod.spec else { return total };
    if let Some(requests) = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()) {
        let status = pod.status.as_ref();
        let actual = status.and_then(|status| status.resources.as_ref());
        let allocated = status.and_then(|status| status.allocated_resources.as_ref());
        let level = largest(&effective(pod, Some(requests), actual, allocated));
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
    with_pod_level(pod, aggregate(pod, largest))
}

/// Returns the pod's requests for scoring, with defaults for missing CPU and memory.
#[must_use]
pub fn pod_nonzero_requests(pod: &Pod) -> Resources {
    with_pod_level(pod, aggregate(pod, largest_nonzero))
}
