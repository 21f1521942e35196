//! Gives a Gateway an address of its own, through a Service that the built-in load balancer serves from its range.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_api_meta::{ObjectExt as _, Value, fnv};
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_json::json;
use coracle_well_known::names;

use super::status::Fault;
use crate::compile::Context;
use crate::objects::{GATEWAY_GROUP, Item, Known, text};

/// On a Service, it keeps the service proxy away: connections to its address reach the node's own listeners.
pub const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The reason in a Service's condition if its address is not that of a node.
const FROM_RANGE: &str = "AddressFromRange";

/// A write to the Service that holds the address of a Gateway.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceWrite {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// What to do.
    pub action: ServiceAction,
}

/// What is done to a Service.
#[derive(Debug, Clone, PartialEq)]
pub enum ServiceAction {
    /// Create this object.
    Create(Value),
    /// Apply this merge patch.
    Patch(Value),
    /// Delete it.
    Delete,
}

/// Returns whether the class of a Gateway gives it an address.
pub(super) fn is_offered(context: &Context<'_>, gateway: &Item) -> bool {
    let class = context.classes.gateway_class(text(&gateway.value["spec"]["gatewayClassName"]));
    class.is_some_and(|class| class.annotation(names::OWN_ADDRESS) == Some("true"))
}

/// Plans the Gateway's Service, which exists only while there are `ports`, and returns its addresses. There are none if
/// no Service is needed, or if Services have not been read.
pub(super) fn assign(context: &mut Context<'_>, gateway: &Item, ports: &BTreeSet<u16>) -> Result<Vec<IpAddr>, Fault> {
    let namespace = gateway.value.namespace().to_owned();
    let name = service_name(&gateway.value);

    let service = match context.cluster.service(&namespace, &name) {
        Known::Found(service) => Some(service),
        Known::Missing => None,
        Known::Unknown => return Ok(Vec::new()),
    };
    let addresses = service.as_deref().map(addresses).unwrap_or_default();
    let fault = format!("Service {name} has no address of --load-balancer-range yet");
    let action = match service {
        None if ports.is_empty() => None,
        Some(_) if ports.is_empty() => Some(ServiceAction::Delete),
        None => Some(ServiceAction::Create(new_service(&gateway.value, &name, ports))),
        Some(service) if is_refused(&service) => Some(ServiceAction::Patch(json!({"spec": {"loadBalancerIP": null}}))),
        Some(service) if has_ports(&service, ports) => None,
        Some(_) => Some(ServiceAction::Patch(json!({"spec": {"ports": port_list(ports)}}))),
    };
    context.output.plan.service_writes.extend(action.map(|action| ServiceWrite { namespace, name, action }));
    match (ports.is_empty(), addresses.is_empty()) {
        (true, _) => Ok(Vec::new()),
        (false, true) => Err(("AddressNotAssigned", fault)),
        (false, false) => Ok(addresses),
    }
}

/// Deletes the Service of a Gateway that has moved to another controller.
pub(super) fn release(context: &mut Context<'_>, gateway: &Item) {
    let namespace = gateway.value.namespace().to_owned();
    let name = service_name(&gateway.value);

    if matches!(context.cluster.service(&namespace, &name), Known::Found(_)) {
        context.output.plan.service_writes.push(ServiceWrite { namespace, name, action: ServiceAction::Delete });
    }
}

/// The UID keeps a Gateway's author from choosing a Service that exists.
fn service_name(gateway: &Value) -> String {
    let start = String::from_iter(gateway.name().chars().take(32)).replace('.', "-");
    format!("gateway-{start}-{:016x}", fnv::hash64(&[gateway.uid().as_bytes()]))
}

fn addresses(service: &Service) -> Vec<IpAddr> {
    let is_from_range =
        service.status.iter().flat_map(|it| it.conditions.iter().flatten()).any(|it| it.reason == FROM_RANGE);
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()).filter(|_| is_from_range);
    let entries = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_ref()?.parse().ok()).collect()
}

/// Returns whether the load balancer cannot give the Service the address that its Gateway had before.
fn is_refused(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|it| it.conditions.iter().flatten());
    service.spec.as_ref().is_some_and(|spec| spec.load_balancer_ip.is_some())
        && conditions.any(|it| it.reason == "AddressUnavailable")
}

fn has_ports(service: &Service, ports: &BTreeSet<u16>) -> bool {
    let own = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    own.map(|port| port.port).eq(ports.iter().map(|port| i32::from(*port)))
}

fn port_list(ports: &BTreeSet<u16>) -> Value {
    ports.iter().map(|port| json!({"name": format!("tcp-{port}"), "port": *port})).collect()
}

fn new_service(gateway: &Value, name: &str, ports: &BTreeSet<u16>) -> Value {
    let owner = json!({"apiVersion": format!("{GATEWAY_GROUP}/v1"), "kind": "Gateway", "name": gateway.name(),
        "uid": gateway.uid(), "controller": true});
    let mut service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "labels": {(PROXY_NAME_LABEL): "coracle-gateway"}, "ownerReferences": [owner]},
        "spec": {"type": "LoadBalancer", "loadBalancerClass": names::LOAD_BALANCER_CLASS,
            "allocateLoadBalancerNodePorts": false, "ports": port_list(ports)}});

    // A Gateway that was restored has its former address in its status.
    if let Some(address) = gateway["status"]["addresses"][0]["value"].as_str() {
        service["spec"]["loadBalancerIP"] = json!(address);
    }
    service
}
