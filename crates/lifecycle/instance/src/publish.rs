//! `--publish`: ports of the host that lead to one cluster, and to no other.
//!
//! All clusters of a host share its network namespace, so a port of the node is not one cluster's. The process of `up`
//! holds each published port, and relays it to an address in the cluster's own networks: a cluster IP, a pod, or the
//! bridge, on which the Ingress proxy then listens.
//!
//! The relay hides its clients. So it checks the source ranges of a LoadBalancer itself, and names each client to the proxy.

mod mapping;
pub mod shared_host;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Pod, Service};
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_http_proxy::PublishedListener;
use coracle_rootless::{Listener, Protocol, Relay, Target};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::mapping::{Mapping, complete};
use self::target::View;

/// The first of the proxy's ports on the bridge. The kernel's ephemeral ports end below it.
const PROXY_PORTS_START: u16 = 61000;
/// The least time between two passes, each of which reads all Services.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Nothing can listen on port 0, so the relay resets its clients.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// What the components know of the published ports.
#[derive(Debug, Clone, Default)]
pub struct Published {
    mappings: Vec<Mapping>,
    /// See [`PublishedListener::key`].
    key: [u8; 16],
    /// The ports for which the Ingress proxy has routes.
    pub ingress_ports: watch::Sender<BTreeSet<u16>>,
}

/// The published ports, bound on the host.
#[derive(Debug)]
pub struct Sockets {
    listeners: Vec<Listener>,
    published: Published,
}

impl Published {
    /// Returns the mappings, each with the port that was bound.
    #[must_use]
    pub fn mappings(&self) -> &[Mapping] {
        &self.mappings
    }

    /// Returns the ports of the cluster that the user has published.
    #[must_use]
    pub fn private_ports(&self) -> Vec<(Protocol, u16)> {
        self.mappings.iter().filter(|it| it.is_private).map(|it| (it.protocol, it.port)).collect()
    }

    /// Returns the mappings of the ports 80 and 443, of which there are both or neither.
    #[must_use]
    pub fn web(&self) -> Option<[Mapping; 2]> {
        Some([self.find(Protocol::Tcp, 80)?, self.find(Protocol::Tcp, 443)?])
    }

    /// Returns the first mapping of a port of the cluster.
    pub(crate) fn find(&self, protocol: Protocol, port: u16) -> Option<Mapping> {
        self.mappings.iter().copied().find(|it| it.protocol == protocol && it.port == port)
    }

    /// Returns where the Ingress proxy listens for each TCP port, should it get routes for that.
    #[must_use]
    pub fn proxy_listeners(&self, bridge: IpAddr) -> BTreeMap<u16, PublishedListener> {
        let ports: BTreeSet<u16> = self.mappings.iter().map(|it| it.port).collect();
        let listener = |(mapping, own_port): (Mapping, u16)| {
            let Mapping { host, port, is_private, .. } = mapping;
            let address = SocketAddr::new(bridge, own_port);
            (port, PublishedListener { address, host_port: host.port(), is_private, key: self.key })
        };
        let mappings = ports.into_iter().filter_map(|port| self.find(Protocol::Tcp, port));
        mappings.zip(PROXY_PORTS_START..).map(listener).collect()
    }
}

impl Sockets {
    /// Binds the ports in this thread's network namespace, so an ordinary user must call it before entering another.
    pub fn bind(mut mappings: Vec<Mapping>) -> Result<Self> {
        let mut listeners = Vec::new();
        for mapping in &mut mappings {
            let Mapping { protocol, host, .. } = *mapping;
            let listener = Listener::bind(protocol, host).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => anyhow!(
                    "only root may bind this port: choose a higher one, or run \
                     `sudo sysctl net.ipv4.ip_unprivileged_port_start={}`",
                    host.port()
                ),
                _ => error.into(),
            });
            let listener = listener.with_context(|| format!("--publish: listen on {host}"))?;
            mapping.host = listener.address()?;
            listeners.push(listener);
        }

        let key = uuid::Uuid::new_v4().into_bytes();
        Ok(Self { listeners, published: Published { mappings, key, ..Published::default() } })
    }

    /// Returns what the cluster is to be started with.
    #[must_use]
    pub fn published(&self) -> &Published {
        &self.published
    }

    /// Keeps each port relayed to what serves it. Returns only if a relay cannot be started. `name` is that of
    /// this machine's Node, and `bridge` is the address of its bridge.
    #[coracle_tasks::boxed(?Send)]
    pub async fn serve(&self, client: &Client, name: &str, bridge: IpAddr) -> Result<Infallible> {
        if self.listeners.is_empty() {
            return std::future::pending().await;
        }

        let stop = CancellationToken::new();
        let _stop_informers = stop.clone().drop_guard();
        let own_node = ListParams::default().fields(&format!("metadata.name={name}"));
        let services = Informer::<Service>::start(Api::all(client), ListParams::default(), stop.clone());
        let own_pods = ListParams::default().fields(&format!("spec.nodeName={name}"));
        let pods = Informer::<Pod>::start(Api::all(client), own_pods, stop.clone());
        let nodes = Informer::<Node>::start(Api::all(client), own_node, stop);
        let mut changes = (services.subscribe(), pods.subscribe(), nodes.subscribe());
        let mut ingress_ports = self.published.ingress_ports.subscribe();
        tokio::join!(services.wait_synced(), pods.wait_synced(), nodes.wait_synced());

        let mut relays: Vec<Option<(Target, Relay)>> = self.listeners.iter().map(|_| None).collect();
        loop {
            let mut proxy = self.published.proxy_listeners(bridge);
            let routed = ingress_ports.borrow_and_update().clone();
            proxy.retain(|port, _| routed.contains(port));
            let node_ips = nodes.get("", name).map(|node| coracle_rootless::internal_ips(&node)).unwrap_or_default();
            let view = View { proxy, services: services.list(), pods: pods.list(), node_ips };

            for ((mapping, listener), relay) in self.published.mappings.iter().zip(&self.listeners).zip(&mut relays) {
                let target = view.target(mapping).unwrap_or(Target::open(NOWHERE));
                if relay.as_ref().is_none_or(|(current, _)| *current != target) {
                    let started =
                        Relay::new(listener, target.clone()).with_context(|| format!("relay {}", mapping.host))?;
                    *relay = Some((target, started));
                }
            }

            tokio::select! {
                _ = changes.0.next() => {}
                _ = changes.1.next() => {}
                _ = changes.2.next() => {}
                _ = ingress_ports.changed() => {}
            }
            tokio::time::sleep(PASS_INTERVAL_MIN).await;
        }
    }
}
