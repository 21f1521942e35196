//! The downward API: formats the fields and resources of a pod.

use coracle_api_meta::{Quantity, go_quote};
use coracle_api_types::Object;
use coracle_plan_pods::resources::{ResourceList, quantity};
use k8s_openapi::api::core::v1::{Container, ObjectFieldSelector, Pod, ResourceFieldSelector};

use crate::{Error, Result};

/// Values that may not be in the pod object yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct DownwardApiValues {
    pub(crate) pod_ips: Vec<String>,
    pub(crate) host_ips: Vec<String>,
    /// The node's allocatable resources, which are the default for a container without limits.
    pub(crate) allocatable: ResourceList,
}

/// Resolves a `fieldRef`.
pub(crate) fn field(pod: &Pod, selector: &ObjectFieldSelector, downward_values: &DownwardApiValues) -> Result<String> {
    let path = selector.field_path.as_str();
    let spec = pod.spec.as_ref();
    let text = |value: Option<&str>| Ok(value.unwrap_or_default().to_owned());
    match path {
        "metadata.name" => return text(Some(pod.name())),
        "metadata.namespace" => return text(Some(pod.namespace())),
        "metadata.uid" => return text(Some(pod.uid())),
        "metadata.labels" => return Ok(map_lines(pod.metadata.labels.as_ref())),
        "metadata.annotations" => return Ok(map_lines(pod.metadata.annotations.as_ref())),
        "spec.nodeName" => return text(spec.and_then(|spec| spec.node_name.as_deref())),
        "spec.serviceAccountName" => return text(spec.and_then(|spec| spec.service_account_name.as_deref())),
        "status.hostIP" => return text(downward_values.host_ips.first().map(String::as_str)),
        "status.hostIPs" => return Ok(downward_values.host_ips.join(",")),
        "status.podIP" => return text(downward_values.pod_ips.first().map(String::as_str)),
        "status.podIPs" => return Ok(downward_values.pod_ips.join(",")),
        _ => {}
    }
    if let Some(key) = subscript(path, "metadata.labels") {
        return text(pod.label(key));
    }
    if let Some(key) = subscript(path, "metadata.annotations") {
        return text(pod.annotation(key));
    }
    Err(Error::message(format!("unsupported fieldPath: {path}")))
}

fn subscript<'a>(path: &'a str, field: &str) -> Option<&'a str> {
    path.strip_prefix(field)?.strip_prefix("['")?.strip_suffix("']")
}

/// Formats sorted `key="value"` lines with Go's quoting.
fn map_lines(map: Option<&std::collections::BTreeMap<String, String>>) -> String {
    let lines = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", go_quote(value)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Resolves a `resourceFieldRef` in units of its divisor, rounded up.
pub(crate) fn resource(
    pod: &Pod,
    container: &Container,
    selector: &ResourceFieldSelector,
    downward_values: &DownwardApiValues,
) -> Result<String> {
    let named = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let container = match named {
        None => container,
        Some(name) => find_container(pod, name).ok_or_else(|| Error::message(format!("container {name} not found")))?,
    };
    let (list, name) = selector
        .resource
        .split_once('.')
        .ok_or_else(|| Error::message(format!("unsupported container resource : {}", selector.resource)))?;
    let resources = container.resources.as_ref();
    let limit = resources.and_then(|resources| resources.limits.as_ref()).and_then(|limits| limits.get(name));
    let request = resources.and_then(|resources| resources.requests.as_ref()).and_then(|list| list.get(name));
    let declared = match list {
        "limits" => limit,
        "requests" => request,
        _ => return Err(Error::message(format!("unsupported container resource : {}", selector.resource))),
    };
    let quantity = match declared.and_then(|quantity| Quantity::parse(&quantity.0).ok()) {
        Some(quantity) if !(list == "limits" && quantity.is_zero()) => quantity,
        _ if list == "limits" => default_limit(pod, name, downward_values),
        _ => Quantity::ZERO,
    };
    let divisor = selector.divisor.as_ref().and_then(|divisor| Quantity::parse(&divisor.0).ok());
    Ok(divide_up(name, &quantity, divisor).to_string())
}

/// Returns the limit of a container that has none: the pod's, or else what the node can allocate. Huge pages have no
/// default. Source: kubelet `defaultPodLimitsForDownwardAPI`.
fn default_limit(pod: &Pod, name: &str, downward_values: &DownwardApiValues) -> Quantity {
    if name.starts_with("hugepages-") {
        return Quantity::ZERO;
    }
    let pod_limits = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    let of_pod = quantity(pod_limits, name).filter(|limit| !limit.is_zero());
    of_pod.or_else(|| quantity(Some(&downward_values.allocatable), name)).unwrap_or(Quantity::ZERO)
}

fn divide_up(name: &str, quantity: &Quantity, divisor: Option<Quantity>) -> i64 {
    let divisor = divisor.filter(|divisor| !divisor.is_zero() && !divisor.is_negative());
    let (amount, by) = if name == "cpu" {
        (quantity.milli_value(), divisor.map_or(1000, |divisor| divisor.milli_value()))
    } else {
        (quantity.value(), divisor.map_or(1, |divisor| divisor.value()))
    };
    let by = by.max(1);
    amount / by + i64::from(amount % by > 0)
}

pub(crate) fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    let init = spec.init_containers.as_deref().unwrap_or_default();
    spec.containers.iter().chain(init).find(|container| container.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_map_values_and_rounds_quantities_up() {
        let map = [("a".to_owned(), "x\"y\n".to_owned()), ("b".to_owned(), String::new())].into();
        assert_eq!(map_lines(Some(&map)), "a=\"x\\\"y\\n\"\nb=\"\"");
        let cpu = Quantity::parse("1250m").expect("quantity");
        assert_eq!(divide_up("cpu", &cpu, None), 2);
        assert_eq!(divide_up("cpu", &cpu, Quantity::parse("1m").ok()), 1250);
        assert_eq!(divide_up("memory", &Quantity::parse("64Mi").expect("quantity"), Quantity::parse("1Mi").ok()), 64);
    }

    #[test]
    fn a_missing_limit_is_that_of_the_pod_or_the_node() {
        let pod = coracle_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {},
            "spec": {"containers": [], "resources": {"limits": {"memory": "1Ki"}}}});
        let pod = Pod::from_value(&pod).expect("pod");
        let allocatable = [("cpu", "4"), ("memory", "8Gi"), ("hugepages-2Mi", "1Gi")].map(|(name, amount)| {
            (name.to_owned(), k8s_openapi::apimachinery::pkg::api::resource::Quantity(amount.to_owned()))
        });
        let values = DownwardApiValues { allocatable: allocatable.into(), ..DownwardApiValues::default() };
        let limit = |name: &str| {
            let selector = ResourceFieldSelector { resource: format!("limits.{name}"), ..Default::default() };
            resource(&pod, &Container::default(), &selector, &values).expect("value")
        };
        assert_eq!(["memory", "cpu", "hugepages-2Mi"].map(limit), ["1024", "4", "0"]);
    }
}
