//! The state of the network between nodes, for `coracle net status`.
//!
//! The agent keeps a record of its peers and problems on the host, so the command needs no credentials and works
//! without the API server. Routes and reachability are looked up when it runs.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_files::{Durability, Replace};
use coracle_host_net::{EchoSocket, HostNet as _, Kernel, RouteEntry};
use coracle_nft::Family;
use futures::StreamExt as _;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::Backend;
use super::names::Names;
use crate::pool::Pool;
use crate::{Error, state_dir};

/// The traceroute port, on which nothing listens. The "port unreachable" reply proves that a datagram arrived.
const PROBE_PORT: u16 = 33434;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_ATTEMPTS_MAX: usize = 3;
const PING_POLL_INTERVAL: Duration = Duration::from_millis(5);
const CONCURRENT_PROBES_MAX: usize = 64;

/// What the agent last knew.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) node: String,
    pub(super) backend: Backend,
    pub(super) mtu: u32,
    /// The name, address and pod CIDR of each other node, once per address family.
    pub(super) peers: Vec<(String, IpAddr, String)>,
    #[serde(default)]
    pub(super) links: Links,
    pub(super) problems: Vec<String>,
}

/// What the routes do not show.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Links {
    /// The address of each BGP peer, and whether its session is established.
    pub(super) bgp_sessions: Vec<(IpAddr, bool)>,
    /// The relay of each node that `mesh` cannot reach directly.
    pub(super) relays: BTreeMap<String, String>,
}

impl fmt::Display for Links {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self != Self::default() {
            writeln!(formatter)?;
        }
        for (address, is_established) in &self.bgp_sessions {
            writeln!(
                formatter,
                "BGP session with {address}: {}",
                if *is_established { "established" } else { "down" }
            )?;
        }
        self.relays
            .iter()
            .try_for_each(|(node, relay)| writeln!(formatter, "Node {node} is reached through node {relay}"))
    }
}

/// A snapshot of a node's connections to the other nodes. `Display` prints it for people.
pub struct Status {
    record: Record,
    peers: Vec<PeerStatus>,
}

struct PeerStatus {
    route: Option<RouteEntry>,
    /// The round-trip time, or why the node's pods are not reachable.
    reachable: Result<Duration, String>,
}

/// Probes the pod gateway of every other node. `None` if the node has no peers.
pub async fn status(config: &crate::Config) -> Result<Option<Status>, Error> {
    let Some(path) = record_path(&Names::of(config)) else { return Ok(None) };
    let unreadable = |reason: &dyn fmt::Display| Error::Overlay(format!("failed to read {}: {reason}", path.display()));
    let record: Record = match std::fs::read(&path) {
        Ok(bytes) => coracle_json::from_slice(&bytes).map_err(|error| unreadable(&error))?,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(&error)),
    };
    let routes = Kernel::new()?.route_table(&config.bridge).await?.peers;
    let backend = record.backend;
    let mtu = record.mtu;
    let check = |cidr: Option<IpNet>| {
        let route = routes.iter().find(|route| Some(route.net) == cidr).cloned();
        // With BGP, a router on the default route may know the way.
        let gateway = cidr.and_then(Pool::new).filter(|_| route.is_some() || backend.uses_bgp());
        async move {
            let reachable = match gateway {
                Some(pool) => reach(pool.gateway(), mtu).await,
                None => Err("no route".to_owned()),
            };
            PeerStatus { route, reachable }
        }
    };
    let checks: Vec<_> = record.peers.iter().map(|(_, _, cidr)| check(cidr.parse().ok())).collect();
    let peers = futures::stream::iter(checks).buffered(CONCURRENT_PROBES_MAX).collect().await;
    Ok(Some(Status { record, peers }))
}

impl Status {
    /// Whether every node is reachable and the agent reports no problem.
    pub fn is_healthy(&self) -> bool {
        self.record.problems.is_empty() && self.peers.iter().all(|peer| peer.reachable.is_ok())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { node, backend, mtu, peers, links, problems } = &self.record;
        writeln!(formatter, "Node:     {node}\nBackend:  {backend}\nPod MTU:  {mtu}\n")?;
        let mut rows = vec![["NODE", "ADDRESS", "ROUTE", "REACHABLE"].map(str::to_owned)];
        for ((name, address, cidr), peer) in peers.iter().zip(&self.peers) {
            let route = peer.route.as_ref().map_or_else(|| format!("{cidr} (none)"), RouteEntry::to_string);
            let reachable = match &peer.reachable {
                Ok(round_trip) => format!("yes, {:.1} ms", round_trip.as_secs_f64() * 1000.0),
                Err(reason) => format!("no: {reason}"),
            };
            rows.push([name.clone(), address.to_string(), route, reachable]);
        }
        let [a, b, c] = [0, 1, 2].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
        for [name, address, route, reachable] in &rows {
            writeln!(formatter, "{name:a$}   {address:b$}   {route:c$}   {reachable}")?;
        }
        write!(formatter, "{links}")?;
        problems.iter().try_for_each(|problem| writeln!(formatter, "\n{problem}"))
    }
}

/// Sends a small packet, then one as large as the MTU.
pub(super) async fn reach(gateway: IpAddr, mtu: u32) -> Result<Duration, String> {
    let headers = if gateway.is_ipv4() { 28 } else { 48 };
    let round_trip = match probe(gateway, 1).await {
        Ok(round_trip) => round_trip,
        // The node's firewall may refuse the datagram although it passes the traffic of pods. Coracle makes it accept ICMP.
        Err(error) => {
            return ping(gateway).await.ok_or_else(|| match error.kind() {
                ErrorKind::TimedOut => "no reply".to_owned(),
                _ => error.to_string(),
            });
        }
    };
    let large = probe(gateway, (mtu as usize).saturating_sub(headers)).await;
    large.map_err(|_| {
        format!("packets of {mtu} bytes are lost; set the MTU of the nodes' interfaces to that of the path")
    })?;
    Ok(round_trip)
}

async fn ping(address: IpAddr) -> Option<Duration> {
    let socket = EchoSocket::open(Family::of(address)).ok()?;
    let start = Instant::now();
    socket.send(address);

    while !socket.take_replies().contains(&address) {
        if start.elapsed() >= PROBE_TIMEOUT {
            return None;
        }
        tokio::time::sleep(PING_POLL_INTERVAL).await;
    }
    Some(start.elapsed())
}

async fn probe(address: IpAddr, payload_bytes: usize) -> io::Result<Duration> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    for _ in 0..PROBE_ATTEMPTS_MAX {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect((address, PROBE_PORT)).await?;
        let start = Instant::now();
        socket.send(&vec![0; payload_bytes]).await?;
        if tokio::time::timeout(PROBE_TIMEOUT, socket.ready(Interest::ERROR)).await.is_ok() {
            match socket.take_error()? {
                Some(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(start.elapsed()),
                Some(error) if payload_bytes == 1 => return Err(error),
                // The path reported a lower MTU, which the next attempt respects.
                _ => {}
            }
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Replaces or removes the record.
pub(super) fn write_record(names: &Names, record: Option<&Record>) -> Result<(), Error> {
    let Some(path) = record_path(names) else { return Ok(()) };
    let write = |record| -> io::Result<()> {
        let bytes = coracle_json::to_vec(record).map_err(io::Error::other)?;
        state_dir::create_file(&path, || Replace::new(&path, Durability::Cached).write(&bytes))
    };
    match record.map_or_else(|| std::fs::remove_file(&path), write) {
        Err(cause) if cause.kind() != ErrorKind::NotFound => Err(Error::Journal { path, cause }),
        _ => Ok(()),
    }
}

fn record_path(names: &Names) -> Option<PathBuf> {
    Some(names.state_dir.as_ref()?.join(format!("{}.status", names.bridge)))
}
