//! The life of a proxy: it starts, takes changes of its model, and drains.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_plan_routes::{Change, Model, Range};
use coracle_tasks::{Task, locked};
use serde::{Deserialize, Serialize};
use tokio_util::task::TaskTracker;

use crate::ports::Ports;
use crate::server::Server;
use crate::state::Shared;
use crate::worker::Worker;

/// What a proxy must know about its node and its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Config {
    /// The address on which ports are bound.
    pub listen: IpAddr,
    /// The ports of the cluster's components. No listener gets one, and no `ExternalName` leads to one.
    pub cluster_ports: BTreeSet<u16>,
    /// The addresses of the API server's Service. No `ExternalName` leads to one.
    pub cluster_addresses: Vec<IpAddr>,
    /// The networks of pods and Services. An `ExternalName` leads there only as the name of a Service that it may use.
    pub cluster_networks: Vec<Range>,
    /// Whether a firewall guards the host. No `ExternalName` then leads to the node, except to the proxy's own ports.
    pub is_host_guarded: bool,
    /// The servers of cluster DNS.
    pub name_servers: Vec<SocketAddr>,
    /// The DNS domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// The marks of packets to backends, by which NetworkPolicies know them. They need `CAP_NET_ADMIN`.
    pub marks: Option<Marks>,
    /// The file descriptors that connections may take, which bounds their number.
    pub open_files_max: u64,
    /// Time for the TLS handshake and the head of the first request.
    pub head_timeout: Duration,
    /// Where large request bodies are buffered, in files without a name.
    pub buffer_directory: PathBuf,
    /// The size of all those files together.
    pub buffer_bytes_max: u64,
    /// The ports that a relay has in place of 80 and 443. Its clients are redirected to these.
    #[serde(default)]
    pub relayed_ports: Option<[u16; 2]>,
    /// The listeners that have an address of their own, by their port.
    #[serde(default)]
    pub published: BTreeMap<u16, PublishedListener>,
}

/// A listener that a relay reaches at an address which no other cluster of the host uses.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PublishedListener {
    /// Where the relay connects.
    pub address: SocketAddr,
    /// The port that the relay's clients use.
    pub host_port: u16,
    /// Whether the listener leaves its usual port of the host to others.
    pub is_private: bool,
    /// The relay starts each connection with this secret, and then names its client with the PROXY protocol. Pods and
    /// other users of the host reach the address too, and must not name a client.
    pub key: [u8; 16],
}

impl Config {
    /// Returns the addresses at which the listener of a port is bound.
    pub fn addresses_of(&self, port: u16) -> impl Iterator<Item = SocketAddr> {
        let published = self.published.get(&port);
        let usual = published.is_none_or(|it| !it.is_private).then_some(SocketAddr::new(self.listen, port));
        published.map(|it| it.address).into_iter().chain(usual)
    }

    /// Returns the port of the listener that is published at an address.
    pub(crate) fn published_at(&self, address: SocketAddr) -> Option<u16> {
        self.published.iter().find(|(_, it)| it.address == address).map(|(port, _)| *port)
    }

    /// Returns each pair of ports that clients use in place of 80 and 443.
    pub(crate) fn web_ports(&self) -> impl Iterator<Item = [u16; 2]> {
        let published = self.published.get(&80).zip(self.published.get(&443));
        published.map(|(http, https)| [http.host_port, https.host_port]).into_iter().chain(self.relayed_ports)
    }
}

/// The packet marks of connections to backends.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Marks {
    /// For the Services that a route may use: the proxy's identity.
    pub service: u32,
    /// For addresses that a route's author chose. The kernel may translate those to a pod of any namespace.
    pub external: u32,
}

/// A running proxy. Dropping it closes its ports.
pub struct Proxy {
    server: Server,
    /// Without certificates and endpoints, which only the state has.
    model: Mutex<Model>,
    ports: Mutex<Ports>,
}

impl Proxy {
    /// Starts the threads. The first change takes those of the `inherited` listeners that it needs, and closes the others.
    pub fn new(config: Config, inherited: Vec<TcpListener>) -> io::Result<Proxy> {
        let workers = Worker::start_all()?.into();
        let server = Server { shared: Arc::new(Shared::new(config)), workers, connections: TaskTracker::new() };
        Ok(Proxy { server, model: Mutex::default(), ports: Mutex::new(Ports::new(inherited)) })
    }

    /// Changes the model. Requests in flight are not affected.
    pub fn apply(&self, change: Change) {
        let shared = &self.server.shared;
        shared.set_state(shared.state().changed(&mut locked(&self.model), change));
        self.bind();
    }

    /// Returns the ports of the model that have no listener, each with the reason.
    pub fn unbound(&self) -> BTreeMap<u16, String> {
        locked(&self.ports).unbound.clone()
    }

    /// Returns duplicates of the listeners, for a successor.
    pub fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        locked(&self.ports).sockets()
    }

    /// Returns the metrics in Prometheus' text format.
    pub fn metrics(&self) -> String {
        self.server.shared.metrics.encode()
    }

    /// Completes once every thread that serves connections has run a task.
    pub async fn probe(&self) {
        for worker in self.server.workers.iter() {
            let _ = Task::request("Ingress probe", async {}).spawn_on(&worker.runtime).await;
        }
    }

    /// Closes the ports at once. The future waits until every connection has ended. HTTP connections end after their next
    /// response, or when they have been idle for a few seconds.
    pub fn drain(&self) -> impl Future<Output = ()> {
        *locked(&self.ports) = Ports::new(Vec::new());
        self.server.connections.close();
        self.server.connections.wait()
    }

    pub(crate) fn bound(&self) -> BTreeSet<u16> {
        locked(&self.server.shared.bound).clone()
    }

    /// Tries the unbound ports again, and frees what has expired.
    pub(crate) fn maintain(&self) {
        if !self.unbound().is_empty() {
            self.bind();
        }
        self.server.shared.limits.sweep(Instant::now());
    }

    fn bind(&self) {
        let mut ports = locked(&self.ports);
        ports.update(&self.server, Instant::now());
        *locked(&self.server.shared.bound) = ports.bound();
    }
}
