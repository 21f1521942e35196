//! Quota usage of an object, by kind. Source: `pkg/quota/v1/evaluator/core`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::quantity::Format;
use coracle_api_meta::{Quantity, Value};

use super::super::pod_resources::has_pod_level;
use super::super::storage::class_of;
use super::super::{Operation, Request, ResourceList, TotalMode, list, pod_limits, pod_requests};
use super::devices::{self, DeviceContext};
use super::scopes::is_terminating;

const POD_RESOURCES: [&str; 11] = [
    "count/pods",
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
];
/// Resources that every container must specify if a quota limits them.
const REQUIRED: [&str; 6] = ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const SERVICE_RESOURCES: [&str; 4] = ["count/services", "services", "services.nodeports", "services.loadbalancers"];
const CLAIM_RESOURCES: [&str; 2] = ["persistentvolumeclaims", "requests.storage"];
const CLAIM_COUNT: &str = "count/persistentvolumeclaims";
const BY_STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";

/// Computes the usage of one resource's objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Evaluator {
    Pods,
    Services,
    VolumeClaims,
    DeviceClaims(DeviceContext),
    /// Only the object count, under these quota resource names.
    Objects(Vec<String>),
}

pub(super) fn evaluator(group: &str, resource: &str) -> Evaluator {
    match (group, resource) {
        ("", "pods") => Evaluator::Pods,
        ("", "services") => Evaluator::Services,
        ("", "persistentvolumeclaims") => Evaluator::VolumeClaims,
        (devices::GROUP, "resourceclaims") => Evaluator::DeviceClaims(DeviceContext::default()),
        _ => {
            let dot = if group.is_empty() { "" } else { "." };
            let mut names = vec![format!("count/{resource}{dot}{group}")];
            if group.is_empty()
                && matches!(resource, "configmaps" | "resourcequotas" | "replicationcontrollers" | "secrets")
            {
                names.push(resource.to_owned());
            }
            Evaluator::Objects(names)
        }
    }
}

fn count_quantity(count: usize) -> Quantity {
    Quantity::from_units(i64::try_from(count).unwrap_or(i64::MAX), Format::DecimalSi)
}

impl Evaluator {
    /// Supplies the device context if this is the evaluator for ResourceClaims.
    pub(super) fn with_devices(self, devices: impl FnOnce() -> DeviceContext) -> Self {
        match self {
            Self::DeviceClaims(_) => Self::DeviceClaims(devices()),
            other => other,
        }
    }

    /// Returns true if the request can change usage.
    pub(super) fn handles(&self, request: &Request<'_>, object: &Value) -> bool {
        let operation = request.operation;
        match (self, request.subresource) {
            (Self::Pods, "") => {
                let changes_scope = |old: &Value| is_terminating(old) != is_terminating(object);
                operation == Operation::Create
                    || (operation == Operation::Update && request.old.is_some_and(changes_scope))
            }
            (Self::Pods, "resize") => operation == Operation::Update,
            (Self::VolumeClaims, "status") => operation == Operation::Update,
            (Self::Services | Self::VolumeClaims | Self::DeviceClaims(_), "") => {
                matches!(operation, Operation::Create | Operation::Update)
            }
            (Self::Objects(_), "") => operation == Operation::Create,
            _ => false,
        }
    }

    /// Returns true if this evaluator tracks the quota resource `name`.
    pub(super) fn tracks(&self, name: &str) -> bool {
        match self {
            Self::Pods => {
                let huge = name.starts_with("hugepages-") || name.starts_with("requests.hugepages-");
                POD_RESOURCES.contains(&name) || huge || is_extended(name)
            }
            Self::Services => SERVICE_RESOURCES.contains(&name),
            Self::VolumeClaims => {
                let by_class = |item: &&str| name.ends_with(&format!("{BY_STORAGE_CLASS}{item}"));
                name == CLAIM_COUNT || CLAIM_RESOURCES.contains(&name) || CLAIM_RESOURCES.iter().any(by_class)
            }
            Self::DeviceClaims(_) => name == devices::COUNT || name.ends_with(devices::BY_CLASS) || is_extended(name),
            Self::Objects(names) => names.iter().any(|item| item == name),
        }
    }

    pub(super) fn usage(&self, object: &Value) -> ResourceList {
        match self {
            Self::Pods => pod_usage(object),
            Self::Services => service(object),
            Self::VolumeClaims => volume_claim(object),
            Self::DeviceClaims(devices) => devices.usage(object),
            Self::Objects(names) => names.iter().map(|name| (name.clone(), count_quantity(1))).collect(),
        }
    }

    /// Returns an error message if the object does not specify resources in `required` that it must.
    pub(super) fn constraints(&self, required: &[&str], object: &Value) -> Option<String> {
        if *self != Self::Pods || has_pod_level(object) {
            return None;
        }
        let required = Vec::from_iter(REQUIRED.into_iter().filter(|name| required.contains(name)));
        let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for container in ["containers", "initContainers"].into_iter().flat_map(|kind| list(object, &["spec", kind])) {
            let list_of = |field| ResourceList::at(container, &["resources", field]);
            let has = compute(&list_of("requests"), &list_of("limits"));
            for name in required.iter().filter(|name| !has.contains(name)) {
                missing.entry(name).or_default().insert(container.str_at(&["name"]));
            }
        }
        let part = |(name, containers): (&&str, &BTreeSet<&str>)| {
            format!("{name} for: {}", containers.iter().copied().collect::<Vec<_>>().join(","))
        };
        let parts: Vec<String> = missing.iter().map(part).collect();
        (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
    }
}

/// Returns true for resources that Kubernetes defines. Source: `helper.IsNativeResource`.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Returns true if `name` is the quota name of an extended resource. Source: `isExtendedResourceNameForQuota`.
fn is_extended(name: &str) -> bool {
    name.starts_with("requests.") && (!is_native(name) || name.starts_with(devices::IMPLICIT))
}

pub(super) fn pod_usage(pod: &Value) -> ResourceList {
    let mut usage: ResourceList = [("count/pods".to_owned(), count_quantity(1))].into_iter().collect();
    if matches!(pod.str_at(&["status", "phase"]), "Failed" | "Succeeded") {
        return usage;
    }
    let mode = TotalMode::Effective;
    usage.add(&compute(&pod_requests(pod, mode), &pod_limits(pod, mode)));
    usage
}

/// Source: `podComputeUsageHelper`.
fn compute(requests: &ResourceList, limits: &ResourceList) -> ResourceList {
    let mut usage: ResourceList = [("pods".to_owned(), count_quantity(1))].into_iter().collect();
    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(amount) = requests.get(name) {
            usage.set(name, *amount);
            usage.set(format!("requests.{name}"), *amount);
        }
        if let Some(amount) = limits.get(name) {
            usage.set(format!("limits.{name}"), *amount);
        }
    }
    for (name, amount) in requests.iter() {
        if name.starts_with("hugepages-") {
            usage.set(name, *amount);
            usage.set(format!("requests.{name}"), *amount);
        }
        if !is_native(name) || name.starts_with("deviceclass.resource.kubernetes.io/") {
            usage.set(format!("requests.{name}"), *amount);
        }
    }
    usage
}

fn service(service: &Value) -> ResourceList {
    let ports: Vec<&Value> = list(service, &["spec", "ports"]).collect();
    let assigned = |port: &&&Value| port.get("nodePort").and_then(Value::as_i64).unwrap_or(0) != 0;
    let allocates = service.at(&["spec", "allocateLoadBalancerNodePorts"]) != Some(&Value::Bool(false));
    let (node_ports, balancers) = match service.str_at(&["spec", "type"]) {
        "NodePort" => (ports.len(), 0),
        "LoadBalancer" if allocates => (ports.len(), 1),
        "LoadBalancer" => (ports.iter().filter(assigned).count(), 1),
        _ => (0, 0),
    };
    let amounts = [
        ("count/services", 1),
        ("services", 1),
        ("services.nodeports", node_ports),
        ("services.loadbalancers", balancers),
    ];
    amounts.into_iter().map(|(name, count)| (name.to_owned(), count_quantity(count))).collect()
}

fn volume_claim(claim: &Value) -> ResourceList {
    let class = class_of(claim);
    let mut usage = ResourceList::default();
    let mut put = |name: &str, amount: Quantity| {
        usage.set(name, amount);
        if !class.is_empty() && name != CLAIM_COUNT {
            usage.set(format!("{class}{BY_STORAGE_CLASS}{name}"), amount);
        }
    };
    put(CLAIM_COUNT, count_quantity(1));
    put("persistentvolumeclaims", count_quantity(1));
    let requests = ResourceList::at(claim, &["spec", "resources", "requests"]);
    if let Some(requested) = requests.get("storage") {
        let allocated = ResourceList::at(claim, &["status", "allocatedResources"]);
        let assigned = allocated.get("storage").filter(|assigned| *assigned > requested);
        put("requests.storage", round_up(assigned.unwrap_or(requested)));
    }
    usage
}

/// Rounds up to whole bytes.
fn round_up(amount: &Quantity) -> Quantity {
    let units = Quantity::from_units(amount.value(), amount.format());
    if units == *amount { *amount } else { units }
}
