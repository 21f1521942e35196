//! The DNS server of a container on a user-defined network, which its monitor runs.
//!
//! It listens in the container's network namespace, so no other container can ask it, and it needs no port of the host. It answers
//! the names on the container's networks from their leases, and forwards all other queries from that namespace.

mod answer;
mod upstream;

use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_host::{Context as _, netns};
use coracle_nft::{ChainHook, Expr, Family, Hook, Parts, Proto, Rule};
use coracle_tasks::{locked, spawn_request_thread};
use coracle_well_known::ports;
use rustix::event::{PollFd, PollFlags, poll};

use self::answer::{Directory, Outcome};
pub(crate) use self::upstream::SYSTEMD_RESOLV_CONF;
use self::upstream::Side;
use super::bridge::{replace_table, with_kernel};
use super::lease::Pool;
use crate::Result;

/// Docker's, which the configurations of many images name.
pub(crate) const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const TABLE: &str = "coracle-dns";
const PRIORITY_DESTINATION_NAT: i32 = -100;
/// Forwarded queries and TCP connections, each of which takes a thread.
const WORKERS_MAX: usize = 64;
/// For one upstream server. A client waits five seconds, so it gets the answer of the second one too.
const UPSTREAM_WAIT: Duration = Duration::from_secs(2);
const IDLE_WAIT: Duration = Duration::from_secs(10);
const UDP_BYTES_MAX: usize = 4096;

/// What a container may resolve.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub zones: Vec<Zone>,
    /// Its addresses on the networks that are not internal.
    pub open_addresses: Vec<IpAddr>,
}

/// One network of a container.
#[derive(Debug)]
pub(super) struct Zone {
    pub network: String,
    pub pool: Pool,
    /// Other containers, and this one's aliases for them.
    pub links: Vec<(String, String)>,
}

/// Serves until it is dropped.
pub(super) struct Server {
    shared: Arc<Shared>,
    _stop: PipeWriter,
}

struct Shared {
    scope: Mutex<Arc<Scope>>,
    udp: UdpSocket,
    netns: OwnedFd,
    host_netns: OwnedFd,
    /// Those of `--dns`.
    servers: Vec<IpAddr>,
    /// Each worker holds a clone.
    workers: Arc<()>,
}

impl Server {
    pub fn start(netns: &Path, servers: &[IpAddr]) -> Result<Self> {
        let (udp, tcp) = netns::run_in(netns, listen)??;
        let servers = servers.iter().copied().filter(|server| *server != ADDRESS).collect();
        let scope = Mutex::default();
        let workers = Arc::default();
        let host_netns = netns::open(Path::new("/proc/thread-self/ns/net"))?;
        let shared = Arc::new(Shared { scope, udp, netns: netns::open(netns)?, host_netns, servers, workers });
        let (stopped, stop) = io::pipe().context(|| "create a pipe".to_owned())?;
        let own = shared.clone();
        spawn_request_thread("dns", move || own.serve(&tcp, &stopped)).context(|| "start a thread".to_owned())?;
        Ok(Self { shared, _stop: stop })
    }

    pub fn set_scope(&self, scope: Scope) {
        *locked(&self.shared.scope) = Arc::new(scope);
    }
}

/// Listens on free ports and redirects port 53 to them, so that the container can run a DNS server of its own.
fn listen() -> Result<(UdpSocket, TcpListener)> {
    let bind = || {
        let udp = UdpSocket::bind((ADDRESS, 0))?;
        let tcp = TcpListener::bind((ADDRESS, 0))?;
        udp.set_nonblocking(true).and_then(|()| tcp.set_nonblocking(true))?;
        let ports = [(Proto::Udp, udp.local_addr()?.port()), (Proto::Tcp, tcp.local_addr()?.port())];
        io::Result::Ok((udp, tcp, ports))
    };
    let (udp, tcp, ports) = bind().context(|| format!("listen for DNS queries on {ADDRESS}"))?;
    let rules = ports.map(|(protocol, port)| {
        let address = IpAddr::V4(ADDRESS);
        let destination = Expr::Destination { net: address.into(), not: false };
        Rule::new(vec![
            Expr::L4Proto(protocol),
            Expr::DestinationPort(ports::DNS),
            destination,
            Expr::Dnat { address, port },
        ])
    });
    let mut parts = Parts::default();
    parts.base_chain("output", ChainHook::nat(Hook::Output, PRIORITY_DESTINATION_NAT), rules.into());
    with_kernel(async |host| replace_table(&host, Family::Ip, TABLE, &parts).await)?;
    Ok((udp, tcp))
}

impl Shared {
    fn serve(self: Arc<Self>, tcp: &TcpListener, stopped: &PipeReader) {
        let mut buffer = vec![0; UDP_BYTES_MAX];
        loop {
            let sources = [stopped.as_fd(), self.udp.as_fd(), tcp.as_fd()];
            let mut polled = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
            if rustix::io::retry_on_intr(|| poll(&mut polled, None)).is_err() || !polled[0].revents().is_empty() {
                return;
            }
            if let Ok((length, client)) = self.udp.recv_from(&mut buffer) {
                self.handle_datagram(&buffer[..length], client);
            }
            if let Ok((stream, _)) = tcp.accept() {
                self.spawn(move |shared| drop(shared.serve_connection(&stream)));
            }
        }
    }

    /// Drops the work if there is too much of it. The client then asks again.
    fn spawn(self: &Arc<Self>, work: impl FnOnce(&Self) + Send + 'static) {
        if Arc::strong_count(&self.workers) <= WORKERS_MAX {
            let shared = self.clone();
            let permit = self.workers.clone();
            let run = move || {
                work(&shared);
                drop(permit);
            };
            spawn_request_thread("dns query", run).ok();
        }
    }

    fn decide(&self, query: &[u8], is_tcp: bool) -> Outcome {
        let scope = locked(&self.scope).clone();
        answer::decide(query, is_tcp, &*scope)
    }

    fn handle_datagram(self: &Arc<Self>, query: &[u8], client: SocketAddr) {
        match self.decide(query, false) {
            Outcome::Ignore => {}
            Outcome::Respond(response) => drop(self.udp.send_to(&response, client)),
            Outcome::Forward { failure } => {
                let query = query.to_vec();
                self.spawn(move |it| {
                    drop(it.udp.send_to(&it.forward(&query, ask_over_udp).unwrap_or(failure), client))
                });
            }
        }
    }

    fn serve_connection(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(IDLE_WAIT)).and_then(|()| stream.set_write_timeout(Some(IDLE_WAIT)))?;
        loop {
            let query = read_message(stream)?;
            let response = match self.decide(&query, true) {
                Outcome::Ignore => return Ok(()),
                Outcome::Respond(response) => response,
                Outcome::Forward { failure } => self.forward(&query, ask_over_tcp).unwrap_or(failure),
            };
            write_message(stream, &response)?;
        }
    }

    /// Asks the upstream servers in turn. It may leave this thread in the container's network namespace.
    fn forward(&self, query: &[u8], ask: fn(SocketAddr, &[u8]) -> io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let scope = locked(&self.scope).clone();
        netns::enter(&self.netns).ok()?;
        let servers = upstream::find(&self.servers, &scope.open_addresses);

        let mut responses = servers.into_iter().filter_map(|(server, side)| {
            netns::enter(if side == Side::Host { &self.host_netns } else { &self.netns }).ok()?;
            ask(server, query).ok()
        });
        responses.find(|response| answer::is_final(query, response))
    }
}

impl Directory for Scope {
    fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let in_zone = |zone: &Zone| {
            let bare = name.strip_suffix(&format!(".{}", zone.network.to_ascii_lowercase())).unwrap_or(name);
            let link = zone.links.iter().find(|(_, alias)| alias.eq_ignore_ascii_case(name));
            let wanted = link.map_or([name, bare], |(container, _)| [container.as_str(); 2]);
            let is_wanted = |own: &String| wanted.iter().any(|name| own.eq_ignore_ascii_case(name));
            let holders = zone.pool.holders(|_, holder| holder.names.iter().any(is_wanted));
            holders.into_iter().map(|(address, _)| address).collect::<Vec<_>>()
        };
        self.zones.iter().map(in_zone).find(|addresses| !addresses.is_empty()).unwrap_or_default()
    }

    fn name(&self, address: IpAddr) -> Option<String> {
        self.zones.iter().find_map(|zone| {
            let (_, holder) = zone.pool.holders(|other, _| other == address).pop()?;
            Some(format!("{}.{}", holder.names.first()?, zone.network))
        })
    }
}

fn ask_over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    let mut response = vec![0; UDP_BYTES_MAX];
    socket.set_read_timeout(Some(UPSTREAM_WAIT))?;
    socket.connect(server)?;
    socket.send(query)?;
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

fn ask_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let stream = TcpStream::connect_timeout(&server, UPSTREAM_WAIT)?;
    stream.set_read_timeout(Some(UPSTREAM_WAIT)).and_then(|()| stream.set_write_timeout(Some(UPSTREAM_WAIT)))?;
    write_message(&stream, query)?;
    read_message(&stream)
}

fn read_message(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).map(|()| message)
}

fn write_message(mut stream: &TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat())
}
