//! The reconcile loop.

use std::collections::HashMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use coracle_plan_core::Plan;
use jiff::Timestamp;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{Failure, PlanExecutor, Queue};

/// Input of one reconcile.
#[derive(Debug, Clone)]
pub struct Request<K> {
    /// Identifies what to reconcile. The object may no longer exist.
    pub key: K,
    /// The time to plan with, so that planners read no clock.
    pub now: Timestamp,
    /// Why the previous reconcile of this key failed.
    pub failure: Option<Failure>,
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
pub struct Planned<K, F> {
    name: &'static str,
    executor: PlanExecutor,
    plan: F,
    key: std::marker::PhantomData<fn() -> K>,
}

impl<K, F: Fn(&Request<K>) -> Plan> Planned<K, F> {
    /// Creates a reconciler that calls `plan` for each key and executes the result.
    pub fn new(name: &'static str, executor: PlanExecutor, plan: F) -> Self {
        Self { name, executor, plan, key: std::marker::PhantomData }
    }
}

#[async_trait]
impl<K, F> Reconcile for Planned<K, F>
where
    K: Clone + Eq + Hash + Display + Debug + Send + Sync + 'static,
    F: Fn(&Request<K>) -> Plan + Send + Sync + 'static,
{
    type Key = K;

    fn name(&self) -> &str {
        self.name
    }

    async fn reconcile(&self, request: Request<K>) -> Result<Option<Duration>, Failure> {
        let plan = (self.plan)(&request);
        for why in &plan.why {
            tracing::debug!(controller = self.name, key = %request.key, choice = why.choice, "because {}", why.because);
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

type Failures<K> = Arc<Mutex<HashMap<K, Failure>>>;

/// Reconciles up to `workers` keys concurrently until `stop` is cancelled. Running reconciles are completed.
pub async fn run<R: Reconcile>(reconciler: R, queue: Queue<R::Key>, workers: usize, stop: CancellationToken) {
    queue.register(reconciler.name());
    let reconciler = Arc::new(reconciler);
    let failures: Failures<R::Key> = Arc::default();
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            key = queue.next(), if running.len() < workers => {
                running.spawn(reconcile_key(reconciler.clone(), queue.clone(), failures.clone(), key));
            }
            Some(result) = running.join_next(), if !running.is_empty() => {
                if let Err(error) = result {
                    tracing::error!(controller = reconciler.name(), %error, "reconcile panicked");
                }
            }
        }
    }
    while running.join_next().await.is_some() {}
}

/// Marks the key as done even if the reconcile panics.
struct DoneGuard<K: Clone + Eq + Hash>(Queue<K>, K);

impl<K: Clone + Eq + Hash> Drop for DoneGuard<K> {
    fn drop(&mut self) {
        self.0.done(&self.1);
    }
}

async fn reconcile_key<R: Reconcile>(
    reconciler: Arc<R>,
    queue: Queue<R::Key>,
    failures: Failures<R::Key>,
    key: R::Key,
) {
    let guard = DoneGuard(queue.clone(), key.clone());
    let failure = failures.lock().unwrap_or_else(PoisonError::into_inner).remove(&key);
    let request = Request { key: key.clone(), now: Timestamp::now(), failure };
    match reconciler.reconcile(request).await {
        Ok(after) => {
            queue.forget(&key);
            if let Some(after) = after {
                queue.add_after(key, after);
            }
        }
        Err(failure) => {
            tracing::debug!(controller = reconciler.name(), %key, %failure, "reconcile failed; retrying");
            failures.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone(), failure);
            queue.retry(key);
        }
    }
    drop(guard);
}
