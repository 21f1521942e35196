//! Guard keys, which serialize decisions that depend on several objects across API servers.
//!
//! A request reads the guard, then decides, then commits with the condition that the guard is unchanged and rewrites
//! it. Of two requests that did not see each other's write, only one commits. Guards hold no data.
//!
//! The Services and CRDs remain the only record of what is taken.

use std::time::Duration;

use coracle_store::{Condition, Content, Expectation, Key, Store, Write};

/// No resource has this name.
const GUARDS: &str = "_guards";
/// Far longer than a request, which must not find a guard absent both before and after the write of another.
const TTL: Duration = Duration::from_secs(3600);

/// Conditions and writes to commit with an object.
#[derive(Default)]
pub(crate) struct SideEffects {
    pub expect: Vec<Expectation>,
    pub writes: Vec<Write>,
}

impl SideEffects {
    /// Adds the guard `name`. Call this before reading what it guards.
    pub(crate) fn guard(&mut self, store: &dyn Store, name: &str) {
        self.put_guard(store, name, None);
    }

    /// Like [`Self::guard`], for a name that users choose and may never use again.
    pub(crate) fn expiring_guard(&mut self, store: &dyn Store, name: &str) {
        self.put_guard(store, name, Some(TTL));
    }

    fn put_guard(&mut self, store: &dyn Store, name: &str, ttl: Option<Duration>) {
        let key = Key::new(GUARDS, name);
        if self.expect.iter().all(|expectation| expectation.key != key) {
            self.put_if_unchanged(store, Write::Put { key, content: Content::default(), ttl });
        }
    }

    /// Adds a write, on the condition that its key stays as it is now.
    pub(crate) fn put_if_unchanged(&mut self, store: &dyn Store, write: Write) {
        let condition = Condition::unchanged(store.local_get(write.key()).as_deref());
        self.expect.push(Expectation { key: write.key().clone(), condition });
        self.writes.push(write);
    }
}
