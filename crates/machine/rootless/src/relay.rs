//! Relays TCP connections and UDP flows from a port to an address, which may be in another network namespace.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_tasks::Task;
use ipnet::IpNet;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use crate::state::NETNS;
use crate::{Forward, Protocol};

/// Of one port. Further clients wait in the listen queue.
const CONNECTIONS_MAX: usize = 4096;
const BACKLOG: i32 = 4096;
/// Of one port. A further flow replaces the oldest.
const FLOWS_MAX: usize = 512;
const DATAGRAM_BYTES_MAX: usize = 1 << 16;
const FLOW_IDLE_TIME_MAX: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many free ports of IPv4 are tried, for one that is free on `::1` too.
const PORT_CHOICES_MAX: usize = 8;
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// A network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// That of this process, which for the keeper is the host's.
    Own,
    Inside,
}

impl Side {
    /// Runs `create` there. Its socket stays in that namespace.
    fn open<T: Send>(self, create: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match self {
            Self::Own => create(),
            Self::Inside => coracle_host::netns::run_in(Path::new(NETNS), create).map_err(io::Error::other)?,
        }
    }

    fn bind_udp(self, address: SocketAddr) -> io::Result<UdpSocket> {
        let socket = self.open(|| std::net::UdpSocket::bind(address))?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket)
    }
}

/// A bound port. It stays in the network namespace in which it was created.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    /// The same port of `::1`.
    localhost: Option<Socket>,
}

#[derive(Debug)]
enum Socket {
    Tcp(std::net::TcpListener),
    Udp(std::net::UdpSocket),
}

impl Listener {
    /// Binds a port in this thread's network namespace. One that 127.0.0.1 reaches is bound on `::1` too: clients try that
    /// first for `localhost`, so another user's program there would get their traffic.
    pub fn bind(protocol: Protocol, address: SocketAddr) -> io::Result<Self> {
        let is_for_localhost = address.ip() == Ipv4Addr::LOCALHOST || address.ip() == Ipv4Addr::UNSPECIFIED;
        if !is_for_localhost {
            return Self::bind_exactly(protocol, address);
        }

        for _ in 0..if address.port() == 0 { PORT_CHOICES_MAX } else { 1 } {
            let socket = Socket::bind(protocol, address)?;
            match Socket::bind(protocol, (Ipv6Addr::LOCALHOST, socket.address()?.port()).into()) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                // The host may have no IPv6.
                localhost => return Ok(Self { socket, localhost: localhost.ok() }),
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "address already in use on ::1, which localhost also means"))
    }

    fn bind_exactly(protocol: Protocol, address: SocketAddr) -> io::Result<Self> {
        Ok(Self { socket: Socket::bind(protocol, address)?, localhost: None })
    }

    /// Returns the address, with the port that the kernel has chosen for port 0.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.socket.address()
    }
}

impl Socket {
    fn bind(protocol: Protocol, address: SocketAddr) -> io::Result<Self> {
        match protocol {
            Protocol::Tcp => {
                let listener = std::net::TcpListener::bind(address)?;
                rustix::net::listen(&listener, BACKLOG)?;
                listener.set_nonblocking(true)?;
                Ok(Self::Tcp(listener))
            }
            Protocol::Udp => {
                let socket = std::net::UdpSocket::bind(address)?;
                socket.set_nonblocking(true)?;
                Ok(Self::Udp(socket))
            }
        }
    }

    fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Udp(socket) => socket.local_addr(),
        }
    }
}

/// Where a relay leads. The server sees the relay's address, so the relay must either check its clients or name them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Where the relay connects.
    pub address: SocketAddr,
    /// The clients that are admitted. `None` admits all.
    pub source_ranges: Option<Vec<IpNet>>,
    /// If set, each TCP connection starts with this key and a header of the PROXY protocol that names the client.
    pub key: Option<[u8; 16]>,
}

impl Target {
    /// Returns a target that admits all clients and does not name them.
    #[must_use]
    pub fn open(address: SocketAddr) -> Self {
        Self { address, source_ranges: None, key: None }
    }

    /// Returns whether the source ranges admit a client.
    #[must_use]
    pub fn admits(&self, client: IpAddr) -> bool {
        self.source_ranges.as_ref().is_none_or(|ranges| ranges.iter().any(|it| it.contains(&client.to_canonical())))
    }
}

/// Relays one port. Dropping it ends that, but not its TCP connections.
#[derive(Debug)]
pub struct Relay {
    pub(crate) address: SocketAddr,
    _task: JoinSet<()>,
}

impl Relay {
    /// Relays to `target` in this process's network namespace. The port stays bound for as long as `listener` is kept.
    pub fn new(listener: &Listener, target: Target) -> io::Result<Self> {
        Self::spawn(listener, Side::Own, target)
    }

    /// Listens on the side `from`, and connects on the other.
    pub(crate) fn start(forward: Forward, from: Side) -> io::Result<Self> {
        let Forward { protocol, listen, mut target } = forward;
        let bind = if from == Side::Own { Listener::bind } else { Listener::bind_exactly };
        let listener = from.open(|| bind(protocol, listen))?;
        if target.port() == 0 {
            target.set_port(listener.address()?.port());
        }

        let to = if from == Side::Own { Side::Inside } else { Side::Own };
        Self::spawn(&listener, to, Target::open(target))
    }

    fn spawn(listener: &Listener, to: Side, target: Target) -> io::Result<Self> {
        let target = Arc::new(target);
        let mut task = JoinSet::new();
        for socket in std::iter::once(&listener.socket).chain(&listener.localhost) {
            match socket {
                Socket::Tcp(listener) => {
                    let listener = TcpListener::from_std(listener.try_clone()?)?;
                    Task::endless("TCP relay", relay_tcp(listener, to, target.clone())).spawn_in(&mut task);
                }
                Socket::Udp(socket) => {
                    let socket = Arc::new(UdpSocket::from_std(socket.try_clone()?)?);
                    Task::endless("UDP relay", relay_udp(socket, to, target.clone())).spawn_in(&mut task);
                }
            }
        }
        Ok(Self { address: listener.address()?, _task: task })
    }
}

async fn relay_tcp(listener: TcpListener, to: Side, target: Arc<Target>) {
    let seats = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(seat) = seats.clone().acquire_owned().await {
        let Ok((client, _)) = listener.accept().await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        let target = target.clone();
        Task::request("relayed connection", async move {
            let mut client = client;
            if relay_connection(&mut client, to, &target).await.is_err() {
                // Resets the connection, so that the client does not take a failure for the end of a response.
                let _ = rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO));
            }
            drop(seat);
        })
        .spawn();
    }
}

async fn relay_connection(client: &mut TcpStream, to: Side, target: &Target) -> io::Result<()> {
    let remote = client.peer_addr()?;
    if !target.admits(remote.ip()) {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    let socket = to.open(|| if target.address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() })?;
    socket.set_keepalive(true)?;
    let mut server = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(target.address)).await??;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    rustix::net::sockopt::set_socket_keepalive(&*client, true)?;
    if let Some(key) = &target.key {
        server.write_all(&[key, proxy_header(remote, client.local_addr()?).as_bytes()].concat()).await?;
    }
    tokio::io::copy_bidirectional(client, &mut server).await.map(drop)
}

/// Source: HAProxy's "The PROXY protocol, versions 1 & 2", section 2.1.
fn proxy_header(remote: SocketAddr, local: SocketAddr) -> String {
    let [source, destination] = [remote, local].map(|end| end.ip().to_canonical());
    let protocol = if source.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {protocol} {source} {destination} {} {}\r\n", remote.port(), local.port())
}

/// The datagrams of one client.
struct Flow {
    server: Arc<UdpSocket>,
    used: Arc<Notify>,
    task: tokio::task::AbortHandle,
    number: u64,
}

async fn relay_udp(socket: Arc<UdpSocket>, to: Side, target: Arc<Target>) {
    let any: IpAddr =
        if target.address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut flows = HashMap::<SocketAddr, Flow>::new();
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    for number in 0_u64.. {
        let Ok((size, client)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        while tasks.try_join_next().is_some() {
            flows.retain(|_, flow| !flow.task.is_finished());
        }
        if !flows.contains_key(&client) {
            if !target.admits(client.ip()) {
                continue;
            }
            let Ok(server) = to.bind_udp((any, 0).into()) else { continue };
            if server.connect(target.address).await.is_err() {
                continue;
            }
            if flows.len() >= FLOWS_MAX
                && let Some(oldest) = flows.values().min_by_key(|flow| flow.number)
            {
                oldest.task.abort();
            }
            let server = Arc::new(server);
            let used = Arc::new(Notify::new());
            let replies = relay_replies(server.clone(), socket.clone(), client, used.clone());
            let task = Task::request("relayed flow", replies).spawn_in(&mut tasks);
            flows.insert(client, Flow { server, used, task, number });
        }
        if let Some(flow) = flows.get(&client) {
            flow.used.notify_one();
            // A datagram may get lost.
            let _ = flow.server.send(&buffer[..size]).await;
        }
    }
}

/// Ends when the flow is idle or refused.
async fn relay_replies(server: Arc<UdpSocket>, socket: Arc<UdpSocket>, client: SocketAddr, used: Arc<Notify>) {
    let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    loop {
        buffer.clear();
        tokio::select! {
            received = server.recv_buf(&mut buffer) => {
                if received.is_err() || socket.send_to(&buffer, client).await.is_err() {
                    return;
                }
            }
            () = used.notified() => {}
            () = tokio::time::sleep(FLOW_IDLE_TIME_MAX) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn datagrams_of_other_clients_are_dropped() -> io::Result<()> {
        let server = UdpSocket::bind("127.0.0.1:0").await?;
        let listener = Listener::bind(Protocol::Udp, (Ipv4Addr::LOCALHOST, 0).into())?;
        let source_ranges = Some(vec![IpAddr::from([127, 0, 0, 3]).into()]);
        let relay = Relay::new(&listener, Target { source_ranges, ..Target::open(server.local_addr()?) })?;
        for last in [2, 3] {
            UdpSocket::bind((Ipv4Addr::new(127, 0, 0, last), 0)).await?.send_to(&[last], relay.address).await?;
        }

        let mut first = [0];
        tokio::time::timeout(CONNECT_TIMEOUT, server.recv(&mut first)).await??;
        assert_eq!(first, [3]);
        Ok(())
    }

    #[test]
    fn a_port_of_localhost_is_held_in_both_families_or_not_at_all() -> io::Result<()> {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let listener = Listener::bind(protocol, (Ipv4Addr::LOCALHOST, 0).into())?;
            let address = listener.address()?;
            Socket::bind(protocol, (Ipv6Addr::LOCALHOST, address.port()).into()).expect_err("it is held");

            let Listener { socket, localhost } = listener;
            drop(socket);
            // Without IPv6 there is no conflict.
            assert_eq!(Listener::bind(protocol, address).is_err(), localhost.is_some());
        }
        Ok(())
    }
}
