//! The speaker: all peers, the best routes, and its own graceful restart.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::Config;
use crate::message::{GracefulRestart, Notification, Open};
use crate::peer::{Context, Peer};
use crate::rib::{self, Route};
use crate::session::{End, HOLD_SECONDS};
use crate::update::Afi;

/// How long peers keep our routes while we are down. The kernel goes on forwarding, so longer is better.
const RESTART_SECONDS: u16 = 3600;
/// How long a restarted speaker waits for peers that do not come back.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a TCP connection. IDs are not reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId {
    pub(crate) peer: IpAddr,
    pub(crate) serial: u64,
}

/// What the caller must do, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Connect, then call [`Speaker::connected`], or [`Speaker::lost`] after a failure or a timeout.
    Connect(ConnectionId, SocketAddr),
    /// Write these bytes to the connection.
    Send(ConnectionId, Vec<u8>),
    /// Close the connection once its bytes are sent.
    Close(ConnectionId),
}

/// The state of the session with one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// Whether the session is up, so that routes are exchanged.
    pub established: bool,
    /// When the session last came up or went down.
    pub since: Instant,
    /// Why the session is down.
    pub last_error: Option<String>,
    /// The last route that was treated as withdrawn, and why, until the peer corrects it or the session ends.
    pub malformed: Option<(IpNet, String)>,
}

/// Dropping a speaker and its connections is a graceful restart: its peers keep its routes.
pub struct Speaker {
    config: Config,
    context: Context,
    peers: BTreeMap<IpAddr, Peer>,
    best: BTreeMap<IpNet, Route>,
    /// Set while the routes of an earlier run are being learned again.
    restarting_until: Option<Instant>,
}

impl Speaker {
    /// `restarted` tells that the routes of an earlier run are still in use.
    #[must_use]
    pub fn new(config: Config, restarted: bool, now: Instant) -> Speaker {
        let open = open_message(&config, restarted);
        Speaker {
            context: Context { open, actions: Vec::new(), routes_changed: false, connections_made: 0 },
            peers: config.peers.iter().map(|(address, peer)| (*address, Peer::new(*address, *peer, now))).collect(),
            config,
            best: BTreeMap::new(),
            restarting_until: restarted.then(|| now + CONVERGENCE_TIMEOUT),
        }
    }

    /// Applies a new configuration. Only the sessions whose parameters change are reset.
    pub fn configure(&mut self, config: Config, now: Instant) {
        let same_identity = (config.as_number, config.router_id) == (self.config.as_number, self.config.router_id);
        self.peers.retain(|address, peer| {
            let notification = match config.peers.get(address) {
                Some(new) if same_identity && new.as_number == peer.config.as_number => {
                    peer.config = *new;
                    return true;
                }
                Some(_) => Notification::CONFIGURATION_CHANGE,
                None => Notification::PEER_DECONFIGURED,
            };
            peer.end_all(notification, &mut self.context, now);
            false
        });
        for (address, peer) in &config.peers {
            self.peers.entry(*address).or_insert_with(|| Peer::new(*address, *peer, now));
        }
        self.context.open = open_message(&config, !self.is_converged());
        self.context.routes_changed = true;
        self.config = config;
    }

    /// Registers an incoming connection. `None` if the address is no peer; the caller then closes it.
    pub fn accepted(&mut self, from: IpAddr, now: Instant) -> Option<ConnectionId> {
        let id = self.peers.get_mut(&from)?.add_connection(false, &mut self.context, now);
        self.connected(id, now);
        Some(id)
    }

    /// Reports that an [`Action::Connect`] succeeded.
    pub fn connected(&mut self, id: ConnectionId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id.peer) {
            peer.connected(id, &self.context, now);
        }
    }

    /// Processes bytes from a connection, which may end within a message. Those of an unknown peer are ignored.
    pub fn received(&mut self, id: ConnectionId, bytes: &[u8], now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id.peer) {
            peer.received(id, bytes, &mut self.context, now);
        }
    }

    /// Reports that a connection failed or was closed by the peer.
    pub fn lost(&mut self, id: ConnectionId, reason: String, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id.peer) {
            peer.end(id, End::Lost(reason), &mut self.context, now);
        }
    }

    /// Runs the timers, chooses the best routes and announces the changes.
    pub fn poll(&mut self, now: Instant) -> Vec<Action> {
        self.peers.values_mut().for_each(|peer| peer.tick(&mut self.context, now));
        let peers = &self.peers;
        let is_over = |until: &mut Instant| now >= *until || peers.values().all(|peer| peer.is_synchronized(now));
        if self.restarting_until.take_if(is_over).is_some() {
            self.context.open = open_message(&self.config, false);
            self.context.routes_changed = true;
        }
        if std::mem::take(&mut self.context.routes_changed) {
            self.best = rib::select(&self.config, self.peers.values().flat_map(|peer| &peer.routes));
            // On End-of-RIB, clients drop the routes that a reflector has not learned again yet.
            let complete = !self.config.reflector || self.is_converged();
            for (address, peer) in &mut self.peers {
                let internal = peer.config.as_number == self.config.as_number;
                peer.announce(rib::export(&self.config, &self.best, *address, internal), complete);
            }
        }
        self.peers.values_mut().for_each(|peer| peer.flush(&mut self.context));
        std::mem::take(&mut self.context.actions)
    }

    /// The next hop of each learned prefix, as of the last poll.
    #[must_use]
    pub fn routes(&self) -> BTreeMap<IpNet, IpAddr> {
        self.best.iter().map(|(prefix, route)| (*prefix, route.path.next_hop)).collect()
    }

    /// Whether [`Speaker::routes`] is complete. Until then, the routes of the earlier run must be kept.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        self.restarting_until.is_none()
    }

    /// Reports every configured peer, in the order of their addresses.
    pub fn peers(&self) -> impl Iterator<Item = (IpAddr, PeerStatus)> {
        self.peers.iter().map(|(address, peer)| (*address, peer.status()))
    }
}

fn open_message(config: &Config, restarting: bool) -> Open {
    let families = Afi::ALL.map(|afi| (afi, true)).into();
    Open {
        as_number: config.as_number,
        hold_seconds: HOLD_SECONDS,
        router_id: config.router_id,
        families: Afi::ALL.into(),
        restart: Some(GracefulRestart { seconds: RESTART_SECONDS, restarting, families }),
    }
}
