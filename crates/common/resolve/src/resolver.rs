//! Failover between the servers of a `resolv.conf`.
//!
//! The C library waits out each server's timeout in turn. A client of cluster DNS gives up before that reaches the third
//! server, so attempts overlap here: the next one starts after a short delay, and the earlier ones keep running.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_tasks::Task;
use hickory_proto::op::ResponseCode;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::transport::{self, Mode};
use crate::{Nameserver, Query, ResolvConf, Response};

/// Delay before the next server is queried too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(500);
/// Delay between the last attempt of a round and the first of the next.
const NEXT_ROUND_DELAY: Duration = Duration::from_millis(1500);
/// A server that has answered no query for this long is considered down.
const DOWN_AFTER: Duration = Duration::from_secs(3);
/// How often a server that is down is tried in its configured position.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an NXDOMAIN waits for such a probe.
const PROBE_GRACE: Duration = Duration::from_millis(200);
/// Servers whose health is tracked; the configuration may change any number of times.
const TRACKED_SERVERS_MAX: usize = 64;

/// Sends queries to recursive servers and remembers which are down.
#[derive(Debug, Clone, Default)]
pub struct Resolver(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Servers that have not responded since a query was sent to them.
    silent: HashMap<Nameserver, Silence>,
    /// Counts queries, for `options rotate`.
    rotation: usize,
}

#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Instant,
    last_query: Instant,
}

/// No server responded.
#[derive(Debug, thiserror::Error)]
#[error("on {server}: {source}")]
pub struct QueryError {
    server: std::net::SocketAddr,
    source: io::Error,
}

#[derive(Debug)]
struct Attempt {
    server: Nameserver,
    /// Position in the order of preference.
    rank: usize,
    mode: Mode,
    /// Time until the next attempt starts, unless this one fails sooner.
    delay: Duration,
}

type Outcome = (usize, Result<Response, QueryError>);

impl Resolver {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the first useful response, or else the last error response such as SERVFAIL.
    ///
    /// An NXDOMAIN waits for preferred servers that are not down: with split-horizon DNS only they know the name.
    pub async fn query(&self, conf: &ResolvConf, query: &Query) -> Result<Response, QueryError> {
        let mut attempts = self.plan(conf, query);
        let timeout = conf.timeout() * conf.attempts();
        let (sender, mut outcomes) = mpsc::channel::<Outcome>(attempts.len().max(1));
        // For each running attempt: its rank, and until when an NXDOMAIN of a later server waits for it.
        let mut running: Vec<(usize, Instant)> = Vec::new();
        let mut next_start = Instant::now();
        let mut nxdomain: Option<(usize, Response)> = None;
        let mut error_response = None;
        loop {
            let mut wake = (!attempts.is_empty()).then_some(next_start);
            if let Some((rank, response)) = &nxdomain {
                wake = running.iter().filter(|(other, _)| other < rank).map(|(_, until)| *until).max();
                if wake.is_none_or(|until| until <= Instant::now()) {
                    return Ok(response.clone());
                }
            }
            let (rank, outcome) = tokio::select! {
                biased;
                Some(outcome) = outcomes.recv() => outcome,
                () = tokio::time::sleep_until(wake.unwrap_or(next_start)), if wake.is_some() => {
                    if let Some(attempt) = attempts.pop_front().filter(|_| nxdomain.is_none()) {
                        next_start = Instant::now() + attempt.delay;
                        running.push((attempt.rank, self.start(attempt, query.clone(), timeout, sender.clone())));
                    }
                    continue;
                }
            };
            if let Some(index) = running.iter().position(|(other, _)| *other == rank) {
                running.remove(index);
            }
            let failure = match outcome {
                Ok(response) if response.code() == ResponseCode::NXDomain => {
                    nxdomain = nxdomain.filter(|(other, _)| *other < rank).or(Some((rank, response)));
                    continue;
                }
                Ok(response) if !response.is_failure() => return Ok(response),
                Ok(response) => Ok(error_response.insert(response).clone()),
                Err(error) => error_response.clone().ok_or(error),
            };
            if running.is_empty() && attempts.is_empty() && nxdomain.is_none() {
                return failure;
            }
            next_start = Instant::now();
        }
    }

    /// The attempts in the order in which they start.
    fn plan(&self, conf: &ResolvConf, query: &Query) -> VecDeque<Attempt> {
        let mut state = self.state();
        let mut servers = conf.effective_nameservers();
        if conf.has_option("rotate") {
            let first = state.rotation % servers.len();
            servers.rotate_left(first);
            state.rotation = state.rotation.wrapping_add(1);
        }
        let down =
            |server: &Nameserver| state.silent.get(server).filter(|silence| silence.since.elapsed() >= DOWN_AFTER);
        servers
            .sort_by_cached_key(|server| down(server).is_some_and(|down| down.last_query.elapsed() < PROBE_INTERVAL));
        let edns = conf.has_option("edns0") || query.dnssec_ok;
        let tcp_only = conf.has_option("use-vc");
        let mut attempts = VecDeque::new();
        // Rounds alternate: some servers drop EDNS queries, and those without TCP need EDNS for a long response.
        for round in 0..conf.attempts().max(2) {
            let mode = Mode { edns: edns == (round % 2 == 0), tcp_only };
            for (rank, server) in servers.iter().enumerate() {
                let delay = match down(server) {
                    _ if rank + 1 == servers.len() => NEXT_ROUND_DELAY,
                    Some(_) => Duration::ZERO,
                    None => NEXT_SERVER_DELAY,
                };
                attempts.push_back(Attempt { server: server.clone(), rank, mode, delay });
            }
        }
        attempts
    }

    /// Starts an attempt and returns until when an NXDOMAIN waits for it. The task outlives the query, so that a slow
    /// server is not taken for one that is down.
    fn start(&self, attempt: Attempt, query: Query, timeout: Duration, outcomes: mpsc::Sender<Outcome>) -> Instant {
        let Attempt { server, rank, mode, .. } = attempt;
        let now = Instant::now();
        let mut state = self.state();
        if state.silent.len() >= TRACKED_SERVERS_MAX {
            state.silent.clear();
        }
        let silence = state.silent.entry(server.clone()).or_insert(Silence { since: now, last_query: now });
        silence.last_query = now;
        let wait_until = (silence.since + DOWN_AFTER).max(now + PROBE_GRACE);
        let resolver = self.clone();
        Task::request("DNS query", async move {
            let result = tokio::time::timeout(timeout, transport::exchange(&server, &query, mode)).await;
            let result = result.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")));
            if result.is_ok() {
                resolver.state().silent.remove(&server);
            }
            // The query may have been answered by another server.
            let _ = outcomes.try_send((rank, result.map_err(|source| QueryError { server: server.address, source })));
        })
        .spawn();
        wait_until
    }
}
