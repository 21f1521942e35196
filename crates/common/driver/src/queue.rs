//! The work queue. Source: `k8s.io/client-go/util/workqueue`.

use std::any::Any;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_backoff::Backoff;
use coracle_client::Client;
use coracle_client::metrics::{CountedQueue, Histogram, QUEUE_SECONDS, QueueCounts, register_queue};
use coracle_tasks::Clock;
use jiff::SignedDuration;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::set_aside::SetAside;
use crate::turns::Turns;

pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1000));
/// How often a queue with delayed keys looks for a jump of the wall clock.
const JUMP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The smallest change of the wall clock against the steady one that counts as a jump.
const JUMP_MIN: SignedDuration = SignedDuration::from_secs(1);
/// Caps delays, since user-supplied durations could overflow the clock.
const DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A work queue in which each key is queued at most once and processed by at most one worker. Clones share the queue.
///
/// Delays run on the monotonic clock, but many stand for a wall-clock deadline. So when the wall clock jumps, or the
/// machine wakes from a suspend, all delayed keys become due, and their plans compute new delays.
pub struct Queue<K> {
    shared: Arc<Shared<K>>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<K: Clone + Eq + Hash + 'static> Default for Queue<K> {
    fn default() -> Self {
        Self::new()
    }
}

struct Shared<K> {
    state: Mutex<State<K>>,
    wake: Notify,
    set_aside: SetAside<K>,
    clock: Clock,
}

struct State<K> {
    ready: Turns<K>,
    /// Keys in `ready`, or to be added to it when their worker finishes.
    dirty: HashSet<K>,
    /// Each with its namespace.
    working: HashMap<K, String>,
    /// Ordered by due time; the sequence number breaks ties.
    delayed: BTreeMap<(Instant, u64), K>,
    delayed_at: HashMap<K, (Instant, u64)>,
    delays: u64,
    /// The keys that are not to be processed again before a time.
    paced: HashMap<K, Instant>,
    /// The waiting keys that `paced` does not delay.
    urgent: HashSet<K>,
    failures: HashMap<K, u32>,
    retry_delay_max: Duration,
    /// How far the wall clock was ahead of the steady one after its last jump.
    clock_offset: SignedDuration,
    counts: Counts<K>,
}

/// Queue metrics.
struct Counts<K> {
    adds: u64,
    retries: u64,
    /// When each waiting key was queued.
    waiting: HashMap<K, Instant>,
    /// When processing of each key began.
    working: HashMap<K, Instant>,
    waited: Histogram,
    worked: Histogram,
}

impl<K: Clone + Eq + Hash> Counts<K> {
    fn new() -> Self {
        let times = Histogram::new(&QUEUE_SECONDS);
        let waiting = HashMap::new();
        let working = HashMap::new();
        Self { adds: 0, retries: 0, waiting, working, waited: times.clone(), worked: times }
    }

    fn added(&mut self, key: &K) {
        self.adds += 1;
        self.waiting.entry(key.clone()).or_insert_with(Instant::now);
    }

    fn taken(&mut self, key: &K) {
        let now = Instant::now();
        if let Some(since) = self.waiting.remove(key) {
            self.waited.took(now - since);
        }
        self.working.insert(key.clone(), now);
    }

    fn done(&mut self, key: &K) {
        if let Some(since) = self.working.remove(key) {
            self.worked.took(since.elapsed());
        }
    }
}

impl<K: Send + Eq + Hash> CountedQueue for Shared<K> {
    fn counts(&self) -> QueueCounts {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = &state.counts;
        let times = || counts.working.values().map(Instant::elapsed);
        QueueCounts {
            adds: counts.adds,
            retries: counts.retries,
            depth: state.ready.len(),
            unfinished: times().sum(),
            longest: times().max().unwrap_or_default(),
            waited: counts.waited.clone(),
            worked: counts.worked.clone(),
        }
    }
}

impl<K: Clone + Eq + Hash + 'static> Queue<K> {
    /// Creates an empty queue.
    #[must_use]
    pub fn new() -> Self {
        Self::with_clock(Clock::system())
    }

    /// Creates a queue whose reconciles get their time from `clock`.
    #[must_use]
    pub fn with_clock(clock: Clock) -> Self {
        let state = State {
            clock_offset: clock.now().duration_since(clock.steady()),
            ready: Turns::new(),
            dirty: HashSet::new(),
            working: HashMap::new(),
            delayed: BTreeMap::new(),
            delayed_at: HashMap::new(),
            delays: 0,
            paced: HashMap::new(),
            urgent: HashSet::new(),
            failures: HashMap::new(),
            retry_delay_max: BACKOFF.max,
            counts: Counts::new(),
        };
        Self {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                wake: Notify::new(),
                set_aside: SetAside::new(),
                clock,
            }),
        }
    }

    /// Names the client that records an Event on each object that is set aside. Without one, that is only logged.
    pub fn report_through(&self, client: &Client) {
        self.shared.set_aside.client.get_or_init(|| client.clone());
    }

    pub(crate) fn set_aside(&self) -> &SetAside<K> {
        &self.shared.set_aside
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.shared.clock
    }

    fn state(&self) -> MutexGuard<'_, State<K>> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Exports the queue's metrics under its controller's name.
    pub(crate) fn register(&self, name: &str)
    where
        K: Send + 'static,
    {
        register_queue(name, &self.shared);
    }

    /// Enqueues the key.
    pub fn add(&self, key: K) {
        self.state().add(key);
        self.shared.wake.notify_one();
    }

    /// Enqueues a key that does not name its namespace, to wait for that namespace's turn.
    pub fn add_for(&self, namespace: &str, key: K) {
        self.state().add_for(namespace, key);
        self.shared.wake.notify_one();
    }

    /// Enqueues the key after a delay, unless it is already due earlier.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        self.state().add_at(key, Instant::now() + delay.min(DELAY_MAX));
        self.shared.wake.notify_one();
    }

    /// Makes the changes of the next `interval` share one reconcile at its end. The key's worker calls this.
    pub fn pace(&self, key: K, interval: Duration) {
        let mut state = self.state();
        let now = Instant::now();
        state.paced.retain(|_, until| *until > now);
        state.paced.insert(key, now + interval.min(DELAY_MAX));
    }

    /// Enqueues the key without the delay of [`Self::pace`], even if its worker has yet to call that.
    pub fn add_urgent(&self, key: K) {
        let mut state = self.state();
        state.urgent.insert(key.clone());
        state.add(key);
        drop(state);
        self.shared.wake.notify_one();
    }

    /// Lowers the longest delay of [`Self::retry`], which is 1,000 s by default.
    pub fn limit_retry_delay(&self, max: Duration) {
        self.state().retry_delay_max = max;
    }

    /// Records a failure and requeues the key with exponential backoff.
    pub fn retry(&self, key: K) -> Duration {
        let delay = {
            let mut state = self.state();
            state.counts.retries += 1;
            let failures = state.failures.entry(key.clone()).or_default();
            *failures = failures.saturating_add(1);
            BACKOFF.delay(*failures).min(state.retry_delay_max)
        };
        self.add_after(key, delay);
        delay
    }

    /// Resets the key's backoff.
    pub fn forget(&self, key: &K) {
        self.state().failures.remove(key);
    }

    /// Waits for the next key. The caller must then call [`Self::done`]. Cancel safe.
    pub async fn next(&self) -> K {
        loop {
            let due = {
                let mut state = self.state();
                let now = Instant::now();
                state.follow(self.clock());
                state.promote(now);
                if let Some(key) = state.take() {
                    state.urgent.remove(&key);
                    return key;
                }
                state.shrink();
                state.delayed.first_key_value().map(|((due, _), _)| (*due).min(now + JUMP_CHECK_INTERVAL))
            };
            let woken = self.shared.wake.notified();
            match due {
                Some(due) => drop(tokio::time::timeout_at(due, woken).await),
                None => woken.await,
            }
        }
    }

    /// Marks the key as processed.
    pub fn done(&self, key: &K) {
        let mut state = self.state();
        let namespace = state.working.remove(key).unwrap_or_default();
        state.counts.done(key);
        if state.dirty.contains(key) {
            if let Some(until) = state.paced_until(key) {
                state.dirty.remove(key);
                state.add_at(key.clone(), until);
            } else {
                state.ready.push(&namespace, key.clone());
            }
            drop(state);
            self.shared.wake.notify_one();
        }
    }
}

impl<K: Clone + Eq + Hash + 'static> State<K> {
    fn add(&mut self, key: K) {
        let namespace = namespace_of(&key).to_owned();
        self.add_for(&namespace, key);
    }

    fn paced_until(&self, key: &K) -> Option<Instant> {
        self.paced.get(key).copied().filter(|until| *until > Instant::now() && !self.urgent.contains(key))
    }

    fn add_for(&mut self, namespace: &str, key: K) {
        if let Some(until) = self.paced_until(&key) {
            return self.add_at(key, until);
        }
        if let Some(at) = self.delayed_at.remove(&key) {
            self.delayed.remove(&at);
        }
        if !self.dirty.insert(key.clone()) {
            return;
        }
        self.counts.added(&key);
        if self.working.contains_key(&key) {
            return;
        }
        self.ready.push(namespace, key);
    }

    fn add_at(&mut self, key: K, due: Instant) {
        if self.dirty.contains(&key) && !self.working.contains_key(&key) {
            return;
        }
        if let Some(&before) = self.delayed_at.get(&key) {
            if before.0 <= due {
                return;
            }
            self.delayed.remove(&before);
        }
        self.delays += 1;
        let at = (due, self.delays);
        self.delayed.insert(at, key.clone());
        self.delayed_at.insert(key, at);
    }

    /// After a jump, requeues every key whose plan saw the old time.
    fn follow(&mut self, clock: &Clock) {
        let offset = clock.now().duration_since(clock.steady());
        if (offset - self.clock_offset).abs() >= JUMP_MIN {
            self.clock_offset = offset;
            let keys: Vec<K> = self.delayed.values().chain(self.working.keys()).cloned().collect();
            keys.into_iter().for_each(|key| self.add(key));
        }
    }

    fn promote(&mut self, now: Instant) {
        while let Some(entry) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let key = entry.remove();
            self.delayed_at.remove(&key);
            self.add(key);
        }
    }

    /// Frees the capacity that a burst has left. The margin keeps a steady load from resizing the tables.
    fn shrink(&mut self) {
        let with_margin = |len: usize| 4 * len + 3;
        self.dirty.shrink_to(with_margin(self.dirty.len()));
        self.delayed_at.shrink_to(with_margin(self.delayed_at.len()));
        self.failures.shrink_to(with_margin(self.failures.len()));
        self.counts.waiting.shrink_to(with_margin(self.counts.waiting.len()));
    }

    fn take(&mut self) -> Option<K> {
        let workers_of = |namespace: &str| self.working.values().filter(|other| *other == namespace).count();
        let (namespace, key) = self.ready.pop(workers_of)?;
        self.dirty.remove(&key);
        self.working.insert(key.clone(), namespace);
        self.counts.taken(&key);
        Some(key)
    }
}

/// Returns the namespace of an [`ObjectKey`]. It is empty for a cluster-scoped object, and for other types of key.
pub(crate) fn namespace_of(key: &dyn Any) -> &str {
    key.downcast_ref::<ObjectKey>().map_or("", |key| &key.namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deduplicates_and_requeues_dirty_keys() {
        let queue = Queue::with_clock(Clock::simulated(jiff::Timestamp::UNIX_EPOCH));
        queue.add("a");
        queue.add("b");
        queue.add("a");
        assert_eq!(queue.next().await, "a");
        queue.add("a");
        assert_eq!(queue.next().await, "b");
        queue.done(&"b");
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
        let counts = queue.shared.counts();
        assert_eq!((counts.adds, counts.depth, counts.waited.count(), counts.worked.count()), (3, 0, 3, 2));
        queue.done(&"a");
        assert!(tokio::time::timeout(Duration::from_secs(1), queue.next()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_wall_clock_ends_delays() {
        for (hours, seconds) in [(0, 3600), (8, 10), (-8, 10)] {
            let clock = Clock::simulated(jiff::Timestamp::UNIX_EPOCH);
            let queue = Queue::with_clock(clock.clone());
            queue.add_after("a", Duration::from_secs(3600));
            tokio::join!(queue.next(), async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                clock.jump(SignedDuration::from_hours(hours));
            });
            assert_eq!(clock.steady().as_second(), seconds, "a jump of {hours} h");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_earliest_delay_and_doubles_backoff() {
        let queue = Queue::with_clock(Clock::simulated(jiff::Timestamp::UNIX_EPOCH));
        let start = Instant::now();
        queue.add_after("a", Duration::MAX);
        queue.add_after("a", Duration::from_secs(9));
        queue.add_after("a", Duration::from_secs(3));
        queue.add_after("a", Duration::from_secs(5));
        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed().as_secs(), 3);
        queue.done(&"a");
        let delays: Vec<u128> = (0..4).map(|_| queue.retry("b").as_millis()).collect();
        assert_eq!(delays, [5, 10, 20, 40]);
        queue.forget(&"b");
        assert_eq!(queue.retry("b").as_millis(), 5);
        assert_eq!(queue.next().await, "b");
    }

    #[tokio::test]
    async fn namespaces_share_the_workers() {
        let queue = Queue::new();
        (0..100).for_each(|number| queue.add(ObjectKey::new("busy", number.to_string())));
        // Alone, a namespace gets every worker.
        assert_eq!([queue.next().await.name, queue.next().await.name], ["0", "1"]);

        for (namespace, name) in [("a", "0"), ("a", "1"), ("b", "0")] {
            queue.add(ObjectKey::new(namespace, name));
        }
        for expected in ["a/0", "b/0", "a/1", "busy/2"] {
            let key = queue.next().await;
            assert_eq!(key.to_string(), expected);
            queue.done(&key);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_a_paced_key_waits_and_is_not_lost() {
        let queue = Queue::new();
        let interval = Duration::from_millis(100);
        queue.add(1);
        queue.next().await;
        for moment in 0..3 {
            let start = Instant::now();
            let change_at = |now| (now == moment).then(|| queue.add(1));
            change_at(0);
            queue.pace(1, interval);
            change_at(1);
            queue.done(&1);
            change_at(2);

            queue.add(2);
            assert_eq!((queue.next().await, start.elapsed()), (2, Duration::ZERO));
            queue.done(&2);
            assert_eq!((queue.next().await, start.elapsed()), (1, interval));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_change_of_a_paced_key_does_not_wait() {
        let queue = Queue::new();
        let interval = Duration::from_millis(100);
        queue.add(1);
        queue.next().await;
        for (moment, wait) in [(0, Duration::ZERO), (1, Duration::ZERO), (2, Duration::ZERO), (3, interval)] {
            let start = Instant::now();
            let change_at = |now| (now == moment).then(|| queue.add_urgent(1));
            change_at(0);
            queue.pace(1, interval);
            queue.add(1);
            change_at(1);
            queue.done(&1);
            change_at(2);

            assert_eq!((queue.next().await, start.elapsed()), (1, wait));
        }
    }
}
