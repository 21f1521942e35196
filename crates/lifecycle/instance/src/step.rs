//! The steps that a start reports.

use std::time::Instant;

/// A completed step of the start-up.
#[derive(Debug, Clone)]
pub struct Step {
    /// What has started, such as `API server`.
    pub name: &'static str,
    /// When it was complete.
    pub at: Instant,
    /// Its address or a similar fact, for the user.
    pub detail: String,
}

impl Step {
    /// Returns a step that is complete now.
    pub fn done(name: &'static str, detail: String) -> Self {
        Self { name, at: Instant::now(), detail }
    }
}
