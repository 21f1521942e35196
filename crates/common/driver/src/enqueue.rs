//! Maps informer changes to work queue keys.

use std::hash::Hash;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Change, Informer, reference_to};
use coracle_tasks::Task;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Queue;

impl Queue<ObjectKey> {
    /// Names the objects that the keys stand for. One that is set aside gets an Event, and is tried again when it changes.
    /// Only the first call counts.
    pub fn reconciles<K: Object>(&self, informer: &Informer<K>) {
        let objects = informer.clone();
        let lookup = move |key: &ObjectKey| objects.get_key(key).map(|object| reference_to(&*object));
        self.set_aside().lookup.get_or_init(|| Box::new(lookup));
    }
}

/// Enqueues the key of every changed object. These objects get the Event if their key is set aside.
pub fn enqueue_changes<K: Object>(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    informer: &Informer<K>,
    queue: &Queue<ObjectKey>,
) {
    queue.reconciles(informer);

    enqueue_mapped(tasks, stop, informer, queue, |change| vec![change.key.clone()]);
}

/// Enqueues the keys that `keys` returns for each change.
pub fn enqueue_mapped<K, Q>(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    informer: &Informer<K>,
    queue: &Queue<Q>,
    keys: impl Fn(&Change<K>) -> Vec<Q> + Send + Sync + 'static,
) where
    K: Object,
    Q: Clone + Eq + Hash + Send + Sync + 'static,
{
    enqueue_boxed(tasks, stop, informer, queue, Box::new(keys));
}

/// Compiled once per pair of types instead of once per closure.
fn enqueue_boxed<K: Object, Q: Clone + Eq + Hash + Send + Sync + 'static>(
    tasks: &TaskTracker,
    stop: &CancellationToken,
    informer: &Informer<K>,
    queue: &Queue<Q>,
    keys: Box<dyn Fn(&Change<K>) -> Vec<Q> + Send + Sync>,
) {
    let mut changes = informer.subscribe();
    let queue = queue.clone();
    let work = async move {
        loop {
            for change in changes.next().await {
                match coracle_budget::contain(|| keys(&change)) {
                    Ok(keys) => keys.into_iter().for_each(|key| queue.add(key)),
                    Err(fault) => {
                        tracing::error!(kind = K::KIND, object = %change.key, %fault, "a change is set aside")
                    }
                }
            }
        }
    };
    Task::until(format!("{} changes", K::KIND), stop, work).spawn_tracked(tasks);
}
