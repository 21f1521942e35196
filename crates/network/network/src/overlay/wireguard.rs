//! WireGuard in user space, for a `mesh` node whose kernel has none. boringtun implements the protocol.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{self, StaticSecret};
use coracle_host_net::tunnel_socket::{Receiver, Sender, Sources};
use coracle_host_net::{PublicKey, Tun, WireguardPeer, WireguardState};
use coracle_tasks::Task;
use ipnet::IpNet;
use tokio_util::task::AbortOnDropHandle;

use super::udp::{bind, destination, lookup};
use crate::Error;

const PACKET_BYTES_MAX: usize = 65_535;
/// The header and tag of a data message.
const OVERHEAD_BYTES: usize = 32;
/// The resolution of the protocol's timers, the shortest of which takes five seconds.
const TIMER_INTERVAL: Duration = Duration::from_millis(500);
/// boringtun keeps the low byte of a session's index for itself.
const PEER_INDEX_SHIFT: u32 = 8;
/// The first byte of a cookie reply, which proves nothing about who has asked for it or sent it.
const COOKIE_REPLY: u8 = 3;

/// The task that encrypts the packets of a TUN device. Its key lasts as long as the task.
pub(super) struct Device {
    peers: Arc<Mutex<Peers>>,
    task: AbortOnDropHandle<()>,
}

impl Device {
    pub(super) async fn start(name: &str, port: u16, sources: Sources) -> Result<Device, Error> {
        let socket = bind(port, sources).await?;
        let tun = Tun::open(name)?;
        let mut key = [0; 32];
        std::fs::File::open("/dev/urandom")
            .and_then(|mut random| random.read_exact(&mut key))
            .map_err(|error| Error::Overlay(format!("failed to generate a WireGuard key: {error}")))?;
        let peers = Arc::new(Mutex::new(Peers::new(key.into())));
        let shared = peers.clone();
        let task = Task::finite("WireGuard tunnel", async move {
            if let Err(error) = forward(tun, socket, &shared).await {
                tracing::warn!(%error, "the tunnel failed; opening it again");
            }
        })
        .spawn();
        Ok(Device { peers, task: AbortOnDropHandle::new(task) })
    }

    pub(super) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Gives the device exactly these peers. Those that stay keep their sessions.
    pub(super) fn set_peers(&self, desired: &BTreeMap<PublicKey, WireguardPeer>) -> WireguardState {
        locked(&self.peers).set(desired)
    }
}

fn locked(peers: &Mutex<Peers>) -> MutexGuard<'_, Peers> {
    peers.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn forward(mut tun: Tun, socket: (Sender, Receiver), peers: &Mutex<Peers>) -> io::Result<()> {
    let (mut sender, mut receiver) = socket;
    let mut timers = tokio::time::interval(TIMER_INTERVAL);
    timers.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let mut send = |datagram: &[u8], to| sender.send(datagram, to);
        tokio::select! {
            packets = tun.recv() => packets?.for_each(|packet| locked(peers).encrypt(packet, &mut send)),
            received = receiver.recv() => {
                let (datagrams, from) = received?;
                let mut emit = |output: Output<'_>| match output {
                    Output::Datagram(datagram, to) => send(datagram, to),
                    Output::Packet(packet) => tun.send(packet),
                };
                datagrams.for_each(|datagram| locked(peers).decrypt(datagram, from, &mut emit));
            }
            _ = timers.tick() => locked(peers).run_timers(&mut send),
        }
        sender.flush();
        tun.flush();
    }
}

enum Output<'a> {
    Datagram(&'a [u8], SocketAddr),
    /// A decrypted packet for the local kernel.
    Packet(&'a [u8]),
}

/// The sessions with all peers. Does no IO.
struct Peers {
    secret: StaticSecret,
    public: x25519::PublicKey,
    /// Only checks that the sender of a handshake knows `public`, which is cheaper than finding out who it is.
    handshake_filter: RateLimiter,
    indexes: BTreeMap<PublicKey, u32>,
    by_index: HashMap<u32, Peer>,
    /// Disjoint, except for probe addresses, which are the last of their networks and so are found first.
    routes: BTreeMap<IpNet, u32>,
    next_index: u32,
    buffer: Vec<u8>,
}

struct Peer {
    tunnel: Tunn,
    endpoint: SocketAddr,
    roams: bool,
    received_bytes: u64,
}

impl Peer {
    /// Records an authenticated datagram.
    fn heard(&mut self, datagram: &[u8], from: SocketAddr) {
        self.received_bytes += datagram.len() as u64;
        if self.roams {
            self.endpoint = from;
        }
    }
}

impl Peers {
    fn new(secret: StaticSecret) -> Peers {
        let public = (&secret).into();
        Peers {
            public,
            handshake_filter: RateLimiter::new(&public, u64::MAX),
            secret,
            indexes: BTreeMap::new(),
            by_index: HashMap::new(),
            routes: BTreeMap::new(),
            next_index: 0,
            buffer: vec![0; PACKET_BYTES_MAX + OVERHEAD_BYTES],
        }
    }

    fn set(&mut self, desired: &BTreeMap<PublicKey, WireguardPeer>) -> WireguardState {
        for (_, index) in self.indexes.extract_if(.., |key, _| !desired.contains_key(key)) {
            self.by_index.remove(&index);
        }
        self.routes.clear();
        let mut received_bytes = BTreeMap::new();
        for (key, WireguardPeer { endpoint, allowed, roams, keepalive_seconds }) in desired {
            let keepalive = Some(*keepalive_seconds).filter(|seconds| *seconds > 0);
            let index = self.indexes.get(key).copied().unwrap_or_else(|| self.free_index());
            self.indexes.insert(*key, index);
            let peer = self.by_index.entry(index).or_insert_with(|| Peer {
                tunnel: Tunn::new(self.secret.clone(), (*key).into(), None, keepalive, index, None),
                endpoint: *endpoint,
                roams: *roams,
                received_bytes: 0,
            });
            peer.roams = *roams;
            if !roams {
                peer.endpoint = *endpoint;
            }
            received_bytes.insert(*key, peer.received_bytes);
            self.routes.extend(allowed.iter().map(|net| (*net, index)));
        }
        WireguardState { public_key: self.public.to_bytes(), received_bytes }
    }

    fn free_index(&mut self) -> u32 {
        loop {
            self.next_index = (self.next_index + 1) & (u32::MAX >> PEER_INDEX_SHIFT);
            if !self.by_index.contains_key(&self.next_index) {
                return self.next_index;
            }
        }
    }

    fn encrypt(&mut self, packet: &[u8], send: &mut impl FnMut(&[u8], SocketAddr)) {
        let index = destination(packet)
            .filter(|_| packet.len() <= PACKET_BYTES_MAX)
            .and_then(|address| lookup(&self.routes, address));
        if let Some(peer) = index.and_then(|index| self.by_index.get_mut(index))
            && let TunnResult::WriteToNetwork(datagram) = peer.tunnel.encapsulate(packet, &mut self.buffer)
        {
            send(datagram, peer.endpoint);
        }
    }

    fn decrypt(&mut self, datagram: &[u8], from: SocketAddr, emit: &mut impl FnMut(Output<'_>)) {
        let Some(index) = self.sender(datagram) else { return };
        let Some(peer) = self.by_index.get_mut(&index) else { return };
        let (packet, source) = match peer.tunnel.decapsulate(Some(from.ip()), datagram, &mut self.buffer) {
            TunnResult::Err(error) => return tracing::trace!(?error, %from, "dropped a tunnel packet"),
            TunnResult::WriteToTunnelV4(packet, source) => (packet, source.into()),
            TunnResult::WriteToTunnelV6(packet, source) => (packet, source.into()),
            TunnResult::Done if datagram.first() == Some(&COOKIE_REPLY) => return,
            TunnResult::Done => return peer.heard(datagram, from),
            TunnResult::WriteToNetwork(reply) if reply.first() == Some(&COOKIE_REPLY) => {
                return emit(Output::Datagram(reply, from));
            }
            TunnResult::WriteToNetwork(reply) => {
                peer.heard(datagram, from);
                emit(Output::Datagram(reply, from));
                // An empty datagram asks for the packets that waited for the handshake.
                while let TunnResult::WriteToNetwork(queued) = peer.tunnel.decapsulate(None, &[], &mut self.buffer) {
                    emit(Output::Datagram(queued, peer.endpoint));
                }
                return;
            }
        };
        peer.heard(datagram, from);
        // A peer may send only from the networks that are routed to it.
        // Its header can also claim a length that cuts the header itself short.
        if lookup(&self.routes, source) == Some(&index) && destination(packet).is_some() {
            emit(Output::Packet(packet));
        }
    }

    /// The index of the peer that a datagram claims to be from.
    fn sender(&self, datagram: &[u8]) -> Option<u32> {
        let session = match self.handshake_filter.verify_packet(None, datagram, &mut []).ok()? {
            Packet::HandshakeInit(init) => {
                let key = parse_handshake_anon(&self.secret, &self.public, &init).ok()?.peer_static_public;
                return self.indexes.get(&key).copied();
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        Some(session >> PEER_INDEX_SHIFT)
    }

    fn run_timers(&mut self, send: &mut impl FnMut(&[u8], SocketAddr)) {
        for peer in self.by_index.values_mut() {
            if let TunnResult::WriteToNetwork(datagram) = peer.tunnel.update_timers(&mut self.buffer) {
                send(datagram, peer.endpoint);
            }
        }
    }
}

/// Two nodes in memory, for tests and for fuzzing.
pub mod internals {
    use super::*;

    pub(super) const ENDPOINT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 51820);

    /// Nodes 1 and 2, with the networks 10.0.N.0/24.
    pub(super) fn pair() -> [Peers; 2] {
        let mut nodes = [1, 2].map(|number| Peers::new([number; 32].into()));
        for (this, other) in [(0, 1), (1, 0)] {
            let allowed = [format!("10.0.{}.0/24", other + 1).parse().expect("a CIDR")].into();
            let key = nodes[other].public.to_bytes();
            let peer = WireguardPeer { endpoint: ENDPOINT, allowed, roams: true, keepalive_seconds: 0 };
            nodes[this].set(&[(key, peer)].into());
        }
        nodes
    }

    /// Sends a packet from the first node. Returns the packets that are delivered, and all datagrams.
    pub(super) fn exchange(nodes: &mut [Peers; 2], packet: &[u8]) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
        let mut delivered = Vec::new();
        let mut datagrams = Vec::new();
        nodes[0].encrypt(packet, &mut |datagram, _| datagrams.push((1, datagram.to_vec())));
        let mut next = 0;
        while let Some((to, datagram)) = datagrams.get(next).cloned() {
            nodes[to].decrypt(&datagram, ENDPOINT, &mut |output| match output {
                Output::Datagram(datagram, _) => datagrams.push((1 - to, datagram.to_vec())),
                Output::Packet(packet) => delivered.push(packet.to_vec()),
            });
            next += 1;
        }
        (delivered, datagrams.into_iter().map(|(_, datagram)| datagram).collect())
    }

    /// Returns the packets that a node with the peer 10.0.1.0/24 delivers if that peer's pods send `data`, and if a
    /// stranger then sends it as a datagram.
    #[must_use]
    pub fn deliveries(data: &[u8]) -> Vec<Vec<u8>> {
        let mut nodes = pair();
        let data = &data[..data.len().min(PACKET_BYTES_MAX)];
        let (mut delivered, _) = exchange(&mut nodes, data);
        nodes[1].decrypt(data, ENDPOINT, &mut |output| {
            if let Output::Packet(packet) = output {
                delivered.push(packet.to_vec());
            }
        });
        delivered
    }
}

#[cfg(test)]
mod tests {
    use super::internals::{ENDPOINT, exchange, pair};
    use super::*;

    fn packet(source_network: u8) -> Vec<u8> {
        [&[0x45, 0, 0, 26][..], &[0; 8], &[10, 0, source_network, 2], &[10, 0, 2, 2], b"secret"].concat()
    }

    #[test]
    fn delivers_encrypted_packets_only_from_the_senders_networks() {
        let mut nodes = pair();
        let (delivered, datagrams) = exchange(&mut nodes, &packet(1));
        assert_eq!(delivered, [packet(1)]);
        assert!(!datagrams.concat().windows(6).any(|bytes| bytes == b"secret"));
        assert!(exchange(&mut nodes, &packet(3)).0.is_empty());
        nodes[1].set(&BTreeMap::new());
        assert!(exchange(&mut nodes, &packet(1)).0.is_empty());
    }

    #[test]
    fn drops_replayed_truncated_and_altered_datagrams() {
        let mut nodes = pair();
        for datagram in exchange(&mut nodes, &packet(1)).1 {
            let truncated = (0..=datagram.len()).map(|length| datagram[..length].to_vec());
            let altered = (0..datagram.len()).map(|at| {
                let mut altered = datagram.clone();
                altered[at] ^= 1;
                altered
            });
            for bad in truncated.chain(altered) {
                nodes[1].decrypt(&bad, ENDPOINT, &mut |output| assert!(!matches!(output, Output::Packet(_))));
            }
        }
        assert_eq!(exchange(&mut nodes, &packet(1)).0, [packet(1)]);
    }

    #[test]
    fn a_roaming_peer_is_where_its_last_authentic_datagram_came_from() {
        let mut nodes = pair();
        let earlier = exchange(&mut nodes, &packet(1)).1;
        let [router, stranger] = [7, 8].map(|host| SocketAddr::from(([198, 51, 100, host], 40000)));
        let mut fresh = Vec::new();
        nodes[0].encrypt(&packet(1), &mut |datagram, _| fresh = datagram.to_vec());
        nodes[1].decrypt(&fresh, router, &mut |_| {});
        // So many replayed handshakes are answered with cookies.
        for replayed in earlier.iter().chain([&fresh]).cycle().take(100) {
            nodes[1].decrypt(replayed, stranger, &mut |_| {});
        }
        let key = nodes[0].public.to_bytes();
        for (roams, expected) in [(true, router), (false, ENDPOINT)] {
            let peer = WireguardPeer { endpoint: ENDPOINT, allowed: [].into(), roams, keepalive_seconds: 0 };
            nodes[1].set(&[(key, peer)].into());
            assert_eq!(nodes[1].by_index.values().map(|peer| peer.endpoint).collect::<Vec<_>>(), [expected]);
        }
    }
}
