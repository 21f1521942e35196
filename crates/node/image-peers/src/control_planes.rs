//! Finds the kubelets of the control planes. These are only hints: their certificates decide.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Client, ListParams};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::ANSWER_TIMEOUT;

/// A node cannot set it.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// How long the list of control planes is used.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The kubelet of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kubelet {
    pub name: String,
    pub socket: SocketAddr,
}

/// The control planes of the cluster, listed when they are needed.
pub struct ControlPlanes {
    node_name: String,
    client: Client,
    known: tokio::sync::Mutex<Known>,
}

#[derive(Default)]
struct Known {
    others: Vec<Kubelet>,
    refreshed: Option<Instant>,
}

impl ControlPlanes {
    /// `client` lists Nodes, and `node_name` is this node's.
    #[must_use]
    pub fn new(node_name: &str, client: Client) -> Self {
        Self { node_name: node_name.to_owned(), client, known: Default::default() }
    }

    /// Returns the other control planes, or the last known ones while the API server does not answer.
    pub(crate) async fn others(&self) -> Vec<Kubelet> {
        let mut known = self.known.lock().await;
        if known.refreshed.is_none_or(|refreshed| refreshed.elapsed() >= REFRESH_INTERVAL) {
            match timeout(ANSWER_TIMEOUT, find(&self.client)).await {
                Ok(Ok(found)) => {
                    known.others = found.into_iter().filter(|it| it.name != self.node_name).collect();
                    known.refreshed = Some(Instant::now());
                }
                // That has cost no time, so the next container tries again.
                Ok(Err(error)) => tracing::debug!(%error, "failed to list the control planes"),
                Err(_) => known.refreshed = Some(Instant::now()),
            }
        }
        known.others.clone()
    }
}

/// Returns the Nodes that have the role, or else, as under `coracle up` of release 0.4.0, the one that has the API server's address.
async fn find(client: &Client) -> coracle_client::Result<Vec<Kubelet>> {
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
pub(crate) fn kubelet_of(node: &Node, servers: &[IpAddr]) -> Option<Kubelet> {
    let port = node.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    let address = addresses(node).find(|ip| servers.contains(ip)).or_else(|| addresses(node).next())?;
    let socket = SocketAddr::new(address, port.try_into().ok()?);
    Some(Kubelet { name: node.name().to_owned(), socket })
}
