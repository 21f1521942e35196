//! Runs the requests that must leave the I/O threads.
//!
//! They go to the runtime that the server shares with the other components of its process. A write that may compute for
//! long does not occupy a worker of that runtime, and a request that no worker starts in time gets a thread of its own.
//! So neither can stop the other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use coracle_api_meta::fnv;
use coracle_tasks::{Task, blocking, locked};
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A request that has waited this long for a worker gets its own thread.
const START_DELAY_MAX: Duration = Duration::from_millis(250);
const OWN_THREADS_MAX: usize = 32;
/// Namespaces are hashed to this many queues for long writes.
const QUEUES: usize = 61;

/// The threads for requests, beside the I/O threads.
pub(crate) struct Workers {
    runtime: Handle,
    own_threads: Arc<Semaphore>,
    processors: Arc<Processors>,
}

/// Limits how many long writes compute at once.
struct Processors {
    all: Semaphore,
    /// Each admits one less than `all`, so that a single namespace always leaves room for another.
    by_namespace: [Semaphore; QUEUES],
}

/// Sets a flag when the future that holds it is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Workers {
    pub(crate) fn new(runtime: Handle) -> Self {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        let processors =
            Processors { all: Semaphore::new(count + 1), by_namespace: std::array::from_fn(|_| Semaphore::new(count)) };
        Self { runtime, own_threads: Arc::new(Semaphore::new(OWN_THREADS_MAX)), processors: Arc::new(processors) }
    }

    /// Runs a request until this future is dropped. Returns `None` if it panics or the runtime shuts down.
    pub(crate) async fn run<T: Send + 'static>(&self, request: BoxFuture<'static, T>) -> Option<T> {
        // The thread that takes the request out runs it.
        let waiting = Arc::new(Mutex::new(Some(request)));
        let offered = Arc::clone(&waiting);
        let on_worker = async move {
            let request = locked(&offered).take()?;
            Some(request.await)
        };
        let mut task = AbortOnDropHandle::new(Task::request("API request", on_worker).spawn_on(&self.runtime));

        let overdue = async {
            tokio::time::sleep(START_DELAY_MAX).await;
            Arc::clone(&self.own_threads).acquire_owned().await
        };
        let permit = tokio::select! {
            result = &mut task => return result.ok().flatten(),
            permit = overdue => permit,
        };
        let unstarted = locked(&waiting).take();
        let Some(request) = unstarted else {
            drop(permit);
            return task.await.ok().flatten();
        };

        // This I/O thread drives the timers and sockets of the request.
        let io_thread = Handle::current();
        let dropped = CancellationToken::new();
        let _guard = dropped.clone().drop_guard();
        let on_own_thread = move || {
            let _permit = permit;
            io_thread.block_on(dropped.run_until_cancelled(request))
        };
        self.runtime.spawn_blocking(on_own_thread).await.ok().flatten()
    }

    /// Like [`Self::run`], for a write in `namespace` that may compute for long. Dropping this future also ends the work
    /// that the request is doing within a budget.
    pub(crate) async fn run_long<T: Send + 'static>(
        &self,
        namespace: &str,
        mut request: BoxFuture<'static, T>,
    ) -> Option<T> {
        let guard = CancelOnDrop(Arc::default());
        let cancelled = Arc::clone(&guard.0);
        let processors = Arc::clone(&self.processors);
        let queue = (fnv::hash64(&[namespace.as_bytes()]) % QUEUES as u64) as usize;

        let in_turns = async move {
            loop {
                // Held for one poll only, so that a slow client or webhook holds none.
                let permits = (processors.by_namespace[queue].acquire().await, processors.all.acquire().await);
                let poll_once = std::future::poll_fn(|cx| {
                    Poll::Ready(blocking(|| coracle_budget::cancellable(&cancelled, || request.as_mut().poll(cx))))
                });
                if let Poll::Ready(result) = poll_once.await {
                    return result;
                }
                drop(permits);
                futures::pending!();
            }
        };
        self.run(Box::pin(in_turns)).await
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use coracle_budget::{Cost, Fault};
    use tokio::runtime::{Builder, Runtime};
    use tokio::sync::oneshot;

    use super::*;

    /// Runs a test on an I/O thread, beside a runtime with a single worker.
    fn with_one_worker(test: impl AsyncFnOnce(&Runtime, Workers)) {
        let shared = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let io_thread = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let test = test(&shared, Workers::new(shared.handle().clone()));
        let result = io_thread.block_on(async { tokio::time::timeout(Duration::from_secs(120), test).await });
        shared.shutdown_background();
        result.expect("the test ends");
    }

    #[test]
    fn a_request_is_served_while_every_worker_computes() {
        with_one_worker(async |shared, workers| {
            let (_release, released) = std::sync::mpsc::channel::<()>();
            let (started, has_started) = oneshot::channel();
            Task::request("busy", async move { started.send(()).is_ok() && released.recv().is_ok() })
                .spawn_on(shared.handle());
            has_started.await.expect("it starts");

            assert_eq!(workers.run(Box::pin(async { 7 })).await, Some(7));
        });
    }

    #[test]
    fn a_long_write_leaves_the_workers_free_and_ends_with_its_client() {
        with_one_worker(async |shared, workers| {
            let (started, has_started) = oneshot::channel();
            let (ended, has_ended) = oneshot::channel();
            let endless = async move {
                tokio::task::yield_now().await;
                started.send(()).expect("the test waits");
                let unlimited = Cost { steps: u64::MAX, ..Cost::OBJECT_MAX };
                ended.send(coracle_budget::run::<()>(unlimited, || {
                    loop {
                        coracle_budget::spend(1);
                    }
                }))
            };
            let other_task = async {
                has_started.await.expect("it starts");
                Task::request("other", async {}).spawn_on(shared.handle()).await.expect("it runs");
            };

            tokio::select! {
                _ = workers.run_long("a", Box::pin(endless)) => panic!("it cannot end by itself"),
                () = other_task => {}
            }
            assert_eq!(has_ended.await, Ok(Err(Fault::Cancelled)));
        });
    }
}
