//! The reconcile loop.

use std::collections::HashMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use coracle_budget::{Cost, Fault};
use coracle_plan_core::Plan;
use coracle_tasks::{Task, Warning, Watchdog, warn_failing};
use futures::FutureExt as _;
use jiff::Timestamp;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::queue::{BACKOFF, namespace_of};
use crate::set_aside::RETRY_AFTER;
use crate::{Failure, PlanExecutor, Queue};

/// The reason of a write that has lost against another.
const CONFLICT: &str = "Conflict";
/// The reasons that blame the server, and not the object. The reason is empty if the server was not reached.
const SERVER_FAILURES: [&str; 6] =
    ["", "InternalError", "ServerTimeout", "ServiceUnavailable", "Timeout", "Unauthorized"];

/// Input of one reconcile.
#[derive(Debug, Clone)]
pub struct Request<K> {
    /// Identifies what to reconcile. The object may no longer exist.
    pub key: K,
    /// The wall-clock time, which can jump.
    pub now: Timestamp,
    /// The time on a clock of this controller that does not jump. A controller remembers only these.
    pub steady: Timestamp,
    /// Why the previous reconcile of this key failed.
    pub failure: Option<Failure>,
}

impl<K> Request<K> {
    /// Converts a remembered [`Self::steady`] time to one that is just as long before [`Self::now`].
    #[must_use]
    pub fn to_wall(&self, steady: Timestamp) -> Timestamp {
        self.now.checked_sub(self.steady.duration_since(steady)).unwrap_or(self.now)
    }
}

/// Reconciles one key. Level-triggered: it receives the key, never the event.
#[async_trait]
pub trait Reconcile: Send + Sync + 'static {
    /// Identifies a unit of work. No two workers have the same key at once.
    type Key: Clone + Eq + Hash + Display + Debug + Send + Sync + 'static;

    /// Names the controller in logs and metrics.
    fn name(&self) -> &str;

    /// Returns the delay after which to requeue the key even if nothing changes.
    async fn reconcile(&self, request: Request<Self::Key>) -> Result<Option<Duration>, Failure>;
}

/// A reconciler that executes `plan(request)`.
pub struct Planned<K> {
    name: &'static str,
    executor: PlanExecutor,
    plan: Box<dyn Fn(&Request<K>) -> Plan + Send + Sync>,
}

impl<K> Planned<K> {
    /// Creates a reconciler that calls `plan` for each key and executes the result.
    pub fn new(
        name: &'static str,
        executor: PlanExecutor,
        plan: impl Fn(&Request<K>) -> Plan + Send + Sync + 'static,
    ) -> Self {
        Self { name, executor, plan: Box::new(plan) }
    }
}

#[async_trait]
impl<K> Reconcile for Planned<K>
where
    K: Clone + Eq + Hash + Display + Debug + Send + Sync + 'static,
{
    type Key = K;

    fn name(&self) -> &str {
        self.name
    }

    async fn reconcile(&self, request: Request<K>) -> Result<Option<Duration>, Failure> {
        // The plan for a Node grows with the pods of all tenants, none of which may get it set aside.
        let plan = match namespace_of(&request.key) {
            "" => (self.plan)(&request),
            _ => coracle_budget::limited(Cost::OBJECT_MAX, || (self.plan)(&request)),
        };
        for why in &plan.why {
            tracing::debug!(controller = self.name, key = %request.key, choice = why.choice, "because {}", why.because);
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

/// A key that fails for less than this, as after a conflict, is logged only at the debug level.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// A controller is stuck if it has work, and finishes no reconcile for this long.
const STUCK_AFTER: Duration = Duration::from_secs(15 * 60);

/// Reconciles up to `workers` keys concurrently until `stop` is cancelled. Running reconciles are completed.
pub async fn run<R: Reconcile>(reconciler: R, queue: Queue<R::Key>, workers: usize, stop: CancellationToken) {
    run_boxed(Box::new(reconciler), queue, workers, stop).await;
}

/// Compiled once per type of key instead of once per controller.
async fn run_boxed<K>(reconciler: Box<dyn Reconcile<Key = K>>, queue: Queue<K>, workers: usize, stop: CancellationToken)
where
    K: Clone + Eq + Hash + Display + Debug + Send + Sync + 'static,
{
    let name = reconciler.name().to_owned();
    queue.register(&name);
    let watchdog = Watchdog::new(name.clone(), STUCK_AFTER);
    let worker = Arc::new(Worker { reconciler, queue, failures: Mutex::default(), warning: Warning::new() });
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            key = worker.queue.next(), if running.len() < workers => {
                if running.is_empty() {
                    watchdog.beat();
                }
                Task::finite(format!("{name} reconcile"), worker.clone().reconcile(key)).spawn_in(&mut running);
            }
            Some(_) = running.join_next(), if !running.is_empty() => {
                watchdog.set_busy_since((!running.is_empty()).then(Instant::now));
            }
        }
    }
    while running.join_next().await.is_some() {}
}

struct Worker<K> {
    reconciler: Box<dyn Reconcile<Key = K>>,
    queue: Queue<K>,
    /// The last failure of each failing key, and when it began to fail.
    failures: Mutex<HashMap<K, (Failure, Instant)>>,
    /// One for all keys, which often fail for one reason.
    warning: Warning,
}

impl<K: Clone + Eq + Hash + Display + Debug + Send + Sync + 'static> Worker<K> {
    async fn reconcile(self: Arc<Self>, key: K) {
        let set_aside = self.queue.set_aside();
        let object = set_aside.object(&key);
        if let Some(left) = set_aside.remaining(&key, object.as_ref()) {
            self.queue.add_after(key.clone(), left);
        } else if let Err(unwound) = AssertUnwindSafe(self.attempt(key.clone())).catch_unwind().await {
            set_aside.add(self.reconciler.name(), &key, object, &Fault::from_unwind(unwound));
            self.queue.add_after(key.clone(), RETRY_AFTER);
        }
        self.queue.done(&key);
    }

    async fn attempt(&self, key: K) {
        let failures = || self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let (failure, since) = failures().remove(&key).unzip();
        let was_conflict = failure.as_ref().is_some_and(|failure| failure.reason == CONFLICT);
        let clock = self.queue.clock();
        let started = Instant::now();
        let request = Request { key: key.clone(), now: clock.now(), steady: clock.steady(), failure };
        match self.reconciler.reconcile(request).await {
            Ok(after) => {
                self.queue.forget(&key);
                if let Some(after) = after {
                    self.queue.add_after(key.clone(), after);
                }
            }
            Err(failure) => {
                let controller = self.reconciler.name();
                // A first conflict means that the earlier obstacle is gone, so its age must not delay the retry.
                let is_progress = failure.reason == CONFLICT && !was_conflict;
                let since = if is_progress { started } else { since.unwrap_or(started) };
                let is_lasting = since.elapsed() >= QUIET_PERIOD;
                if is_lasting && SERVER_FAILURES.contains(&failure.reason.as_str()) {
                    // Without the field `key`, `coracle status` does not take this for the mistake of one object.
                    warn_failing!(self.warning, example = %key, %failure, "reconcile keeps failing in {controller}; retrying");
                } else if is_lasting && self.warning.failed() {
                    let failing_keys = failures().len() + 1;
                    tracing::warn!(controller, object = %key, %failure, failing_keys, "reconcile keeps failing; retrying");
                } else {
                    tracing::debug!(controller, %key, %failure, "reconcile failed; retrying");
                }

                // Each change of the object causes another failure, so the count alone would soon give the longest delay.
                let delay_max = since.elapsed().min(failure.requeue_after.unwrap_or(Duration::MAX));
                self.queue.add_after(key.clone(), delay_max + BACKOFF.first);
                self.queue.retry(key.clone());
                failures().insert(key, (failure, since));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_tasks::{Clock, stuck_loops};
    use jiff::SignedDuration;
    use tokio::sync::mpsc;

    use super::*;

    /// Passes on its requests. Asks for the next after a minute, hangs on the key `hang`, and panics on `panic`.
    struct Recorder(mpsc::UnboundedSender<Request<&'static str>>);

    #[async_trait]
    impl Reconcile for Recorder {
        type Key = &'static str;

        fn name(&self) -> &str {
            "recorder"
        }

        async fn reconcile(&self, request: Request<&'static str>) -> Result<Option<Duration>, Failure> {
            if request.key == "hang" {
                std::future::pending::<()>().await;
            }
            let key = request.key;
            self.0.send(request).expect("the test is running");
            assert_ne!(key, "panic");
            Ok(Some(Duration::from_secs(60)))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ages_ignore_jumps_and_a_hanging_reconcile_is_reported() {
        let clock = Clock::simulated(Timestamp::UNIX_EPOCH);
        let queue = Queue::with_clock(clock.clone());
        let (sender, mut requests) = mpsc::unbounded_channel();
        tokio::spawn(run(Recorder(sender), queue.clone(), 1, CancellationToken::new()));
        queue.add("a");
        let first = requests.recv().await.expect("request");
        tokio::time::sleep(Duration::from_secs(1)).await;
        clock.jump(SignedDuration::from_hours(8));
        let second = requests.recv().await.expect("request");
        assert_eq!(second.now.as_second(), 8 * 3600 + 10);
        assert_eq!(second.now.duration_since(second.to_wall(first.steady)).as_secs(), 10);

        assert_eq!(stuck_loops(), None);
        queue.add("hang");
        tokio::time::sleep(STUCK_AFTER * 2).await;
        assert!(stuck_loops().is_some_and(|stuck| stuck.contains("recorder")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_panics_is_set_aside_and_the_others_go_on() {
        let queue = Queue::with_clock(Clock::simulated(Timestamp::UNIX_EPOCH));
        let (sender, mut requests) = mpsc::unbounded_channel();
        let reconciler = Box::new(Recorder(sender));
        let worker = Arc::new(Worker { reconciler, queue, failures: Mutex::default(), warning: Warning::new() });
        let mut is_reconciled = async |key: &'static str| {
            worker.clone().reconcile(key).await;
            requests.try_recv().is_ok()
        };

        assert!(is_reconciled("panic").await);
        assert!(!is_reconciled("panic").await);
        assert!(is_reconciled("other").await);

        tokio::time::advance(RETRY_AFTER).await;
        assert!(is_reconciled("panic").await);
    }

    /// Always fails, with this requeue, and passes on the time of each attempt.
    struct Refused(Option<Duration>, mpsc::UnboundedSender<Instant>);

    #[async_trait]
    impl Reconcile for Refused {
        type Key = &'static str;

        fn name(&self) -> &str {
            "refused"
        }

        async fn reconcile(&self, _: Request<&'static str>) -> Result<Option<Duration>, Failure> {
            self.1.send(Instant::now()).expect("the test is running");
            Err(Failure {
                requeue_after: self.0,
                ..Failure::read("pods", &coracle_client::Error::Config(String::new()))
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_is_no_later_than_the_timer_the_limit_and_the_age_of_the_failure() {
        for (timer, limit, has_changes, expected) in
            [(None, 1000, false, 1000), (Some(45), 1000, false, 45), (None, 60, false, 60), (None, 1000, true, 0)]
        {
            let queue = Queue::with_clock(Clock::simulated(Timestamp::UNIX_EPOCH));
            queue.limit_retry_delay(Duration::from_secs(limit));
            let (sender, mut attempts) = mpsc::unbounded_channel();
            let stop = CancellationToken::new();
            let running =
                tokio::spawn(run(Refused(timer.map(Duration::from_secs), sender), queue.clone(), 1, stop.clone()));

            let mut last = Instant::now();
            for attempt in 0..30 {
                if has_changes || attempt == 0 {
                    queue.add("a");
                }
                last = attempts.recv().await.expect("an attempt");
            }
            assert_eq!((attempts.recv().await.expect("an attempt") - last).as_secs(), expected);
            stop.cancel();
            running.await.expect("no panic");
        }
    }

    /// Is refused for a minute, and then has one conflict.
    struct Lifted(Instant, mpsc::UnboundedSender<Instant>);

    #[async_trait]
    impl Reconcile for Lifted {
        type Key = &'static str;

        fn name(&self) -> &str {
            "lifted"
        }

        async fn reconcile(&self, request: Request<&'static str>) -> Result<Option<Duration>, Failure> {
            let refusal = Failure::read("pods", &coracle_client::Error::Config(String::new()));
            if self.0.elapsed() < Duration::from_secs(60) {
                return Err(refusal);
            }
            self.1.send(Instant::now()).expect("the test is running");
            if request.failure == Some(refusal.clone()) {
                Err(Failure { reason: CONFLICT.to_owned(), ..refusal })
            } else {
                Ok(None)
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_conflict_after_a_long_refusal_is_retried_at_once() {
        let queue = Queue::with_clock(Clock::simulated(Timestamp::UNIX_EPOCH));
        let (sender, mut attempts) = mpsc::unbounded_channel();
        tokio::spawn(run(Lifted(Instant::now(), sender), queue.clone(), 1, CancellationToken::new()));
        queue.add("a");

        let conflict = attempts.recv().await.expect("an attempt");
        assert!(attempts.recv().await.expect("a retry") - conflict < Duration::from_secs(1));
    }
}
