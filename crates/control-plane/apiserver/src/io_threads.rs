//! The I/O threads that serve connections.
//!
//! Each connection stays on one single-threaded runtime, which keeps CPU caches warm and avoids work stealing.
//! Expensive requests move to the runtime that the server was created in, so that they do not block other connections.
//! A request that is the only one on its thread may block on the disk; connections that arrive meanwhile are served on
//! the fallback runtime. Concurrent writes on a thread are submitted to the store as a batch once no more are arriving.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use coracle_tasks::{broadcast, spawn_thread};
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// One I/O thread per two CPUs, which leaves capacity for other work.
const CPUS_PER_THREAD: usize = 2;
const THREADS_MAX: usize = 16;
/// The longest that a ready write waits for others to join its batch.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(1);

thread_local! {
    /// The `IoThread` that runs on this thread, if any.
    static CURRENT: OnceCell<Arc<IoThread>> = const { OnceCell::new() };
    static WRITE_BATCH: Cell<WriteBatch> = const { Cell::new(WriteBatch { round: 0, since: None, arrived: 0 }) };
}

/// The writes on a thread that are waiting to be submitted together.
#[derive(Clone, Copy)]
struct WriteBatch {
    /// Incremented each time a batch is released.
    round: u64,
    /// When the first write of the batch began to wait.
    since: Option<Instant>,
    /// Number of write requests that have arrived.
    arrived: u64,
}

/// Signals to this thread's current batch that another write is on its way.
pub(crate) fn announce_write() {
    WRITE_BATCH.set(WriteBatch { arrived: WRITE_BATCH.get().arrived + 1, ..WRITE_BATCH.get() });
}

/// Yields while more writes keep arriving on this thread, without using a timer. A commit wakes two threads, which
/// costs as much CPU as a write, and without batching the store would commit after every second write.
pub(crate) async fn wait_for_batch() {
    let is_busy = |io_thread: &Arc<IoThread>| io_thread.requests.load(Ordering::Relaxed) > 1;
    if !CURRENT.with(|current| current.get().is_some_and(is_busy)) {
        return;
    }
    let mut before = WRITE_BATCH.get();
    let since = *before.since.get_or_insert_with(Instant::now);
    WRITE_BATCH.set(before);
    loop {
        // Resumes after the thread's connections have been read.
        tokio::task::yield_now().await;
        let now = WRITE_BATCH.get();
        if now.round != before.round {
            return;
        }
        if now.arrived == before.arrived || since.elapsed() >= BATCH_DELAY_MAX {
            return WRITE_BATCH.set(WriteBatch { round: now.round + 1, since: None, ..now });
        }
        before = now;
    }
}

struct IoThread {
    runtime: Handle,
    connections: AtomicUsize,
    requests: AtomicUsize,
    /// A request may be blocking the thread.
    is_reserved: AtomicBool,
}

/// The pool of I/O threads. Dropping it stops them.
pub(crate) struct IoThreads {
    all: Vec<Arc<IoThread>>,
    /// The server's own runtime, for connections that get no I/O thread.
    fallback: Arc<IoThread>,
    ended: CancellationToken,
}

/// Counts a connection against its I/O thread until dropped.
pub(crate) struct ThreadAssignment(Arc<IoThread>);

/// Reserves the current I/O thread for its only request, which may block it, until dropped.
pub(crate) struct ExclusiveThread(Arc<IoThread>);

impl IoThread {
    fn new(runtime: Handle) -> Arc<Self> {
        let (connections, requests, is_reserved) = Default::default();
        Arc::new(Self { runtime, connections, requests, is_reserved })
    }

    fn start(ended: CancellationToken) -> std::io::Result<Arc<Self>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let io_thread = Self::new(runtime.handle().clone());
        let handle = Arc::clone(&io_thread);
        spawn_thread("api", move || {
            CURRENT.with(|io_thread| drop(io_thread.set(handle)));
            // Not in a task, which would count as other work and keep a sole request from reserving the thread.
            runtime.block_on(ended.run_until_cancelled(broadcast::follow()));
        })?;
        Ok(io_thread)
    }
}

impl ThreadAssignment {
    fn new(io_thread: &Arc<IoThread>) -> Self {
        io_thread.connections.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(io_thread))
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    pub(crate) fn begin_request(&self) {
        self.0.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn end_request(&self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for ThreadAssignment {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ExclusiveThread {
    /// Returns `None` if anything else may need the current thread.
    pub(crate) fn try_acquire() -> Option<Self> {
        let io_thread = CURRENT.with(|current| current.get().cloned())?;
        // Reserve before reading the counts. A new connection increments its count before it checks the reservation, so
        // at least one side sees the other.
        io_thread.is_reserved.store(true, Ordering::SeqCst);
        let guard = Self(io_thread);
        let io_thread = &guard.0;
        let is_shared = io_thread.connections.load(Ordering::SeqCst) > 1
            || io_thread.requests.load(Ordering::Relaxed) > 1
            || io_thread.runtime.metrics().num_alive_tasks() > 1;
        (!is_shared).then_some(guard)
    }
}

impl Drop for ExclusiveThread {
    fn drop(&mut self) {
        self.0.is_reserved.store(false, Ordering::SeqCst);
    }
}

impl IoThreads {
    /// Starts the threads. If that fails, connections are served on the caller's runtime.
    pub(crate) fn start() -> Self {
        let ended = CancellationToken::new();
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let started = (0..(processors / CPUS_PER_THREAD).clamp(1, THREADS_MAX)).map(|_| IoThread::start(ended.clone()));
        let all = started.collect::<Result<_, _>>().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to start I/O threads");
            Vec::new()
        });
        Self { all, fallback: IoThread::new(Handle::current()), ended }
    }

    /// Starts a thread that only accepts connections, until the guard is dropped. If that fails, returns the fallback.
    pub(crate) fn start_acceptor(&self) -> (Handle, DropGuard) {
        let ended = CancellationToken::new();
        let thread = IoThread::start(ended.clone()).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to start the thread that accepts connections");
            Arc::clone(&self.fallback)
        });
        (thread.runtime.clone(), ended.drop_guard())
    }

    /// Assigns a new connection to the thread with the fewest connections.
    pub(crate) fn assign(&self) -> ThreadAssignment {
        let io_thread = self.all.iter().min_by_key(|io_thread| io_thread.connections.load(Ordering::Relaxed));
        let assignment = ThreadAssignment::new(io_thread.unwrap_or(&self.fallback));
        if assignment.0.is_reserved.load(Ordering::SeqCst) { ThreadAssignment::new(&self.fallback) } else { assignment }
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries to reserve the thread from a task that runs on it.
    async fn try_acquire(assignment: &ThreadAssignment) -> Option<ExclusiveThread> {
        assignment.runtime().spawn(async { ExclusiveThread::try_acquire() }).await.expect("ran")
    }

    #[tokio::test]
    async fn only_a_sole_request_may_block_its_thread() {
        let mut io_threads = IoThreads::start();
        io_threads.all.truncate(1);
        let first = io_threads.assign();
        first.begin_request();
        let exclusive = try_acquire(&first).await.expect("the thread has no other work");
        let fallback = io_threads.assign();
        assert!(Arc::ptr_eq(&fallback.0, &io_threads.fallback), "new connections avoid a reserved thread");
        assert!(try_acquire(&fallback).await.is_none(), "the fallback runtime cannot be reserved");
        drop(exclusive);
        first.begin_request();
        assert!(try_acquire(&first).await.is_none(), "the connection has another request");
        first.end_request();
        let second = io_threads.assign();
        assert!(Arc::ptr_eq(&second.0, &first.0), "the reservation was released");
        assert!(try_acquire(&first).await.is_none(), "another connection needs the thread");
        drop(second);
        let upgraded = first.runtime().spawn(std::future::pending::<()>());
        assert!(try_acquire(&first).await.is_none(), "an upgraded stream outlives its connection");
        upgraded.abort();
        assert!(upgraded.await.is_err() && try_acquire(&first).await.is_some());
    }

    /// Runs `work` on a thread that has other requests.
    async fn on_busy_thread<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
        let io_threads = IoThreads::start();
        let assignment = io_threads.assign();
        assignment.begin_request();
        assignment.begin_request();
        let ended = tokio::time::timeout(Duration::from_secs(60), assignment.runtime().spawn(work)).await;
        ended.expect("in time").expect("ran")
    }

    #[tokio::test]
    async fn ready_writes_proceed_as_a_batch() {
        let order = on_busy_thread(async {
            let order = std::sync::Mutex::new(String::new());
            let write = async |name: char| {
                order.lock().expect("lock").push(name);
                wait_for_batch().await;
                order.lock().expect("lock").push('!');
            };
            futures::future::join_all("abc".chars().map(write)).await;
            order.into_inner().expect("lock")
        });
        assert_eq!(order.await, "abc!!!");
    }

    #[tokio::test]
    async fn batching_delay_is_bounded() {
        on_busy_thread(async {
            let flood = async {
                loop {
                    announce_write();
                    tokio::task::yield_now().await;
                }
            };
            let started = Instant::now();
            tokio::select! { biased; () = flood => {}, () = wait_for_batch() => {} }
            assert!(started.elapsed() >= BATCH_DELAY_MAX, "the batch waits for arriving writes");
        })
        .await;
    }
}
