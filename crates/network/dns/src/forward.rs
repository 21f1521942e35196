//! Forwards queries for names outside the cluster to the upstream servers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_resolve::{Query, ResolvConf, Resolver};
use coracle_tasks::{Task, locked};
use hickory_proto::rr::Record;
use tokio::sync::watch;

use crate::cache::{Answer, Cache, Question};
use crate::failures::Failures;
use crate::overrides::Overrides;
use crate::relayed::Relayed;
use crate::resolv::UpstreamConfig;

/// The default timeout of a pod's resolver. Source: resolv.conf(5).
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// A client gets SERVFAIL this long before it would time out. The upstream query continues, and a retry joins it.
const CLIENT_TIMEOUT_MARGIN: Duration = Duration::from_millis(300);
/// Distinct questions that may wait for an upstream server at a time.
const IN_FLIGHT_MAX: usize = 1024;

pub(crate) struct Forwarder {
    pub(crate) config: UpstreamConfig,
    overrides: Mutex<Arc<Overrides>>,
    resolver: Resolver,
    /// Responses, and the configuration under which they were received.
    cache: Mutex<(Cache, Arc<ResolvConf>)>,
    in_flight: Mutex<HashMap<Question, watch::Receiver<Outcome>>>,
    pub(crate) failures: Failures,
}

#[derive(Debug, Clone)]
enum Outcome {
    Waiting,
    Answer(Arc<Relayed>),
    Failed,
}

impl Forwarder {
    pub(crate) fn new(config: UpstreamConfig) -> Forwarder {
        let (overrides, resolver, cache, in_flight) = Default::default();
        Forwarder { config, overrides, resolver, cache, in_flight, failures: Failures::default() }
    }

    pub(crate) fn set_overrides(&self, overrides: Overrides) {
        *locked(&self.overrides) = Arc::new(overrides);
        locked(&self.cache).0 = Cache::default();
    }

    /// The host's resolver configuration.
    pub(crate) fn conf(&self) -> Arc<ResolvConf> {
        self.config.current()
    }

    /// The number of cache entries, expired ones included.
    pub(crate) fn cache_entries(&self) -> usize {
        locked(&self.cache).0.len()
    }

    /// Returns the answers of the hosts entries.
    pub(crate) fn hosts(&self, question: &Question) -> Option<Vec<Record>> {
        locked(&self.overrides).answer(question)
    }

    /// Returns the cached response. A change of the configuration, as when a VPN connects, empties the cache.
    pub(crate) fn cached(&self, question: &Question) -> Option<Answer> {
        let conf = self.conf();
        let mut cache = locked(&self.cache);
        if !Arc::ptr_eq(&cache.1, &conf) {
            *cache = (Cache::default(), conf);
        }
        cache.0.get(question, Instant::now())
    }

    /// Returns the upstream response; `None` when there is none in time or too many queries are in flight.
    pub(crate) async fn resolve(self: &Arc<Self>, question: Question) -> Option<Answer> {
        if let Some(cached) = self.cached(&question) {
            return Some(cached);
        }
        let limit = self.conf().timeout().max(CLIENT_TIMEOUT) - CLIENT_TIMEOUT_MARGIN;
        let mut outcome = self.join(question)?;
        let done = outcome.wait_for(|outcome| !matches!(outcome, Outcome::Waiting));
        match &*tokio::time::timeout(limit, done).await.ok()?.ok()? {
            Outcome::Answer(response) => Some((response.clone(), response.ttl)),
            Outcome::Waiting | Outcome::Failed => None,
        }
    }

    /// Starts an upstream query, or joins the one in flight. A query that returns through a forwarding loop thus waits for
    /// itself and times out instead of circling.
    fn join(self: &Arc<Self>, question: Question) -> Option<watch::Receiver<Outcome>> {
        let mut in_flight = locked(&self.in_flight);
        if let Some(waiting) = in_flight.get(&question) {
            return Some(waiting.clone());
        }
        if in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let (sender, receiver) = watch::channel(Outcome::Waiting);
        in_flight.insert(question.clone(), receiver.clone());
        drop(in_flight);
        let forwarder = self.clone();
        Task::request("DNS forward", async move {
            let overrides = locked(&forwarder.overrides).clone();
            let outcome = match forwarder.query_upstream(&question, &overrides).await.map(Arc::new) {
                Some(response) => {
                    if Arc::ptr_eq(&overrides, &locked(&forwarder.overrides)) {
                        locked(&forwarder.cache).0.put(question.clone(), &response, Instant::now());
                    }
                    Outcome::Answer(response)
                }
                None => Outcome::Failed,
            };
            locked(&forwarder.in_flight).remove(&question);
            sender.send_replace(outcome);
        })
        .spawn();
        Some(receiver)
    }

    async fn query_upstream(&self, question: &Question, overrides: &Overrides) -> Option<Relayed> {
        let configured = overrides.servers(&question.name).find_map(|servers| self.config.with_servers(servers));
        let conf = configured.map_or_else(|| self.conf(), Arc::new);
        if conf.nameservers.is_empty() {
            self.failures.record(&conf, false, Instant::now());
            return None;
        }
        let mut query = Query::new(question.name.iter(), question.kind)?;
        query.dnssec_ok = question.dnssec_ok;
        query.checking_disabled = question.checking_disabled;
        query.authentic_data = question.authentic_data;

        let name = &question.name;
        let response = self.resolver.query(&conf, &query).await;
        // A server that forwards back to cluster DNS passes on its SERVFAIL.
        let is_useful = response.as_ref().is_ok_and(|response| !response.is_failure());
        self.failures.record(&conf, is_useful, Instant::now());
        let response =
            response.inspect_err(|error| tracing::debug!(%name, %error, "no upstream server responded")).ok()?;
        let relayed = Relayed::parse(response.as_bytes());
        if relayed.is_none() {
            tracing::debug!(%name, "malformed upstream response");
        }
        relayed
    }
}
