//! The pod that the built-in Ingress controller and load balancer count as.
//!
//! They run on the nodes, whose own traffic no policy can deny. So their packets carry `MARK_INGRESS` on their own node,
//! and leave it with an address of its pod CIDR that nothing else has.

use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_types::k8s_openapi::api::core::v1::{Pod, Service};
use coracle_nft::{Key, Proto, Value};
use coracle_well_known::names;
use ipnet::IpNet;

use crate::endpoint::{Endpoint, Labels, NamedPorts, Workload};
use crate::layout::SYSTEM_NAMESPACE;

const NAME: &str = "coracle-ingress";
/// How many pairs of an address and a port of one Service count.
const FRONTENDS_MAX: usize = 1 << 16;

/// Returns the source address of the built-in Ingress controller on the node that has this pod CIDR.
pub fn ingress_address(pod_cidr: &IpNet) -> IpAddr {
    pod_cidr.broadcast()
}

/// Returns the pod that selectors see in the place of the built-in Ingress controller.
pub fn ingress_pod() -> Pod {
    let mut pod = Pod::default();
    pod.metadata.namespace = Some(SYSTEM_NAMESPACE.to_owned());
    pod.metadata.name = Some(NAME.to_owned());
    pod.metadata.labels = Some(labels());
    pod
}

fn labels() -> Labels {
    Labels::from([("app.kubernetes.io/name".to_owned(), NAME.to_owned())])
}

pub(crate) fn endpoint(namespace_labels: Option<Arc<Labels>>) -> Endpoint {
    let workload =
        Arc::new(Workload { namespace: SYSTEM_NAMESPACE.to_owned(), labels: labels(), ports: NamedPorts::new() });
    Endpoint { namespace_labels, workload }
}

/// The address, protocol and port of each frontend at which the built-in load balancer hides the client's address.
pub(crate) fn frontends(service: &Service, counts: impl Fn(IpAddr) -> bool) -> Vec<Key> {
    let (Some(spec), Some(status)) = (&service.spec, &service.status) else { return Vec::new() };
    let is_built_in = status.conditions.iter().flatten().any(|condition| condition.type_ == names::LOAD_BALANCER_READY);
    if !is_built_in || spec.external_traffic_policy.as_deref() == Some("Local") {
        return Vec::new();
    }
    let ingress = status.load_balancer.iter().flat_map(|status| status.ingress.iter().flatten());
    let addresses = ingress.filter_map(|entry| entry.ip.as_ref()?.parse().ok()).filter(|address| counts(*address));
    let keys = addresses.flat_map(|address| {
        spec.ports.iter().flatten().filter_map(move |port| {
            let protocol = Proto::parse(port.protocol.as_deref().unwrap_or("TCP"))?;
            Some(vec![Value::Address(address), Value::Proto(protocol), Value::Port(u16::try_from(port.port).ok()?)])
        })
    });
    keys.take(FRONTENDS_MAX).collect()
}
