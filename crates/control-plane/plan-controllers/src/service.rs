//! Helpers for Services and their pods, shared by Endpoints and EndpointSlices.
//! Source: `k8s.io/endpointslice/util`.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_api_types::Object;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::stand_ins;

/// The label on the endpoints of Services without a ClusterIP, which lets proxies skip them.
pub const HEADLESS: &str = "service.kubernetes.io/headless";

/// When the pod or Service changed that caused the last update. Proxies measure their delay from it.
pub(crate) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// What one port of one pod is charged.
const PORT_BYTES: usize = 32;

/// Returns whether the Service has managed endpoints: it has a selector and is not `ExternalName`.
#[must_use]
pub fn has_endpoints(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.type_.as_deref() != Some("ExternalName") && spec.selector.as_ref().is_some_and(|labels| !labels.is_empty())
}

/// Returns whether the Service has no cluster IP.
#[must_use]
pub fn is_headless(service: &Service) -> bool {
    let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()).unwrap_or_default();
    address.is_empty() || address == "None"
}

/// Returns whether the Service's endpoints count as ready whatever their pods' state.
#[must_use]
pub fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true)
}

/// Returns `spec.ports`, which is empty if unset.
#[must_use]
pub fn ports(service: &Service) -> &[ServicePort] {
    service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default()
}

/// Returns whether the pod's labels match. A Service without a selector selects nothing. Namespaces are not compared.
#[must_use]
pub fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let labels = pod.metadata.labels.as_ref();
    let has = |(key, value): (&String, &String)| labels.and_then(|labels| labels.get(key)) == Some(value);
    selector.is_some_and(|selector| !selector.is_empty() && selector.iter().all(has))
}

/// Whether the pod can be an endpoint at all.
#[must_use]
pub fn is_eligible(pod: &Pod, include_terminating: bool) -> bool {
    let finished = coracle_plan_core::pod::is_finished(pod);
    !finished && (include_terminating || !pod.is_deleting()) && !addresses(pod).is_empty()
}

/// Addresses of the pod, of all families.
#[must_use]
pub fn addresses(pod: &Pod) -> Vec<&str> {
    let Some(status) = &pod.status else { return Vec::new() };
    let listed: Vec<&str> = status.pod_ips.iter().flatten().map(|address| address.ip.as_str()).collect();
    if listed.is_empty() { status.pod_ip.as_deref().filter(|ip| !ip.is_empty()).into_iter().collect() } else { listed }
}

/// Tells the family of a valid IP address. It does not validate.
#[must_use]
pub fn is_ipv6(address: &str) -> bool {
    address.contains(':')
}

/// Resolves a Service port to the pod's port, or `None` if the pod lacks the named port.
#[must_use]
pub fn find_port(pod: &Pod, port: &ServicePort) -> Option<i32> {
    // Callers build a list of the ports for each pod.
    coracle_budget::produce(PORT_BYTES);
    target_port(pod, port).map(|number| stand_ins::port_in_use(pod, number))
}

/// Returns the `targetRef` of a pod's endpoint. A stand-in has none, since there is no such object.
pub(crate) fn target_ref(pod: &Pod) -> Option<ObjectReference> {
    (!stand_ins::is_stand_in(pod)).then(|| ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: Some(pod.namespace().to_owned()),
        name: Some(pod.name().to_owned()),
        uid: Some(pod.uid().to_owned()),
        ..ObjectReference::default()
    })
}

fn target_port(pod: &Pod, port: &ServicePort) -> Option<i32> {
    match &port.target_port {
        None => Some(port.port),
        Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let spec = pod.spec.as_ref()?;
            let sidecars =
                spec.init_containers.iter().flatten().filter(|item| item.restart_policy.as_deref() == Some("Always"));
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let named = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
            named
                .inspect(|_| coracle_budget::spend(1))
                .filter(|item| item.name.as_deref() == Some(name))
                .find(|item| item.protocol.as_deref().unwrap_or("TCP") == protocol)
                .map(|item| item.container_port)
        }
    }
}

/// Returns the pod's hostname if its subdomain is the Service.
#[must_use]
pub fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let name = spec.hostname.clone().filter(|name| !name.is_empty())?;
    (spec.subdomain.as_deref() == Some(service.name())).then_some(name)
}

/// Returns, by UID, when each pod's readiness last changed, or else when the Service was created, if that is later.
pub(crate) fn changed_at<'a>(service: &Service, pods: &'a [Arc<Pod>]) -> HashMap<&'a str, Timestamp> {
    let created = service.metadata.creation_timestamp.as_ref().map_or(Timestamp::MIN, |time| time.0);
    let transition =
        |pod: &Pod| Some(coracle_plan_core::pod::condition(pod, "Ready")?.last_transition_time.as_ref()?.0);
    pods.iter().filter_map(|pod| Some((pod.uid(), transition(pod)?.max(created)))).collect()
}
