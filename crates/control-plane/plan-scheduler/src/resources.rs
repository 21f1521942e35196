//! What pods ask for and nodes have.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_api_types::k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use coracle_api_types::k8s_openapi::apimachinery::pkg::api::resource::Quantity as TypedQuantity;
use coracle_plan_core::pod::condition;

/// What a container that names no request counts as in scores. Source: `pkg/scheduler/util/pod_resources.go`.
const DEFAULT_MILLI_CPU: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 << 20;

/// Amounts: CPU in thousandths, the rest in whole units.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    pub milli_cpu: i64,
    pub memory: i64,
    pub ephemeral_storage: i64,
    pub pods: i64,
    /// Huge pages and extended resources.
    pub scalars: BTreeMap<String, i64>,
}

type Amounts = BTreeMap<String, TypedQuantity>;

impl Resources {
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

    pub fn add(&mut self, other: &Self) {
        self.combine(other, |a, b| a.saturating_add(b));
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, |a, b| a.saturating_sub(b));
    }

    pub fn raise_to(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    fn combine(&mut self, other: &Self, with: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral_storage = with(self.ephemeral_storage, other.ephemeral_storage);
        self.pods = with(self.pods, other.pods);
        for (name, &amount) in &other.scalars {
            let own = self.scalars.entry(name.clone()).or_default();
            *own = with(*own, amount);
        }
    }
}

fn named(container: &Container) -> Option<&Amounts> {
    container.resources.as_ref().and_then(|resources| resources.requests.as_ref())
}

/// The lists of which the largest amounts count: a resize takes room until it is done, one that cannot be takes none.
/// Source: KEP-1287.
fn effective<'a>(
    pod: &Pod,
    wanted: Option<&'a Amounts>,
    actual: Option<&'a ResourceRequirements>,
    allocated: Option<&'a Amounts>,
) -> Vec<&'a Amounts> {
    let Some(actual) = actual else { return wanted.into_iter().collect() };
    let infeasible = condition(pod, "PodResizePending").is_some_and(|own| own.reason.as_deref() == Some("Infeasible"));
    [wanted.filter(|_| !infeasible), actual.requests.as_ref(), allocated].into_iter().flatten().collect()
}

fn largest(lists: &[&Amounts]) -> Resources {
    let mut found = Resources::default();
    for &list in lists {
        found.raise_to(&Resources::of(Some(list)));
    }
    found
}

/// Requests with defaults for what no list names.
fn largest_nonzero(lists: &[&Amounts]) -> Resources {
    let mut found = largest(lists);
    if !lists.iter().any(|list| list.contains_key("cpu")) {
        found.milli_cpu = DEFAULT_MILLI_CPU;
    }
    if !lists.iter().any(|list| list.contains_key("memory")) {
        found.memory = DEFAULT_MEMORY_BYTES;
    }
    found
}

fn aggregate(pod: &Pod, of: impl Fn(&[&Amounts]) -> Resources) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let status = pod.status.as_ref();
    let running = |container: &Container| {
        let lists = status.map(|status| [&status.container_statuses, &status.init_container_statuses]);
        let mut all = lists.into_iter().flatten().flatten().flatten();
        let own = all.find(|own| own.name == container.name);
        let (actual, allocated) =
            (own.and_then(|own| own.resources.as_ref()), own.and_then(|own| own.allocated_resources.as_ref()));
        of(&effective(pod, named(container), actual, allocated))
    };
    let mut total = Resources::default();
    spec.containers.iter().for_each(|container| total.add(&running(container)));
    let mut sidecars = Resources::default();
    let mut start = Resources::default();
    for container in spec.init_containers.iter().flatten() {
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars.add(&running(container));
            start.raise_to(&sidecars);
        } else {
            let mut needed = of(named(container).as_slice());
            needed.add(&sidecars);
            start.raise_to(&needed);
        }
    }
    total.add(&sidecars);
    total.raise_to(&start);
    total
}

/// Fields of `spec.resources` win over the sum of the containers.
fn with_pod_level(pod: &Pod, mut total: Resources) -> Resources {
    let Some(spec) = &pod.spec else { return total };
    if let Some(named) = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()) {
        let status = pod.status.as_ref();
        let (actual, allocated) = (
            status.and_then(|status| status.resources.as_ref()),
            status.and_then(|status| status.allocated_resources.as_ref()),
        );
        let level = largest(&effective(pod, Some(named), actual, allocated));
        if named.contains_key("cpu") {
            total.milli_cpu = level.milli_cpu;
        }
        if named.contains_key("memory") {
            total.memory = level.memory;
        }
        for (name, amount) in level.scalars.into_iter().filter(|(name, _)| named.contains_key(name)) {
            total.scalars.insert(name, amount);
        }
    }
    if spec.overhead.is_some() {
        total.add(&Resources::of(spec.overhead.as_ref()));
    }
    total
}

/// What the pod asks for. Source: KEP-753 (sidecars), KEP-2837 (pod level).
#[must_use]
pub fn pod_requests(pod: &Pod) -> Resources {
    with_pod_level(pod, aggregate(pod, largest))
}

/// What the pod counts as in scores.
#[must_use]
pub fn pod_nonzero_requests(pod: &Pod) -> Resources {
    with_pod_level(pod, aggregate(pod, largest_nonzero))
}
