//! Queries in, responses out, by UDP and TCP.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::Question;
use crate::forward::Forwarder;
use crate::index::Index;
use crate::lookup::{Found, Zone};
use crate::message::{self, Code, Read, Request, Sections, Via};
use crate::metrics::Metrics;
use crate::places::Places;
use crate::resolv::UpstreamConfig;
use crate::{Config, Error};

/// UDP queries that may wait for an upstream server at a time; whose share is used up is told to try later.
const FORWARDED_MAX: usize = 4096;
/// TCP connections at a time; whose share is used up is hung up on.
const CONNECTIONS_MAX: usize = 1024;
/// How long a TCP connection may say nothing (RFC 7766 recommends a few seconds).
const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(10);
/// CNAMEs followed within the cluster for one question.
const ALIASES_MAX: usize = 8;
/// What a query may be at most.
const QUERY_BYTES_MAX: usize = 4096;

/// Answers queries from an index, and from upstream servers.
pub struct Server {
    zone: Zone,
    index: RwLock<Index>,
    /// The index holds what there is; before that nothing is said about the cluster.
    complete: AtomicBool,
    forwarder: Arc<Forwarder>,
    forwarded: Places,
    connections: Places,
    rotation: AtomicUsize,
    metrics: Metrics,
    stopping: CancellationToken,
    /// Forwarded UDP queries and TCP connections.
    tasks: TaskTracker,
}

/// What is to be sent, or who must be asked first.
enum Step {
    Respond(Option<Vec<u8>>),
    /// The answer of the upstream servers to this comes after these records.
    Ask(Vec<Record>, Question),
    /// The first of these names that exists is what a pod meant; its server may know the foremost.
    Search(VecDeque<Name>),
}

impl Server {
    pub fn new(config: &Config) -> Result<Arc<Server>, Error> {
        let upstream = UpstreamConfig::new(config.upstreams.clone(), config.listen.clone());
        Ok(Arc::new(Server {
            zone: Zone::new(&config.cluster_domain, config.ttl_seconds)?,
            index: RwLock::default(),
            complete: AtomicBool::new(false),
            forwarder: Arc::new(Forwarder::new(upstream)),
            forwarded: Places::new(FORWARDED_MAX),
            connections: Places::new(CONNECTIONS_MAX),
            rotation: AtomicUsize::new(0),
            metrics: Metrics::default(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Changes what there is in the cluster.
    pub fn update(&self, change: impl FnOnce(&mut Index)) {
        change(&mut self.index.write().unwrap_or_else(PoisonError::into_inner));
    }

    /// From now on, what is not in the index does not exist.
    pub fn set_complete(&self) {
        self.complete.store(true, Ordering::Release);
    }

    /// Whether the cluster's names can be answered.
    pub fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// What monitors read.
    pub fn metrics(&self) -> String {
        self.metrics.render(self.forwarder.cache_entries())
    }

    /// Ends [`Server::serve_udp`] and [`Server::serve_tcp`]. Queries that were already read are still answered.
    pub(crate) fn stop_accepting(&self) {
        self.stopping.cancel();
        self.tasks.close();
    }

    /// Waits for those queries.
    pub(crate) async fn drained(&self) {
        self.tasks.wait().await;
    }

    fn lookup(&self, request: &Request, name: &Name) -> Found {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        self.zone.lookup(&index, name, request.query.query_type)
    }

    fn step(&self, request: &Request, by: IpAddr) -> Step {
        self.metrics.asked(request.via, by, request.query.query_type);
        let name = &request.query.name;
        match self.meant(name, by) {
            Some(names) if self.is_complete() => self.search(request, names),
            _ => self.follow(request, name.clone(), Vec::new()),
        }
    }

    /// What a pod may have meant by a name that its resolver has completed.
    fn meant(&self, name: &Name, by: IpAddr) -> Option<VecDeque<Name>> {
        if !self.zone.origin().zone_of(name) {
            return None;
        }
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        index.searches.get(&by.to_canonical())?.after(name, self.zone.origin(), &self.forwarder.conf().searches)
    }

    fn search(&self, request: &Request, mut names: VecDeque<Name>) -> Step {
        while let Some(name) = names.pop_front() {
            match self.lookup(request, &name) {
                Found::NoName => {}
                Found::Elsewhere => {
                    names.push_front(name);
                    return Step::Search(names);
                }
                _ => {
                    self.metrics.searched();
                    let alias = self.zone.alias(&request.query.name, &name);
                    return self.follow(request, name, vec![alias]);
                }
            }
        }
        Step::Respond(self.negative(request, ResponseCode::NXDomain, Vec::new()))
    }

    /// `aliases` have led to `name`.
    fn follow(&self, request: &Request, mut name: Name, mut aliases: Vec<Record>) -> Step {
        let kind = request.query.query_type;
        for _ in 0..=ALIASES_MAX {
            match self.lookup(request, &name) {
                Found::Elsewhere => return Step::Ask(aliases, question(request, &name)),
                _ if !self.is_complete() => return Step::Respond(request.fail()),
                Found::Alias(record, target) => {
                    aliases.push(*record);
                    if kind == RecordType::CNAME {
                        return Step::Respond(self.respond(request, aliases, Vec::new()));
                    }
                    name = target;
                }
                Found::NoName => return Step::Respond(self.negative(request, ResponseCode::NXDomain, aliases)),
                Found::Records { answers, .. } if answers.is_empty() => {
                    return Step::Respond(self.negative(request, ResponseCode::NoError, aliases));
                }
                Found::Records { mut answers, additionals } => {
                    self.rotate(&mut answers);
                    aliases.extend(answers);
                    return Step::Respond(self.respond(request, aliases, additionals));
                }
            }
        }
        Step::Respond(request.fail())
    }

    /// Clients take the first address: each is first in its turn.
    fn rotate(&self, answers: &mut [Record]) {
        if answers.len() > 1 {
            let turn = self.rotation.fetch_add(1, Ordering::Relaxed);
            answers.rotate_left(turn % answers.len());
        }
    }

    fn respond(&self, request: &Request, answers: Vec<Record>, additionals: Vec<Record>) -> Option<Vec<u8>> {
        request.respond(Sections { authoritative: true, answers, additionals, ..Sections::default() })
    }

    fn negative(&self, request: &Request, code: ResponseCode, aliases: Vec<Record>) -> Option<Vec<u8>> {
        request.respond(Sections {
            code: Code(code),
            authoritative: true,
            answers: aliases,
            authorities: vec![self.zone.soa()],
            additionals: Vec::new(),
        })
    }

    /// The response, or whom it has to wait for.
    fn at_once(&self, request: &Request, step: Step) -> ControlFlow<Vec<u8>, Step> {
        match step {
            Step::Respond(response) => ControlFlow::Break(response.unwrap_or_default()),
            Step::Ask(aliases, question) => match self.forwarder.cached(&question) {
                Some(sections) => {
                    self.metrics.cache(true);
                    ControlFlow::Break(request.respond(after_aliases(aliases, sections)).unwrap_or_default())
                }
                None => ControlFlow::Continue(Step::Ask(aliases, question)),
            },
            Step::Search(names) => {
                let known = names.front().and_then(|name| {
                    let sections = self.forwarder.cached(&question(request, name))?;
                    self.found(request, name, sections, names.len() == 1)
                });
                known.map_or(ControlFlow::Continue(Step::Search(names)), ControlFlow::Break)
            }
        }
    }

    /// Asks the upstream servers as long as it takes.
    async fn finish(&self, request: &Request, mut step: Step) -> Option<Vec<u8>> {
        loop {
            let mut names = match step {
                Step::Respond(response) => return response,
                Step::Ask(aliases, question) => {
                    self.metrics.cache(false);
                    return match self.forwarder.resolve(question).await {
                        Some(sections) => request.respond(after_aliases(aliases, sections)),
                        None => request.fail(),
                    };
                }
                Step::Search(names) => names,
            };
            let name = names.pop_front()?;
            // Without an answer the pod's resolver goes on by itself.
            let Some(sections) = self.forwarder.resolve(question(request, &name)).await else {
                return self.negative(request, ResponseCode::NXDomain, Vec::new());
            };
            if let Some(response) = self.found(request, &name, sections, names.is_empty()) {
                return Some(response);
            }
            step = self.search(request, names);
        }
    }

    /// The response, if a name that a pod may have meant exists. Resolvers go on where it has no record, up to the last.
    fn found(&self, request: &Request, name: &Name, sections: Sections, last: bool) -> Option<Vec<u8>> {
        if sections.code.0 != ResponseCode::NoError || (sections.answers.is_empty() && !last) {
            return None;
        }
        self.metrics.searched();
        request.respond(after_aliases(vec![self.zone.alias(&request.query.name, name)], sections))
    }

    /// Answers on a UDP socket until it is dropped.
    pub async fn serve_udp(self: Arc<Self>, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut buffer = [0; QUERY_BYTES_MAX];
        while let Some(received) = self.stopping.run_until_cancelled(socket.recv_from(&mut buffer)).await {
            let (size, peer) = match received {
                Ok(received) => received,
                // An ICMP error to an earlier answer; nothing is wrong with the socket.
                Err(_) => continue,
            };
            let Some(bytes) = buffer.get(..size) else { continue };
            self.handle_datagram(&socket, bytes, peer).await;
        }
    }

    async fn handle_datagram(self: &Arc<Self>, socket: &Arc<UdpSocket>, bytes: &[u8], peer: SocketAddr) {
        let began = Instant::now();
        let request = match message::read(bytes, Via::Udp) {
            Read::Request(request) => request,
            Read::Refuse(response) => return send(socket, &response, peer).await,
            Read::Ignore => return,
        };
        let step = match self.at_once(&request, self.step(&request, peer.ip())) {
            ControlFlow::Continue(step) => step,
            ControlFlow::Break(response) => {
                self.metrics.answered(&response, began);
                return send(socket, &response, peer).await;
            }
        };
        let Some(place) = self.forwarded.take(peer.ip()) else {
            return send(socket, &request.fail().unwrap_or_default(), peer).await;
        };
        let (server, socket) = (self.clone(), socket.clone());
        self.tasks.spawn(async move {
            let response = server.finish(&request, step).await.unwrap_or_default();
            server.metrics.answered(&response, began);
            send(&socket, &response, peer).await;
            drop(place);
        });
    }

    /// Answers on connections of a TCP listener until it is dropped.
    pub async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        while let Some(accepted) = self.stopping.run_until_cancelled(listener.accept()).await {
            let Ok((stream, peer)) = accepted else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            let Some(place) = self.connections.take(peer.ip()) else { continue };
            let server = self.clone();
            self.tasks.spawn(async move {
                // A client that goes away is no error of ours.
                let _ = server.serve_connection(stream, peer.ip()).await;
                drop(place);
            });
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, by: IpAddr) -> std::io::Result<()> {
        loop {
            let Ok(bytes) = tokio::time::timeout(CONNECTION_IDLE_MAX, read_frame(&mut stream)).await else {
                return Ok(());
            };
            let bytes = bytes?;
            let began = Instant::now();
            let response = match message::read(&bytes, Via::Tcp) {
                Read::Request(request) => self.finish(&request, self.step(&request, by)).await,
                Read::Refuse(response) => Some(response),
                Read::Ignore => None,
            };
            let Some(response) = response else { return Ok(()) };
            self.metrics.answered(&response, began);
            let length = u16::try_from(response.len()).map_err(std::io::Error::other)?;
            let mut frame = length.to_be_bytes().to_vec();
            frame.extend(response);
            tokio::time::timeout(CONNECTION_IDLE_MAX, stream.write_all(&frame)).await??;
            // A server that is stopping closes connections between queries; clients reconnect to its successor.
            let mut next = [0];
            tokio::select! {
                biased;
                ready = tokio::time::timeout(CONNECTION_IDLE_MAX, stream.peek(&mut next)) => ready??,
                () = self.stopping.cancelled() => return Ok(()),
            };
        }
    }
}

async fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(std::io::Error::other("the query is too long"));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn send(socket: &UdpSocket, response: &[u8], peer: SocketAddr) {
    if !response.is_empty() {
        // Whoever does not get it asks again.
        let _ = socket.send_to(response, peer).await;
    }
}

fn question(request: &Request, name: &Name) -> Question {
    Question {
        name: name.to_lowercase(),
        kind: request.query.query_type,
        dnssec_ok: request.dnssec_ok(),
        checking_disabled: request.message.metadata.checking_disabled,
    }
}

fn after_aliases(mut aliases: Vec<Record>, mut sections: Sections) -> Sections {
    if !aliases.is_empty() {
        aliases.append(&mut sections.answers);
        sections.answers = aliases;
    }
    sections
}
