//! One peer: its connections, collisions between them, its routes and graceful restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use coracle_backoff::Backoff;
use ipnet::IpNet;

use crate::PeerConfig;
use crate::message::{Message, Notification, Open};
use crate::rib::Route;
use crate::session::{End, Event, Session, State};
use crate::speaker::{Action, ConnectionId, PeerStatus};
use crate::update::{Afi, Defect, Path, Update};

/// Routes of one peer, accepted or not.
const PREFIXES_MAX: usize = 100_000;
/// An established connection, an outgoing attempt and a new incoming one.
const CONNECTIONS_MAX: usize = 3;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// How long stale routes wait for the End-of-RIB marker of a new session.
const STALE_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a peer's initial routes may take if its End-of-RIB marker cannot be awaited.
const INITIAL_ROUTES_TIMEOUT: Duration = Duration::from_secs(5);

/// What the peers of a speaker share.
pub(crate) struct Context {
    /// The OPEN message of new connections.
    pub(crate) open: Open,
    pub(crate) actions: Vec<Action>,
    /// Whether the best routes must be chosen again.
    pub(crate) routes_changed: bool,
    pub(crate) connections_made: u64,
}

pub(crate) struct Peer {
    address: IpAddr,
    pub(crate) config: PeerConfig,
    connections: BTreeMap<ConnectionId, Connection>,
    established: Option<Established>,
    pub(crate) routes: BTreeMap<IpNet, Route>,
    stale_until: Option<Instant>,
    next_attempt: Instant,
    retry_delay: Duration,
    /// When the session last came up or went down.
    since: Instant,
    last_error: Option<String>,
}

struct Connection {
    outgoing: bool,
    /// Absent until TCP is connected.
    session: Option<Session>,
}

struct Established {
    id: ConnectionId,
    remote: Open,
    /// The families whose End-of-RIB marker has not arrived.
    incomplete: BTreeSet<Afi>,
    announced: BTreeMap<IpNet, Path>,
    end_of_rib_sent: bool,
    malformed: Option<(IpNet, Defect)>,
}

impl Peer {
    pub(crate) fn new(address: IpAddr, config: PeerConfig, now: Instant) -> Peer {
        Peer {
            address,
            config,
            connections: BTreeMap::new(),
            established: None,
            routes: BTreeMap::new(),
            stale_until: None,
            next_attempt: now,
            retry_delay: RETRY.first,
            since: now,
            last_error: None,
        }
    }

    pub(crate) fn status(&self) -> PeerStatus {
        let malformed = self.established.as_ref().and_then(|established| established.malformed);
        PeerStatus {
            established: self.established.is_some(),
            since: self.since,
            last_error: self.last_error.clone(),
            malformed: malformed.map(|(prefix, defect)| (prefix, defect.to_string())),
        }
    }

    /// Whether the peer has sent its initial routes. One that restarts as well may be waiting for ours.
    pub(crate) fn is_synchronized(&self, now: Instant) -> bool {
        self.established.as_ref().is_some_and(|established| {
            let sends_marker = established.remote.restart.as_ref().is_some_and(|restart| !restart.restarting);
            established.incomplete.is_empty() || (!sends_marker && now >= self.since + INITIAL_ROUTES_TIMEOUT)
        })
    }

    pub(crate) fn add_connection(&mut self, outgoing: bool, context: &mut Context, now: Instant) -> ConnectionId {
        let established = self.established.as_ref().map(|established| established.id);
        if self.connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = self.connections.keys().copied().find(|id| Some(*id) != established)
        {
            self.end(oldest, End::Sent(Notification::COLLISION), context, now);
        }
        context.connections_made += 1;
        let id = ConnectionId { peer: self.address, serial: context.connections_made };
        self.connections.insert(id, Connection { outgoing, session: None });
        id
    }

    pub(crate) fn connected(&mut self, id: ConnectionId, context: &Context, now: Instant) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.session = Some(Session::new(context.open.clone(), self.config.as_number, now));
        }
    }

    pub(crate) fn received(&mut self, id: ConnectionId, bytes: &[u8], context: &mut Context, now: Instant) {
        let Some(session) = self.session(id) else { return };
        session.receive(bytes);
        while let Some(session) = self.session(id) {
            match session.next_event(now) {
                Ok(None) => return,
                Ok(Some(Event::Opened)) => self.resolve_collision(id, context, now),
                Ok(Some(Event::Established)) => self.establish(id, context, now),
                Ok(Some(Event::Update(update))) => {
                    self.apply(update, context);
                    if self.routes.len() > PREFIXES_MAX {
                        self.end(id, End::Sent(Notification::TOO_MANY_PREFIXES), context, now);
                    }
                }
                Err(end) => self.end(id, end, context, now),
            }
        }
    }

    /// Runs the timers.
    pub(crate) fn tick(&mut self, context: &mut Context, now: Instant) {
        for id in self.connection_ids() {
            if let Some(Err(end)) = self.session(id).map(|session| session.tick(now)) {
                self.end(id, end, context, now);
            }
        }
        if self.stale_until.take_if(|until| now >= *until).is_some() {
            self.remove_stale(|_| true, context);
        }
        if self.connections.is_empty() && now >= self.next_attempt {
            let id = self.add_connection(true, context, now);
            context.actions.push(Action::Connect(id, SocketAddr::new(self.address, self.config.port)));
        }
    }

    /// Sends the difference to what was announced before. `complete` allows the End-of-RIB markers.
    pub(crate) fn announce(&mut self, mut paths: BTreeMap<IpNet, Path>, complete: bool) {
        let Some(established) = &mut self.established else { return };
        let connection = self.connections.get_mut(&established.id);
        let Some(session) = connection.and_then(|connection| connection.session.as_mut()) else { return };
        let mut send = |update| session.send(&Message::Update(update));
        paths.retain(|prefix, path| {
            established.remote.families.contains(&Afi::of_net(prefix))
                && (established.announced.get(prefix) == Some(path) || send(Update::announce(*prefix, path.clone())))
        });
        for prefix in established.announced.keys().filter(|prefix| !paths.contains_key(prefix)) {
            send(Update::withdraw(*prefix));
        }
        established.announced = paths;
        if complete && !std::mem::replace(&mut established.end_of_rib_sent, true) {
            for afi in &established.remote.families {
                send(Update::end_of_rib(*afi));
            }
        }
    }

    pub(crate) fn flush(&mut self, context: &mut Context) {
        for (id, connection) in &mut self.connections {
            if let Some(session) = connection.session.as_mut().filter(|session| !session.output.is_empty()) {
                context.actions.push(Action::Send(*id, std::mem::take(&mut session.output)));
            }
        }
    }

    pub(crate) fn end_all(&mut self, notification: Notification, context: &mut Context, now: Instant) {
        for id in self.connection_ids() {
            self.end(id, End::Sent(notification), context, now);
        }
    }

    pub(crate) fn end(&mut self, id: ConnectionId, end: End, context: &mut Context, now: Instant) {
        let Some(connection) = self.connections.remove(&id) else { return };
        if let (Some(mut session), End::Sent(notification)) = (connection.session, &end) {
            session.send(&Message::Notification(*notification));
            context.actions.push(Action::Send(id, session.output));
        }
        context.actions.push(Action::Close(id));
        let is_collision = matches!(end, End::Sent(Notification::COLLISION) | End::Received(Notification::COLLISION));
        if let Some(established) = self.established.take_if(|established| established.id == id) {
            // A session that lasted was no failure of the attempt.
            if now >= self.since + RETRY.max {
                self.retry_delay = RETRY.first;
            }
            self.since = now;
            let restart = established.remote.restart.filter(|_| is_collision || matches!(end, End::Lost(_)));
            let (seconds, families) = restart.map(|restart| (restart.seconds, restart.families)).unwrap_or_default();
            self.routes.values_mut().for_each(|route| route.stale = true);
            self.remove_stale(|afi| families.iter().all(|(kept, _)| *kept != afi), context);
            self.stale_until = Some(now + Duration::from_secs(seconds.into()));
        }
        if self.established.is_none() && !is_collision {
            self.last_error = Some(end.to_string());
        }
        if self.connections.is_empty() {
            self.next_attempt = now + self.retry_delay;
            self.retry_delay = RETRY.after(self.retry_delay);
        }
    }

    fn connection_ids(&self) -> Vec<ConnectionId> {
        self.connections.keys().copied().collect()
    }

    fn session(&mut self, id: ConnectionId) -> Option<&mut Session> {
        self.connections.get_mut(&id)?.session.as_mut()
    }

    /// Of two connections, the one that the higher router ID opened stays (RFC 4271, section 6.8). A new connection
    /// replaces an established one if the peer may have restarted (RFC 4724, section 4.2).
    fn resolve_collision(&mut self, id: ConnectionId, context: &mut Context, now: Instant) {
        let Some(remote) = self.session(id).and_then(|session| session.remote.clone()) else { return };
        let outgoing_wins = (context.open.router_id, context.open.as_number) > (remote.router_id, remote.as_number);
        for other in self.connection_ids().into_iter().filter(|other| *other != id) {
            let state = self.session(other).map(|session| session.state);
            let is_outgoing = |id| self.connections.get(&id).map(|connection| connection.outgoing);
            let new_wins = match state {
                None | Some(State::OpenSent) => continue,
                Some(State::Established) => remote.restart.is_some(),
                Some(State::OpenConfirm) => {
                    is_outgoing(id) == is_outgoing(other) || is_outgoing(id) == Some(outgoing_wins)
                }
            };
            if !new_wins {
                return self.end(id, End::Sent(Notification::COLLISION), context, now);
            }
            match state {
                // Without a NOTIFICATION, which would make the peer drop our routes.
                Some(State::Established) => self.end(other, End::Lost("the peer reconnected".to_owned()), context, now),
                _ => self.end(other, End::Sent(Notification::COLLISION), context, now),
            }
        }
    }

    fn establish(&mut self, id: ConnectionId, context: &mut Context, now: Instant) {
        let Some(remote) = self.session(id).and_then(|session| session.remote.clone()) else { return };
        let preserved = remote.restart.as_ref().map_or(&[][..], |restart| &restart.families);
        self.remove_stale(|afi| !preserved.contains(&(afi, true)), context);
        self.stale_until = Some(now + STALE_TIMEOUT);
        let incomplete = remote.families.clone();
        self.established = Some(Established {
            id,
            remote,
            incomplete,
            announced: BTreeMap::new(),
            end_of_rib_sent: false,
            malformed: None,
        });
        (self.since, self.last_error) = (now, None);
        // An attempt that has sent no OPEN cannot be the connection that the peer keeps.
        for other in self.connection_ids() {
            if self.session(other).is_none() {
                self.end(other, End::Sent(Notification::COLLISION), context, now);
            }
        }
    }

    fn apply(&mut self, update: Update, context: &mut Context) {
        let Some(established) = &mut self.established else { return };
        let peer_id = established.remote.router_id;
        let internal = self.config.as_number == context.open.as_number;
        established.malformed.take_if(|(bad, _)| {
            update.withdrawn.contains(bad) || update.announced.iter().any(|(prefix, _)| *prefix == *bad)
        });
        established.malformed = update.withdrawn.last().copied().zip(update.defect).or(established.malformed);
        for prefix in update.withdrawn {
            self.routes.remove(&prefix);
        }
        for (prefix, path) in update.announced {
            self.routes.insert(prefix, Route { path, peer: self.address, peer_id, internal, stale: false });
        }
        context.routes_changed = true;
        if let Some(finished) = update.end_of_rib {
            established.incomplete.remove(&finished);
            self.remove_stale(|afi| afi == finished, context);
        }
    }

    fn remove_stale(&mut self, of_family: impl Fn(Afi) -> bool, context: &mut Context) {
        self.routes.retain(|prefix, route| !(route.stale && of_family(Afi::of_net(prefix))));
        context.routes_changed = true;
    }
}
