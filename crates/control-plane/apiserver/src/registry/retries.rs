//! Lets the writes that lost a race for one object retry in turn.
//!
//! If they all retried at once, only one would win each round: the work would be quadratic, and the last ones would run out
//! of attempts.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use coracle_store::Key;
use coracle_tasks::locked;
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

/// The queue of each contended object. The requests in flight limit their number.
#[derive(Default)]
pub(crate) struct Retries(Mutex<HashMap<Key, Weak<Queue<()>>>>);

impl Retries {
    /// Waits until the earlier retries for `key` have dropped their guards.
    pub(super) async fn turn(&self, key: Key) -> OwnedMutexGuard<()> {
        self.queue(key).lock_owned().await
    }

    fn queue(&self, key: Key) -> Arc<Queue<()>> {
        let mut queues = locked(&self.0);
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(Queue::new(()));
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}
