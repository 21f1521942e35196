//! Leader election through a Lease. Candidates may be mixed with those of client-go. Source:
//! `k8s.io/client-go/tools/leaderelection`.
//!
//! The Lease names its holder. Every write to it is a creation or carries the resource version last seen, so of two
//! candidates that race, the API server lets only one win. [`state`] decides what to write, and this module makes the
//! calls and keeps the time.
//!
//! # States
//!
//! | State | What it does | Ends |
//! | --- | --- | --- |
//! | Candidate | Reads the Lease every `retry_period`, with jitter. Takes it if it is missing, has no holder, names this identity, or has been seen unchanged for its duration | When that write succeeds |
//! | Leader | Renews the Lease every `retry_period` | When another holder is seen, the term runs out, or it is released |
//!
//! When leadership ends, the token of the [`Leadership`] is cancelled. A caller that wants to lead again calls
//! [`LeaderElection::acquire`] again.
//!
//! # Why terms do not overlap
//!
//! A term is measured on the leader's monotonic clock from when its last successful renewal *began*, and is shorter
//! than `lease_duration`: 12 and 15 seconds by default. Another candidate measures `lease_duration` on its own
//! monotonic clock from when it *saw* that renewal, which is later. So the leader gives up before anyone may take over.
//! The timestamps in the Lease are never compared with a clock, so only the rates of the clocks must agree, not their
//! times.
//!
//! The API server does not check who the leader is. A request that was sent during a term may be applied after it, and
//! a process that was paused learns only on waking that its term is over. So work must stop with the token, send through
//! [`Client::until`], which refuses requests once the token is cancelled, and give its writes preconditions.
//!
//! # A slow store
//!
//! Candidates wait for the duration in the Lease, not for their own setting. While requests are slow, the leader
//! writes a multiple of `lease_duration` there, up to four, and its term grows alike once that write is confirmed. A
//! write of a smaller multiple shortens the term as soon as it is sent.
//!
//! # Failures
//!
//! | What happens | What follows |
//! | --- | --- |
//! | The leader crashes | Another takes over `lease_duration` after it saw the last renewal. The same identity may resume at once, which is why identities must be unique |
//! | A write's response is lost | The next attempt conflicts or reads, finds this identity as the holder, and renews |
//! | An API server hangs | The attempt ends after half of `renew_deadline` unless the server says that it is ready, and the next uses another connection or server |
//! | No API server answers | The term runs out, and nobody leads until one does |
//! | The leader shuts down | [`Leadership::release`] clears the holder, so the next attempt of any candidate succeeds. If that write fails, the Lease expires |
//! | Someone deletes the Lease | The first to notice creates it again. If that is not the leader, both lead until the leader's next renewal |

mod metrics;
mod state;

use std::time::Duration;

use coracle_client::{Api, Client, Error, jitter};
use coracle_tasks::{Task, Warning, warn_failing};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use state::{Candidate, Step};

/// Source: `JitterFactor`.
const JITTER_FACTOR: f64 = 1.2;
const LEASE_DURATION_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Bounds the delay of a shutdown while the API server is unreachable.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(3);

/// Limit on an attempt at a server that is ready but slow. Source: kube-apiserver `--request-timeout`.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(60);

/// The settings of one candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderElection {
    /// The namespace of the Lease.
    pub namespace: String,
    /// The name of the Lease, which all candidates share.
    pub name: String,
    /// Must differ between all candidates that can run at the same time.
    pub identity: String,
    /// How long other candidates wait after the last renewal that they saw.
    pub lease_duration: Duration,
    /// How long the leader retries a renewal before it gives up.
    pub renew_deadline: Duration,
    /// Time between attempts to acquire or renew.
    pub retry_period: Duration,
}

/// A term as leader. The Lease is renewed in the background until this is released or dropped.
pub struct Leadership {
    token: CancellationToken,
    release: DropGuard,
    renewals: JoinHandle<()>,
}

impl LeaderElection {
    /// An election for the Lease `name` in `kube-system`, with upstream's default durations.
    #[must_use]
    pub fn new(name: &str, identity: &str) -> Self {
        Self {
            namespace: "kube-system".to_owned(),
            name: name.to_owned(),
            identity: identity.to_owned(),
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
        }
    }

    /// Fails if the durations would let two leaders overlap, or leave no time for a renewal.
    pub fn validate(&self) -> Result<(), Error> {
        let problem = if self.identity.is_empty() || self.name.is_empty() || self.namespace.is_empty() {
            "the identity, and the Lease's name and namespace, must not be empty"
        } else if self.lease_duration > LEASE_DURATION_MAX {
            "leaseDuration must be at most 24h"
        } else if self.lease_duration <= self.renew_deadline {
            "leaseDuration must be greater than renewDeadline"
        } else if self.retry_period.is_zero() {
            "retryPeriod must be greater than zero"
        } else if self.renew_deadline.div_f64(JITTER_FACTOR) <= self.retry_period {
            "renewDeadline must be greater than 1.2 times retryPeriod"
        } else {
            return Ok(());
        };
        Err(Error::Config(format!("leader election: {problem}")))
    }

    /// Waits until this candidate is the leader. Returns `None` if `stop` is cancelled first.
    #[coracle_tasks::boxed]
    pub async fn acquire(&self, client: &Client, stop: &CancellationToken) -> Option<Leadership> {
        let api = Api::namespaced(client, &self.namespace);
        let term_end = watch::Sender::new(Instant::now());
        let mut elector = Elector { api, candidate: Candidate::new(self.clone()), term_end };
        elector.report(false);
        stop.run_until_cancelled(elector.acquire()).await?;
        tracing::info!(lease = self.name, identity = self.identity, "became the leader");
        elector.report(true);
        let token = stop.child_token();
        let release = CancellationToken::new();
        let renewals =
            Task::finite("leader election", elector.lead(token.clone().drop_guard(), release.clone())).spawn();
        Some(Leadership { token, release: release.drop_guard(), renewals })
    }

    /// How long a term lasts after a renewal was sent. It ends before any other candidate can take over.
    fn term(&self) -> Duration {
        (self.retry_period + self.renew_deadline).min((self.renew_deadline + self.lease_duration) / 2)
    }
}

impl Leadership {
    /// Cancelled when the Lease is lost, or with the token passed to [`LeaderElection::acquire`].
    #[must_use]
    pub fn token(&self) -> &CancellationToken {
        &self.token
    }

    /// Lets another candidate take over at once. Call it after the leader's work has stopped.
    pub async fn release(self) {
        drop(self.release);
        // The supervisor has reported a panic.
        let _ = self.renewals.await;
    }
}

struct Elector {
    api: Api<Lease>,
    candidate: Candidate,
    /// Until when the confirmed writes let this candidate lead.
    term_end: watch::Sender<Instant>,
}

impl Elector {
    async fn acquire(&mut self) {
        let lease = self.candidate.config.name.clone();
        let retry_period = self.candidate.config.retry_period;
        let mut reported = String::new();
        let warning = Warning::new();
        loop {
            let stretch = self.candidate.stretch();
            match self.attempt().await {
                // The term would run out before the first renewal is confirmed.
                Ok(None) if self.candidate.stretch() > stretch => continue,
                Ok(None) => return,
                Ok(Some(holder)) if holder != reported => {
                    tracing::info!(lease, holder, "waiting for the leader's Lease");
                    reported = holder;
                }
                Ok(Some(_)) => {}
                Err(error) => {
                    warn_failing!(warning, lease, error = error.with_causes(), "failed to acquire the Lease; retrying");
                }
            }
            sleep(jitter(retry_period, JITTER_FACTOR)).await;
        }
    }

    /// Dropping `term` stops the leader's work.
    async fn lead(mut self, term: DropGuard, release: CancellationToken) {
        let lost = release.run_until_cancelled(self.renew_until_lost()).await;
        drop(term);
        self.report(false);
        let lease = self.candidate.config.name.clone();
        if let Some(reason) = lost {
            tracing::warn!(lease, reason, "lost the leadership");
        } else if !matches!(timeout(RELEASE_TIME_MAX, self.release()).await, Ok(Ok(()))) {
            tracing::info!(lease, "failed to release the Lease; it will expire");
        }
    }

    /// Returns why the leadership ended.
    async fn renew_until_lost(&mut self) -> String {
        let mut term_end = self.term_end.subscribe();
        let retry_period = self.candidate.config.retry_period;
        let mut failure = "timed out".to_owned();
        let warning = Warning::new();
        // After a slow acquisition, there is no time to lose.
        let mut next = Instant::now() + if self.candidate.stretch() > 1 { Duration::ZERO } else { retry_period };
        loop {
            let attempt = async {
                sleep_until(next).await;
                next = Instant::now() + retry_period;
                self.attempt().await
            };
            let result = tokio::select! {
                biased;
                () = run_out(&mut term_end) => return format!("failed to renew the Lease: {failure}"),
                result = attempt => result,
            };
            match result {
                Ok(None) => {}
                Ok(Some(holder)) => return format!("the Lease is held by {holder}"),
                Err(error) => {
                    failure = error.with_causes();
                    let lease = &self.candidate.config.name;
                    warn_failing!(warning, lease, error = failure, "failed to renew the Lease; retrying");
                }
            }
        }
    }

    /// Acquires or renews the Lease, or else returns its holder.
    async fn attempt(&mut self) -> Result<Option<String>, Error> {
        // Half the deadline, so that there is time to try another server.
        let patience = self.candidate.config.renew_deadline / 2;
        let client = self.api.dynamic().client().clone();
        let result = tokio::select! {
            result = self.read_and_write() => result,
            _ = timeout(ATTEMPT_TIME_MAX, not_ready(&client, patience)) => {
                Err(coracle_client::TransportError::plain("timed out").into())
            }
        };
        if result.as_ref().is_err_and(|error| error.status().is_none_or(|status| status.code >= 500)) {
            client.transport().fail_over();
        }
        result
    }

    async fn read_and_write(&mut self) -> Result<Option<String>, Error> {
        // The holder need not read first: a change by another candidate fails the update with a conflict.
        if !self.candidate.is_holder() {
            self.read().await?;
        }
        match self.write().await {
            Err(error) if error.is_conflict() || error.is_already_exists() || error.is_not_found() => {
                self.read().await?;
                self.write().await
            }
            result => result,
        }
    }

    async fn read(&mut self) -> Result<(), Error> {
        let sent = Instant::now();
        let lease = self.api.get_opt(&self.candidate.config.name).await?;
        self.candidate.observe_latency(sent.elapsed());
        self.candidate.observe(lease, Instant::now().into_std());
        Ok(())
    }

    async fn write(&mut self) -> Result<Option<String>, Error> {
        let sent = Instant::now();
        let end = sent + self.candidate.config.term() * self.candidate.stretch();
        self.term_end.send_modify(|current| *current = end.min(*current));
        let stored = match self.candidate.plan(sent.into_std(), Timestamp::now()) {
            Step::Create(lease) => self.api.create(&lease).await,
            Step::Update(lease) => self.api.update(&lease).await,
            Step::Wait { holder } => return Ok(Some(holder)),
        };
        // A write that the store did not confirm in time was slow too.
        if stored.as_ref().err().is_none_or(|error| error.status().is_some_and(|status| status.code == 504)) {
            self.candidate.observe_latency(sent.elapsed());
        }
        let stored = stored?;
        self.term_end.send_replace(end);
        self.candidate.observe(Some(stored), Instant::now().into_std());
        Ok(None)
    }

    async fn release(&mut self) -> Result<(), Error> {
        self.read().await?;
        if let Some(lease) = self.candidate.plan_release(Timestamp::now()) {
            self.api.update(&lease).await?;
        }
        Ok(())
    }

    fn report(&self, is_leader: bool) {
        metrics::set_leader(&self.candidate.config.name, is_leader);
    }
}

/// Returns when the term has run out.
async fn run_out(term_end: &mut watch::Receiver<Instant>) {
    loop {
        let end = *term_end.borrow_and_update();
        if Instant::now() >= end || !matches!(timeout_at(end, term_end.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Returns once the server has not said within `patience` that it is ready, which it can do while its store is slow.
async fn not_ready(client: &Client, patience: Duration) {
    loop {
        sleep(patience / 2).await;
        let deadline = Instant::now() + patience / 2;
        let is_ready = client.get("/readyz");
        if !matches!(timeout_at(deadline, is_ready).await, Ok(Ok(_))) {
            return sleep_until(deadline).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use coracle_json::{Value, json};
    use http::{Method, Request, Response};

    use super::*;

    /// One candidate's connection to a server that stores one Lease.
    struct Link {
        lease: Arc<Mutex<Option<Value>>>,
        is_down: AtomicBool,
        /// How long a write takes.
        write_seconds: AtomicU64,
    }

    fn links(lease: &Arc<Mutex<Option<Value>>>) -> [Arc<Link>; 2] {
        [(); 2].map(|()| Arc::new(Link { lease: lease.clone(), is_down: false.into(), write_seconds: 0.into() }))
    }

    #[async_trait::async_trait]
    impl Transport for Link {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            if self.is_down.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            if request.uri().path() == "/readyz" {
                return Ok(Response::new(full_body("ok".to_owned())));
            }
            if request.method() != Method::GET {
                sleep(Duration::from_secs(self.write_seconds.load(Ordering::Relaxed))).await;
            }
            let mut stored = self.lease.lock().expect("lock");
            let version = |lease: &Value| lease["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
            let failure = |code: u16, reason: &str| (code, json!({"status": "Failure", "reason": reason}));
            let (code, body) = if request.method() == Method::GET {
                stored.clone().map_or(failure(404, "NotFound"), |lease| (200, lease))
            } else {
                let mut new: Value = coracle_json::from_slice(request.body()).expect("Lease");
                if stored.as_ref().map(version).unwrap_or_default() == version(&new) {
                    new["metadata"]["resourceVersion"] = (version(&new) + "1").into();
                    (200, stored.insert(new).clone())
                } else {
                    failure(409, "Conflict")
                }
            };
            Ok(Response::builder().status(code).body(full_body(body.to_string())).expect("response"))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn terms_never_overlap() {
        let lease = Arc::new(Mutex::new(None));
        let stop = CancellationToken::new();
        let links = links(&lease);
        let acquire = async |index: usize| {
            let client = Client::new(links[index].clone(), "test");
            LeaderElection::new("lock", &index.to_string()).acquire(&client, &stop).await.expect("not stopped")
        };
        let first = acquire(0).await;
        let mut second = std::pin::pin!(acquire(1));
        assert!(timeout(Duration::from_secs(100), &mut second).await.is_err(), "the Lease is renewed");
        assert!(!first.token().is_cancelled());

        links[0].is_down.store(true, Ordering::Relaxed);
        let second = second.await;
        assert!(first.token().is_cancelled(), "the old leader has stopped");

        links[0].is_down.store(false, Ordering::Relaxed);
        second.release().await;
        let third = timeout(Duration::from_secs(1), acquire(0)).await.expect("a released Lease is free");
        if let Some(lease) = lease.lock().expect("lock").as_mut() {
            assert_eq!(lease["spec"]["leaseTransitions"].as_u64(), Some(2));
            lease["spec"]["holderIdentity"] = "other".into();
            lease["metadata"]["resourceVersion"] = "2".into();
        }
        timeout(Duration::from_secs(3), third.token().cancelled()).await.expect("another holder ends the term");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_store_costs_no_term() {
        let lease = Arc::new(Mutex::new(None));
        let stop = CancellationToken::new();
        let links = links(&lease);
        let acquire = async |index: usize| {
            let client = Client::new(links[index].clone(), "test");
            LeaderElection::new("lock", &index.to_string()).acquire(&client, &stop).await.expect("not stopped")
        };
        links[0].write_seconds.store(8, Ordering::Relaxed);
        let first = acquire(0).await;
        let mut second = std::pin::pin!(acquire(1));
        for (write_seconds, duration) in [(8, 45), (0, 15), (5, 30), (11, 60)] {
            links[0].write_seconds.store(write_seconds, Ordering::Relaxed);
            assert!(timeout(Duration::from_secs(200), &mut second).await.is_err(), "{write_seconds}");
            assert!(!first.token().is_cancelled(), "{write_seconds}");
            let stored: Value = lease.lock().expect("lock").clone().expect("Lease");
            assert_eq!(stored["spec"]["leaseDurationSeconds"].as_u64(), Some(duration));
        }
        links[0].is_down.store(true, Ordering::Relaxed);
        second.await;
        assert!(first.token().is_cancelled(), "the old leader has stopped");
    }

    #[test]
    fn rejects_unsafe_durations() {
        let valid = LeaderElection::new("lock", "a");
        assert!(valid.validate().is_ok());
        assert!(LeaderElection { renew_deadline: valid.lease_duration, ..valid.clone() }.validate().is_err());
        assert!(LeaderElection { retry_period: valid.renew_deadline, ..valid.clone() }.validate().is_err());
    }
}
