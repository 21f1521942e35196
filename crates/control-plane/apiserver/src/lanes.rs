//! The threads that answer connections.
//!
//! Each has its connections to itself: what goes on there wakes one thread, which finds its memory warm, and nobody looks for
//! work that others took. What takes long goes to the runtime that the server was made in, so that it holds nobody up. A request
//! that is alone in its thread may: then it waits for the disk itself, and whoever connects meanwhile is answered elsewhere.
//! Writes that are not alone go to the store together, when the thread has no more of them to work on.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

/// One for every two processors, as the others have work of their own.
const PROCESSORS_EACH: usize = 2;
const LANES_MAX: usize = 8;
/// However many writes follow each other, those that are ready go on after so long.
const GATHERING_TIME_MAX: Duration = Duration::from_millis(1);

thread_local! {
    /// The lane that the thread is of.
    static OWN: OnceCell<Arc<Lane>> = const { OnceCell::new() };
    static GATHERING: Cell<Gathering> = const { Cell::new(Gathering { round: 0, since: None, arrived: 0 }) };
}

/// The writes of a thread that wait for each other.
#[derive(Clone, Copy)]
struct Gathering {
    /// One more each time that they go on.
    round: u64,
    /// When the first one began to wait.
    since: Option<Instant>,
    /// Counts the requests that came to write.
    arrived: u64,
}

/// Tells the writes that wait in this thread of one more that will soon be ready.
pub(crate) fn announce_write() {
    GATHERING.set(Gathering { arrived: GATHERING.get().arrived + 1, ..GATHERING.get() });
}

/// Waits while more writes come to this thread, never for a clock. A commit costs two threads their sleep, as much CPU as a
/// write itself, and the store would begin one for every second write.
pub(crate) async fn gather() {
    let is_crowded = |lane: &Arc<Lane>| lane.requests.load(Ordering::Relaxed) > 1;
    if !OWN.with(|own| own.get().is_some_and(is_crowded)) {
        return;
    }
    let mut before = GATHERING.get();
    let since = *before.since.get_or_insert_with(Instant::now);
    GATHERING.set(before);
    loop {
        // Comes back when the connections of the thread were read.
        tokio::task::yield_now().await;
        let now = GATHERING.get();
        if now.round != before.round {
            return;
        }
        if now.arrived == before.arrived || since.elapsed() >= GATHERING_TIME_MAX {
            return GATHERING.set(Gathering { round: now.round + 1, since: None, ..now });
        }
        before = now;
    }
}

struct Lane {
    runtime: Handle,
    connections: AtomicUsize,
    requests: AtomicUsize,
    /// A request may hold it up.
    is_held: AtomicBool,
}

/// They end when this is dropped.
pub(crate) struct Lanes {
    all: Vec<Arc<Lane>>,
    /// Where the server runs, for connections that find no thread.
    elsewhere: Arc<Lane>,
    ended: CancellationToken,
}

/// A connection's place in a lane until it is dropped.
pub(crate) struct Place(Arc<Lane>);

/// A request that has its thread to itself, which is held for it until this is dropped.
pub(crate) struct Alone(Arc<Lane>);

impl Lane {
    fn new(runtime: Handle) -> Arc<Self> {
        let (connections, requests, is_held) = Default::default();
        Arc::new(Self { runtime, connections, requests, is_held })
    }

    fn start(ended: CancellationToken) -> std::io::Result<Arc<Self>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let lane = Self::new(runtime.handle().clone());
        let own = Arc::clone(&lane);
        thread::Builder::new().name("api".to_owned()).spawn(move || {
            OWN.with(|lane| drop(lane.set(own)));
            runtime.block_on(ended.cancelled());
        })?;
        Ok(lane)
    }
}

impl Place {
    fn new(lane: &Arc<Lane>) -> Self {
        lane.connections.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(lane))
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

impl Drop for Place {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Alone {
    /// `None` where anybody else may need the thread that runs this.
    pub(crate) fn find() -> Option<Self> {
        let lane = OWN.with(|own| own.get().cloned())?;
        // Held before it is counted, and a new connection counts itself before it looks: one of the two sees the other.
        lane.is_held.store(true, Ordering::SeqCst);
        let own = Self(lane);
        let lane = &own.0;
        let others = lane.connections.load(Ordering::SeqCst) > 1
            || lane.requests.load(Ordering::Relaxed) > 1
            || lane.runtime.metrics().num_alive_tasks() > 1;
        (!others).then_some(own)
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        self.0.is_held.store(false, Ordering::SeqCst);
    }
}

impl Lanes {
    /// Where no thread can be had, connections are answered where the caller runs.
    pub(crate) fn start() -> Self {
        let ended = CancellationToken::new();
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let started = (0..(processors / PROCESSORS_EACH).clamp(1, LANES_MAX)).map(|_| Lane::start(ended.clone()));
        let all = started.collect::<Result<_, _>>().unwrap_or_else(|error| {
            tracing::warn!(%error, "start threads for connections");
            Vec::new()
        });
        Self { all, elsewhere: Lane::new(Handle::current()), ended }
    }

    /// A place in the lane that has the fewest connections.
    pub(crate) fn enter(&self) -> Place {
        let lane = self.all.iter().min_by_key(|lane| lane.connections.load(Ordering::Relaxed));
        let place = Place::new(lane.unwrap_or(&self.elsewhere));
        if place.0.is_held.load(Ordering::SeqCst) { Place::new(&self.elsewhere) } else { place }
    }
}

impl Drop for Lanes {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks in a task of the connection's thread.
    async fn find(place: &Place) -> Option<Alone> {
        place.runtime().spawn(async { Alone::find() }).await.expect("ran")
    }

    #[tokio::test]
    async fn only_who_is_alone_may_hold_up_a_thread() {
        let mut lanes = Lanes::start();
        lanes.all.truncate(1);
        let first = lanes.enter();
        first.begin_request();
        let alone = find(&first).await.expect("nobody else is there");
        let elsewhere = lanes.enter();
        assert!(Arc::ptr_eq(&elsewhere.0, &lanes.elsewhere), "who comes meanwhile does not wait");
        assert!(find(&elsewhere).await.is_none(), "other work goes on there");
        drop(alone);
        first.begin_request();
        assert!(find(&first).await.is_none(), "another request of the same connection runs");
        first.end_request();
        let second = lanes.enter();
        assert!(Arc::ptr_eq(&second.0, &first.0), "there is room again");
        assert!(find(&first).await.is_none(), "another connection needs the thread");
        drop(second);
        let upgraded = first.runtime().spawn(std::future::pending::<()>());
        assert!(find(&first).await.is_none(), "a stream goes on after its connection");
        upgraded.abort();
        assert!(upgraded.await.is_err() && find(&first).await.is_some());
    }

    /// Runs `work` in a thread that has other requests.
    async fn in_a_crowd<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
        let lanes = Lanes::start();
        let place = lanes.enter();
        place.begin_request();
        place.begin_request();
        let ended = tokio::time::timeout(Duration::from_secs(60), place.runtime().spawn(work)).await;
        ended.expect("in time").expect("ran")
    }

    #[tokio::test]
    async fn writes_that_are_ready_go_on_together() {
        let order = in_a_crowd(async {
            let order = std::sync::Mutex::new(String::new());
            let write = async |name: char| {
                order.lock().expect("lock").push(name);
                gather().await;
                order.lock().expect("lock").push('!');
            };
            futures::future::join_all("abc".chars().map(write)).await;
            order.into_inner().expect("lock")
        });
        assert_eq!(order.await, "abc!!!");
    }

    #[tokio::test]
    async fn writes_without_end_hold_none_up() {
        in_a_crowd(async {
            let flood = async {
                loop {
                    announce_write();
                    tokio::task::yield_now().await;
                }
            };
            let begun = Instant::now();
            tokio::select! { biased; () = flood => {}, () = gather() => {} }
            assert!(begun.elapsed() >= GATHERING_TIME_MAX, "it waits for those that come");
        })
        .await;
    }
}
