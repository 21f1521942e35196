//! Serves queries over UDP and TCP.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use coracle_tasks::Task;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::batch::{self, Batch};
use crate::cache::Question;
use crate::forward::Forwarder;
use crate::index::Index;
use crate::lookup::{Lookup, Zone};
use crate::message::{self, Code, Parsed, Request, Sections, Transport};
use crate::metrics::Metrics;
use crate::overrides::{Entries, Overrides};
use crate::resolv::UpstreamConfig;
use crate::searches::is_extended_cluster_name;
use crate::semaphore::FairSemaphore;
use crate::{Config, Error};

/// UDP queries that may wait for an upstream server at a time. A client over its share gets SERVFAIL.
const FORWARDED_MAX: usize = 4096;
/// Concurrent TCP connections. A client over its share is disconnected.
const CONNECTIONS_MAX: usize = 1024;
/// Idle timeout of a TCP connection (RFC 7766 recommends a few seconds).
const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(10);
/// CNAMEs followed within the cluster for one query.
const CNAMES_MAX: usize = 8;
/// Maximum size of a query.
const QUERY_BYTES_MAX: usize = 4096;

/// Answers queries from an index, and from upstream servers.
pub struct Server {
    zone: Zone,
    index: RwLock<Index>,
    /// Whether the initial state is loaded. Until then, cluster names get SERVFAIL.
    complete: AtomicBool,
    forwarder: Arc<Forwarder>,
    forwarded: FairSemaphore,
    connections: FairSemaphore,
    rotation: AtomicUsize,
    metrics: Metrics,
    stopping: CancellationToken,
    /// Forwarded UDP queries and TCP connections.
    tasks: TaskTracker,
}

/// The next step in answering a query.
enum Step {
    Respond(Option<Vec<u8>>),
    /// Forward the question, and append the upstream response to these CNAME records.
    Forward(Vec<Record>, Question),
    /// Answer with the first of these names that exists. The first one must be forwarded.
    Search(VecDeque<Name>),
}

impl Server {
    /// Creates a server without cluster records. It binds no socket, and fails if the cluster domain is invalid.
    pub fn new(config: &Config) -> Result<Arc<Server>, Error> {
        let upstream = UpstreamConfig::new(config.upstreams.clone(), config.listen.clone());
        Ok(Arc::new(Server {
            zone: Zone::new(&config.cluster_domain, config.ttl_seconds, config.host.clone())?,
            index: RwLock::default(),
            complete: AtomicBool::new(false),
            forwarder: Arc::new(Forwarder::new(upstream)),
            forwarded: FairSemaphore::new(FORWARDED_MAX),
            connections: FairSemaphore::new(CONNECTIONS_MAX),
            rotation: AtomicUsize::new(0),
            metrics: Metrics::default(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Modifies the index.
    pub fn update(&self, change: impl FnOnce(&mut Index)) {
        change(&mut self.index.write().unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn set_overrides(&self, entries: Entries) {
        self.forwarder.set_overrides(Overrides::new(entries));
    }

    /// Marks the index as complete: names that are not in it get NXDOMAIN.
    pub fn set_complete(&self) {
        self.complete.store(true, Ordering::Release);
    }

    /// Whether the cluster's names can be answered.
    pub fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// Returns the addresses of the upstream servers that have stopped responding.
    pub fn failing_upstreams(&self) -> Vec<String> {
        self.forwarder.failures.servers(Instant::now())
    }

    /// Waits until no upstream server has responded to a query.
    pub async fn next_upstream_failure(&self) {
        self.forwarder.failures.next().await;
    }

    /// Renders the metrics in Prometheus text format.
    pub fn metrics(&self) -> String {
        self.metrics.render(self.forwarder.cache_entries())
    }

    /// Returns the response to a UDP query, unless it gets none or needs an upstream server. For fuzzing.
    #[doc(hidden)]
    pub fn answer_locally(&self, query: &[u8], client: IpAddr) -> Option<Vec<u8>> {
        match message::parse(query, Transport::Udp) {
            Parsed::Request(request) => {
                let response = self.try_without_upstream(&request, self.step(&request, client)).break_value();
                response.filter(|response| !response.is_empty())
            }
            Parsed::Reject(response) => Some(response),
            Parsed::Ignore => None,
        }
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

    fn lookup(&self, request: &Request, name: &Name) -> Lookup {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        let is_extended = || is_extended_cluster_name(name, self.zone.origin(), &self.forwarder.conf().searches);
        match self.zone.lookup(&index, name, request.query.query_type) {
            Lookup::External if is_extended() => Lookup::NxDomain,
            lookup => lookup,
        }
    }

    fn step(&self, request: &Request, client: IpAddr) -> Step {
        self.metrics.record_request(request.transport, client, request.query.query_type);
        let name = &request.query.name;
        match self.search_candidates(name, client) {
            Some(names) if self.is_complete() => self.search(request, names),
            _ => self.follow(request, name.clone(), Vec::new()),
        }
    }

    /// Returns the remaining candidates, if the client is a pod and the name ends in its first search domain.
    fn search_candidates(&self, name: &Name, client: IpAddr) -> Option<VecDeque<Name>> {
        if !self.zone.origin().zone_of(name) {
            return None;
        }
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        index.searches.get(&client.to_canonical())?.remaining_candidates(
            name,
            self.zone.origin(),
            &self.forwarder.conf().searches,
        )
    }

    fn search(&self, request: &Request, mut names: VecDeque<Name>) -> Step {
        while let Some(name) = names.pop_front() {
            match self.lookup(request, &name) {
                Lookup::NxDomain => {}
                Lookup::External => {
                    names.push_front(name);
                    return Step::Search(names);
                }
                _ => {
                    self.metrics.record_autopath();
                    let alias = self.zone.alias(&request.query.name, &name);
                    return self.follow(request, name, vec![alias]);
                }
            }
        }
        Step::Respond(self.negative(request, ResponseCode::NXDomain, Vec::new()))
    }

    /// Resolves `name`, following CNAMEs. `aliases` are the CNAME records that led to it.
    fn follow(&self, request: &Request, mut name: Name, mut aliases: Vec<Record>) -> Step {
        let kind = request.query.query_type;
        for _ in 0..=CNAMES_MAX {
            match self.lookup(request, &name) {
                Lookup::External => return Step::Forward(aliases, question(request, &name)),
                _ if !self.is_complete() => return Step::Respond(request.fail()),
                Lookup::Alias(record, target) => {
                    aliases.push(*record);
                    if kind == RecordType::CNAME {
                        return Step::Respond(self.respond(request, aliases, Vec::new()));
                    }
                    name = target;
                }
                Lookup::NxDomain => return Step::Respond(self.negative(request, ResponseCode::NXDomain, aliases)),
                Lookup::Records { answers, .. } if answers.is_empty() => {
                    return Step::Respond(self.negative(request, ResponseCode::NoError, aliases));
                }
                Lookup::Records { mut answers, additionals } => {
                    self.rotate(&mut answers);
                    aliases.extend(answers);
                    return Step::Respond(self.respond(request, aliases, additionals));
                }
            }
        }
        Step::Respond(request.fail())
    }

    /// Round robin, because clients use the first address.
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

    /// Returns the response if no upstream query is needed, otherwise the pending step.
    fn try_without_upstream(&self, request: &Request, step: Step) -> ControlFlow<Vec<u8>, Step> {
        match step {
            Step::Respond(response) => ControlFlow::Break(response.unwrap_or_default()),
            Step::Forward(aliases, question) => match self.forwarder.cached(&question) {
                Some(sections) => {
                    self.metrics.cache(true);
                    ControlFlow::Break(request.respond(prepend_aliases(aliases, sections)).unwrap_or_default())
                }
                None => ControlFlow::Continue(Step::Forward(aliases, question)),
            },
            Step::Search(names) => {
                let cached = names.front().and_then(|name| {
                    let sections = self.forwarder.cached(&question(request, name))?;
                    self.candidate_response(request, name, sections, names.len() == 1)
                });
                cached.map_or(ControlFlow::Continue(Step::Search(names)), ControlFlow::Break)
            }
        }
    }

    /// Completes the response, with as many upstream queries as it takes.
    async fn finish(&self, request: &Request, mut step: Step) -> Option<Vec<u8>> {
        loop {
            let mut names = match step {
                Step::Respond(response) => return response,
                Step::Forward(aliases, question) => {
                    self.metrics.cache(false);
                    return match self.forwarder.resolve(question).await {
                        Some(sections) => request.respond(prepend_aliases(aliases, sections)),
                        None => request.fail(),
                    };
                }
                Step::Search(names) => names,
            };
            let name = names.pop_front()?;
            // After NXDOMAIN the pod's resolver walks the rest of the search path itself.
            let Some(sections) = self.forwarder.resolve(question(request, &name)).await else {
                return self.negative(request, ResponseCode::NXDomain, Vec::new());
            };
            if let Some(response) = self.candidate_response(request, &name, sections, names.is_empty()) {
                return Some(response);
            }
            step = self.search(request, names);
        }
    }

    /// Returns the response if the candidate exists. Like a resolver, skips a candidate without records unless it is
    /// the last.
    fn candidate_response(&self, request: &Request, name: &Name, sections: Sections, last: bool) -> Option<Vec<u8>> {
        if sections.code.0 != ResponseCode::NoError || (sections.answers.is_empty() && !last) {
            return None;
        }
        self.metrics.record_autopath();
        request.respond(prepend_aliases(vec![self.zone.alias(&request.query.name, name)], sections))
    }

    /// Serves a UDP socket until the server stops.
    pub async fn serve_udp(self: Arc<Self>, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut buffer = [0; QUERY_BYTES_MAX];
        let mut batch = Batch::default();
        while let Some(Ok(())) = self.stopping.run_until_cancelled(socket.readable()).await {
            for _ in 0..batch::QUERIES_MAX {
                match socket.try_recv_from(&mut buffer) {
                    Ok((size, peer)) => {
                        batch.push(self.handle_datagram(&socket, &buffer[..size], peer).unwrap_or_default(), peer)
                    }
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                    // An ICMP error for an earlier response; the socket is fine.
                    Err(_) => {}
                }
            }
            batch.send(&socket).await;
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns the response, unless there is none or a task will send it.
    fn handle_datagram(self: &Arc<Self>, socket: &Arc<UdpSocket>, bytes: &[u8], peer: SocketAddr) -> Option<Vec<u8>> {
        let start = Instant::now();
        let request = match message::parse(bytes, Transport::Udp) {
            Parsed::Request(request) => request,
            Parsed::Reject(response) => return Some(response),
            Parsed::Ignore => return None,
        };
        let step = match self.try_without_upstream(&request, self.step(&request, peer.ip())) {
            ControlFlow::Continue(step) => step,
            ControlFlow::Break(response) => {
                self.metrics.record_response(&response, start);
                return Some(response);
            }
        };
        let Some(permit) = self.forwarded.take(peer.ip()) else { return request.fail() };
        let server = self.clone();
        let socket = socket.clone();
        Task::request("DNS query", async move {
            let response = server.finish(&request, step).await.unwrap_or_default();
            server.metrics.record_response(&response, start);
            send(&socket, &response, peer).await;
            drop(permit);
        })
        .spawn_tracked(&self.tasks);
        None
    }

    /// Serves the connections of a TCP listener until the server stops.
    pub async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        while let Some(accepted) = self.stopping.run_until_cancelled(listener.accept()).await {
            let Ok((stream, peer)) = accepted else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            let Some(permit) = self.connections.take(peer.ip()) else { continue };
            let server = self.clone();
            Task::request("DNS connection", async move {
                // A client may disconnect at any time.
                let _ = server.serve_connection(stream, peer.ip()).await;
                drop(permit);
            })
            .spawn_tracked(&self.tasks);
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, client: IpAddr) -> std::io::Result<()> {
        loop {
            let Ok(bytes) = tokio::time::timeout(CONNECTION_IDLE_MAX, read_frame(&mut stream)).await else {
                return Ok(());
            };
            let bytes = bytes?;
            let start = Instant::now();
            let response = match message::parse(&bytes, Transport::Tcp) {
                Parsed::Request(request) => self.finish(&request, self.step(&request, client)).await,
                Parsed::Reject(response) => Some(response),
                Parsed::Ignore => None,
            };
            let Some(response) = response else { return Ok(()) };
            self.metrics.record_response(&response, start);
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
        // The client retries if the response is lost.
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

fn prepend_aliases(mut aliases: Vec<Record>, mut sections: Sections) -> Sections {
    if !aliases.is_empty() {
        aliases.append(&mut sections.answers);
        sections.answers = aliases;
    }
    sections
}
