//! Serves queries over UDP and TCP.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use coracle_tasks::Task;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::batch::{self, Batch};
use crate::cache::{Answer, Question};
use crate::forward::Forwarder;
use crate::index::Index;
use crate::lookup::{Lookup, Zone};
use crate::message::{self, Parsed, Request, Transport};
use crate::metrics::Metrics;
use crate::overrides::{Entries, Overrides};
use crate::resolv::UpstreamConfig;
use crate::semaphore::FairSemaphore;
use crate::{Config, Error};

/// UDP queries that may wait for an upstream server at a time. A client over its share gets SERVFAIL.
const FORWARDED_MAX: usize = 4096;
/// Concurrent TCP connections. A client over its share is disconnected.
const CONNECTIONS_MAX: usize = 1024;
/// Idle timeout of a TCP connection (RFC 7766 recommends a few seconds).
const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(10);
/// CNAMEs followed within the cluster for one query. Source: `maxCnameChainLength` of CoreDNS.
const CNAMES_MAX: usize = 11;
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
    Respond(Vec<u8>),
    /// Forward the question, and append the upstream response to these CNAME records.
    Forward(Vec<Record>, Question),
}

impl Server {
    /// Creates a server without cluster records. It binds no socket, and fails if the cluster domain is invalid.
    pub fn new(config: &Config) -> Result<Arc<Server>, Error> {
        Ok(Arc::new(Server {
            zone: Zone::new(&config.cluster_domain, config.ttl_seconds, config.host.clone())?,
            index: RwLock::default(),
            complete: AtomicBool::new(false),
            forwarder: Arc::new(Forwarder::new(UpstreamConfig::new(config))),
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
        let mut index = self.index.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut index);
        self.forwarder.config.set_cluster_ips(index.dns_addresses());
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

    /// Returns why forwarded queries keep failing, for each list of upstream servers.
    pub fn upstream_failures(&self) -> Vec<String> {
        let lists = self.forwarder.failures.lasting(Instant::now());
        lists.iter().filter_map(|servers| self.forwarder.config.explain_failure(servers)).collect()
    }

    /// Waits until a forwarded query has failed.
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
            Parsed::Request(request) => match self.step(&request, client) {
                Step::Respond(response) => Some(response),
                Step::Forward(..) => None,
            },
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
        let is_extended = || self.zone.is_extended_name(name, &self.forwarder.conf().searches);
        match self.zone.lookup(&index, name, request.query.query_type) {
            Lookup::External if is_extended() => Lookup::NxDomain,
            lookup => lookup,
        }
    }

    /// Resolves a query as far as memory allows, following CNAMEs.
    fn step(&self, request: &Request, client: IpAddr) -> Step {
        self.metrics.record_request(request.transport, client, request.query.query_type);
        let negative = |code| Step::Respond(request.respond(code, [&[], &[self.zone.soa()], &[]]));
        let mut name = request.query.name.clone();
        let mut aliases = Vec::new();
        for _ in 0..=CNAMES_MAX {
            match self.lookup(request, &name) {
                Lookup::External => return self.external(request, aliases, question(request, &name)),
                _ if !self.is_complete() => return Step::Respond(request.fail()),
                Lookup::Alias(record, target) => {
                    aliases.push(*record);
                    name = target;
                }
                Lookup::NxDomain if aliases.is_empty() => return negative(ResponseCode::NXDomain),
                Lookup::Records { mut answers, additionals } if !answers.is_empty() => {
                    self.rotate(&mut answers);
                    aliases.extend(answers);
                    return Step::Respond(request.respond(ResponseCode::NoError, [&aliases, &[], &additionals]));
                }
                Lookup::NxDomain | Lookup::Records { .. } => break,
            }
        }
        negative(ResponseCode::NoError)
    }

    /// Round robin, because clients use the first address.
    fn rotate(&self, answers: &mut [Record]) {
        if answers.len() > 1 && answers[0].record_type().is_ip_addr() {
            let turn = self.rotation.fetch_add(1, Ordering::Relaxed);
            answers.rotate_left(turn % answers.len());
        }
    }

    /// Answers for a name outside the cluster from the hosts entries or the cache, if they have it.
    fn external(&self, request: &Request, mut aliases: Vec<Record>, question: Question) -> Step {
        if let Some(answers) = self.forwarder.hosts(&question) {
            aliases.extend(answers);
            return Step::Respond(request.respond(ResponseCode::NoError, [&aliases, &[], &[]]));
        }

        let cached = self.forwarder.cached(&question);
        self.metrics.cache(cached.is_some());
        if cached.is_some() { Step::Respond(relay(request, aliases, cached)) } else { Step::Forward(aliases, question) }
    }

    /// Completes the response, with an upstream query if it needs one.
    async fn finish(&self, request: &Request, step: Step) -> Vec<u8> {
        match step {
            Step::Respond(response) => response,
            Step::Forward(aliases, question) => relay(request, aliases, self.forwarder.resolve(question).await),
        }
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
        let step = self.step(&request, peer.ip());
        if let Step::Respond(response) = step {
            self.metrics.record_response(&response, start);
            return Some(response);
        }

        let Some(permit) = self.forwarded.take(peer.ip()) else { return Some(request.fail()) };
        let server = self.clone();
        let socket = socket.clone();
        Task::request("DNS query", async move {
            let response = server.finish(&request, step).await;
            server.metrics.record_response(&response, start);
            // The client retries if the response is lost.
            let _ = socket.send_to(&response, peer).await;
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
                Parsed::Reject(response) => response,
                Parsed::Ignore => return Ok(()),
            };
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

fn question(request: &Request, name: &Name) -> Question {
    Question {
        name: name.to_lowercase(),
        kind: request.query.query_type,
        dnssec_ok: request.dnssec_ok(),
        checking_disabled: request.checking_disabled(),
        authentic_data: request.authentic_data(),
    }
}

/// Builds the response from that of an upstream server. An alias exists whatever became of its target.
fn relay(request: &Request, mut aliases: Vec<Record>, answer: Option<Answer>) -> Vec<u8> {
    if aliases.is_empty() {
        return answer.map_or_else(|| request.fail(), |(response, ttl)| response.respond(request, ttl));
    }

    if let Some((response, ttl)) = answer {
        let answers = response.answers();
        if !answers.is_empty() {
            aliases.extend(answers);
            aliases.iter_mut().for_each(|record| record.ttl = ttl);
        }
    }
    request.respond(ResponseCode::NoError, [&aliases, &[], &[]])
}
