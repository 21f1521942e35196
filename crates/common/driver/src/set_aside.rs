//! Keys whose reconcile has panicked or exceeded its budget.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::Hash;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use coracle_budget::{Fault, SET_ASIDE};
use coracle_client::{Client, EventRecorder};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::Instant;

/// When an unchanged object is tried again, because the cause may have been in another one.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(5 * 60);

/// Finds the current version of a key's object.
pub(crate) type Lookup<K> = Box<dyn Fn(&K) -> Option<ObjectReference> + Send + Sync>;

/// The keys of one queue that are set aside.
pub(crate) struct SetAside<K> {
    pub(crate) lookup: OnceLock<Lookup<K>>,
    pub(crate) client: OnceLock<Client>,
    /// Started at the first fault.
    recorder: OnceLock<EventRecorder>,
    /// The version that failed, and when it is due again.
    keys: Mutex<HashMap<K, (Option<ObjectReference>, Instant)>>,
}

impl<K: Clone + Eq + Hash> SetAside<K> {
    pub(crate) fn new() -> Self {
        Self { lookup: OnceLock::new(), client: OnceLock::new(), recorder: OnceLock::new(), keys: Mutex::default() }
    }

    pub(crate) fn object(&self, key: &K) -> Option<ObjectReference> {
        self.lookup.get().and_then(|lookup| lookup(key))
    }

    /// Returns how long the key stays set aside, unless its `object` has changed.
    pub(crate) fn remaining(&self, key: &K, object: Option<&ObjectReference>) -> Option<Duration> {
        let mut keys = locked(&self.keys);
        let (failed, due) = keys.get(key)?;
        let left = due.saturating_duration_since(Instant::now());
        if failed.as_ref() == object && !left.is_zero() {
            return Some(left);
        }
        keys.remove(key);
        None
    }

    /// Sets the key aside, and reports that in the log and on its object.
    pub(crate) fn add(&self, controller: &str, key: &K, object: Option<ObjectReference>, fault: &Fault)
    where
        K: Display,
    {
        tracing::error!(controller, object = %key, %fault, "an object is set aside; others are not affected");
        if let (Some(object), Some(client)) = (&object, self.client.get()) {
            let recorder = self.recorder.get_or_init(|| EventRecorder::new(client, controller, ""));
            recorder.warning(object, SET_ASIDE, &format!("{controller} skips this object: {fault}"));
        }
        locked(&self.keys).insert(key.clone(), (object, Instant::now() + RETRY_AFTER));
    }
}
