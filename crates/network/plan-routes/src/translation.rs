//! The addresses that nodes translate to pods. A DNS name that leads to those of another namespace would pass the
//! authentication and the source ranges of its routes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Pod, Service};
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use serde::{Deserialize, Serialize};

use crate::objects::words;
use crate::ownership::SHARE_ANNOTATION;
use crate::route::Range;

/// What one object adds to the translated addresses. It is no larger than the object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Translation(Source);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Source {
    ServiceCidr(Vec<Range>),
    Node {
        name: String,
        addresses: BTreeSet<IpAddr>,
        is_own: bool,
    },
    /// A port without an address is open at all addresses of the node.
    Pod {
        namespace: String,
        node: String,
        host_ports: BTreeSet<(Option<IpAddr>, u16)>,
    },
    Service {
        namespaces: BTreeSet<String>,
        external_ips: BTreeSet<IpAddr>,
        ports: BTreeSet<u16>,
        node_ports: BTreeSet<u16>,
    },
}

impl Translation {
    /// Reads the ranges of cluster IPs.
    pub fn of_service_cidr(cidr: &ServiceCIDR) -> Option<Self> {
        let ranges = cidr.spec.as_ref()?.cidrs.iter().flatten().filter_map(|text| text.parse().ok());
        Some(Self(Source::ServiceCidr(ranges.collect())))
    }

    /// Reads the addresses of a node. `own_name` is that of the proxy's node.
    pub fn of_node(node: &Node, own_name: &str) -> Self {
        let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = entries.filter_map(|entry| entry.address.parse().ok()).collect();
        Self(Source::Node { name: node.name().to_owned(), addresses, is_own: node.name() == own_name })
    }

    /// Reads the host ports of a pod, if it has any. A pod in the host's network is a program of its node.
    pub fn of_pod(pod: &Pod) -> Option<Self> {
        let has_ended = matches!(pod.status.as_ref().and_then(|it| it.phase.as_deref()), Some("Succeeded" | "Failed"));
        let spec = pod.spec.as_ref().filter(|spec| !has_ended && spec.host_network != Some(true))?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let host_ports = containers.flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
            let ip = port.host_ip.as_ref().and_then(|text| text.parse::<IpAddr>().ok());
            Some((ip.filter(|ip| !ip.is_unspecified()), tcp_port(port.protocol.as_deref(), port.host_port?)?))
        });
        let host_ports = BTreeSet::from_iter(host_ports);
        if host_ports.is_empty() {
            return None;
        }
        Some(Self(Source::Pod { namespace: pod.namespace().to_owned(), node: spec.node_name.clone()?, host_ports }))
    }

    /// Reads the external IPs and the node ports of a Service, if it has any.
    pub fn of_service(service: &Service) -> Option<Self> {
        let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
        let all = || spec.ports.iter().flatten();
        let external_ips: BTreeSet<IpAddr> =
            spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect();
        let node_ports = BTreeSet::from_iter(all().filter_map(|it| tcp_port(it.protocol.as_deref(), it.node_port?)));
        if external_ips.is_empty() && node_ports.is_empty() {
            return None;
        }

        let ports = all().filter_map(|it| tcp_port(it.protocol.as_deref(), it.port)).collect();
        let guests = words(service.annotation(SHARE_ANNOTATION).unwrap_or_default());
        let namespaces = guests.chain([service.namespace()]).map(str::to_owned).collect();
        Some(Self(Source::Service { namespaces, external_ips, ports, node_ports }))
    }

    /// Returns whether `address` is a cluster IP, or leads to pods that the routes of `namespace` may not use. `is_local`
    /// tells that the proxy's node has the address, which its Node need not list.
    pub fn forbids(all: &[&Self], address: SocketAddr, is_local: bool, namespace: &str) -> bool {
        let ip = address.ip();
        let port = address.port();
        let nodes = BTreeSet::from_iter(all.iter().filter_map(|it| match &it.0 {
            Source::Node { name, addresses, is_own } if addresses.contains(&ip) || (*is_own && is_local) => Some(name),
            _ => None,
        }));

        all.iter().any(|it| match &it.0 {
            Source::ServiceCidr(ranges) => ranges.iter().any(|range| range.contains(ip)),
            Source::Node { .. } => false,
            Source::Pod { namespace: owner, node, host_ports } => {
                let has_port = host_ports.contains(&(None, port)) || host_ports.contains(&(Some(ip), port));
                has_port && nodes.contains(node) && owner != namespace
            }
            Source::Service { namespaces, external_ips, ports, node_ports } => {
                let is_node_port = !nodes.is_empty() && node_ports.contains(&port);
                let is_external_ip = external_ips.contains(&ip) && ports.contains(&port);
                (is_node_port || is_external_ip) && !namespaces.contains(namespace) && !namespaces.contains("*")
            }
        })
    }
}

fn tcp_port(protocol: Option<&str>, number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number > 0 && protocol.is_none_or(|name| name == "TCP"))
}
