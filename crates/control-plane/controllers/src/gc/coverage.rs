//! What the monitors have yet to discover or list. Until they have, a missing resource or object proves nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api_meta::Gvr;
use tokio::time::Instant;

/// How long the collector waits for one resource. A broken APIService or conversion webhook must not stop it for good.
pub const SYNC_MAX: Duration = Duration::from_secs(30);

/// The gaps in the ownership graph.
pub struct Coverage {
    /// Since when discovery is due, or has failed for a group.
    pub undiscovered_since: Option<Instant>,
    /// The monitors that lack their first list, and when they started.
    pub unlisted: BTreeMap<Gvr, Instant>,
}

impl Default for Coverage {
    fn default() -> Self {
        Self { undiscovered_since: Some(Instant::now()), unlisted: BTreeMap::new() }
    }
}

impl Coverage {
    /// Returns whether there is a gap that is still worth waiting for.
    pub fn is_catching_up(&self) -> bool {
        self.unlisted.values().chain(&self.undiscovered_since).any(|since| since.elapsed() < SYNC_MAX)
    }
}
