//! Follows the addresses of the cluster's nodes and servers. Only Services with external addresses need them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Change, Client, Informer, ListParams};
use coracle_tasks::{Task, warn_limited};
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Config;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// See the fields of `Guard`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cluster {
    pub(crate) own_node: BTreeSet<IpAddr>,
    pub(crate) other_nodes: BTreeSet<IpAddr>,
    pub(crate) pod_networks: Vec<IpNet>,
    pub(crate) kubelet_ports: BTreeSet<u16>,
    pub(crate) servers: BTreeSet<SocketAddr>,
}

#[derive(PartialEq, Eq)]
struct NodeView {
    addresses: Vec<IpAddr>,
    pod_cidrs: Vec<IpNet>,
    kubelet_port: Option<u16>,
}

impl NodeView {
    fn of(node: &Node) -> NodeView {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        let kubelet =
            node.status.as_ref().and_then(|status| status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref());
        NodeView {
            addresses: addresses.filter_map(|entry| entry.address.parse().ok()).collect(),
            pod_cidrs: cidrs.filter_map(|cidr| cidr.parse().ok()).collect(),
            kubelet_port: kubelet.and_then(|endpoint| u16::try_from(endpoint.port).ok()),
        }
    }
}

/// Returns once the first value is complete. The receiver follows the cluster until `stop`.
pub(crate) async fn follow(config: &Config, client: &Client, stop: &CancellationToken) -> watch::Receiver<Cluster> {
    let of_api = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
    let mut follower = Follower {
        node_name: config.node_name.clone(),
        nodes: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
        api_slices: Informer::start(Api::namespaced(client, "default"), of_api, stop.clone()),
        servers: config.servers.iter().map(|server| (server.clone(), Vec::new())).collect(),
    };
    follower.resolve().await;
    tokio::join!(follower.nodes.wait_synced(), follower.api_slices.wait_synced());
    let (sender, receiver) = watch::channel(follower.cluster());
    Task::until("cluster addresses", stop, follower.run(sender)).spawn();
    receiver
}

struct Follower {
    node_name: String,
    nodes: Informer<Node>,
    api_slices: Informer<EndpointSlice>,
    /// The last addresses of each host.
    servers: BTreeMap<(String, u16), Vec<IpAddr>>,
}

impl Follower {
    async fn run(mut self, sender: watch::Sender<Cluster>) {
        let mut nodes = self.nodes.subscribe();
        let mut slices = self.api_slices.subscribe();
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + RESOLVE_INTERVAL, RESOLVE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let matters =
            |change: &Change<Node>| change.old.as_deref().map(NodeView::of) != change.new.as_deref().map(NodeView::of);
        loop {
            tokio::select! {
                changes = nodes.next() => if !changes.iter().any(matters) {
                    continue;
                },
                _ = slices.next() => {}
                _ = ticks.tick() => self.resolve().await,
            }
            let cluster = self.cluster();
            if *sender.borrow() != cluster {
                sender.send_replace(cluster);
            }
        }
    }

    async fn resolve(&mut self) {
        for ((host, _), addresses) in &mut self.servers {
            match tokio::time::timeout(RESOLVE_TIMEOUT, coracle_resolve::lookup(host)).await {
                Ok(Ok(found)) => *addresses = found,
                Ok(Err(_)) | Err(_) => {
                    warn_limited!(%host, "failed to resolve a server that Services must not redirect")
                }
            }
        }
    }

    fn cluster(&self) -> Cluster {
        let mut cluster = Cluster::default();
        for node in self.nodes.list() {
            let view = NodeView::of(&node);
            let addresses =
                if node.name() == self.node_name { &mut cluster.own_node } else { &mut cluster.other_nodes };
            addresses.extend(view.addresses);
            cluster.pod_networks.extend(view.pod_cidrs);
            cluster.kubelet_ports.extend(view.kubelet_port);
        }
        cluster.pod_networks = IpNet::aggregate(&cluster.pod_networks);
        for ((_, port), addresses) in &self.servers {
            cluster.servers.extend(addresses.iter().map(|address| SocketAddr::new(*address, *port)));
        }
        // The users of the namespace can label slices of their own, so only the API server's counts.
        if let Some(slice) = self.api_slices.get("default", "kubernetes") {
            for port in slice.ports.iter().flatten().filter_map(|port| u16::try_from(port.port?).ok()) {
                let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
                cluster
                    .servers
                    .extend(addresses.filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, port))));
            }
        }
        cluster
    }
}
