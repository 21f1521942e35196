//! Finds the kubelets of the control planes. These are only hints: their certificates decide.

use std::net::{IpAddr, SocketAddr};

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Client, ListParams};

/// A node cannot set it.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The kubelet of a control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ControlPlane {
    pub name: String,
    pub socket: SocketAddr,
}

/// Returns the Nodes that have the role, or else, as under `coracle up`, the one that has the API server's address.
pub(crate) async fn find(client: &Client) -> coracle_client::Result<Vec<ControlPlane>> {
    let api = Api::<Node>::all(client);
    let mut nodes = api.list(&ListParams::default().labels(CONTROL_PLANE_LABEL)).await?.items;
    let mut servers: Vec<IpAddr> = Vec::new();
    if nodes.is_empty() || nodes.iter().any(|node| addresses(node).count() > 1) {
        let name = ListParams::default().fields("metadata.name=kubernetes");
        let slices = Api::<EndpointSlice>::namespaced(client, "default").list(&name).await?.items;
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        servers = endpoints.flat_map(|it| &it.addresses).filter_map(|ip| ip.parse().ok()).collect();
    }
    if nodes.is_empty() {
        nodes = api.list(&ListParams::default()).await?.items;
        nodes.retain(|node| servers.iter().any(|server| has_address(node, *server)));
    }
    Ok(nodes.iter().filter_map(|node| kubelet_of(node, &servers)).collect())
}

fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    entries.filter_map(|entry| entry.address.parse().ok())
}

/// The address of a node's bridge is in its pod CIDR.
fn has_address(node: &Node, ip: IpAddr) -> bool {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    addresses(node).any(|own| own == ip)
        || cidrs.filter_map(|it| it.parse::<ipnet::IpNet>().ok()).any(|it| it.contains(&ip))
}

/// Prefers the address that the API server advertises, which all nodes reach.
fn kubelet_of(node: &Node, servers: &[IpAddr]) -> Option<ControlPlane> {
    let port = node.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    let address = addresses(node).find(|ip| servers.contains(ip)).or_else(|| addresses(node).next())?;
    let socket = SocketAddr::new(address, port.try_into().ok()?);
    Some(ControlPlane { name: node.name().to_owned(), socket })
}
