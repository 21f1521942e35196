//! Values that a controller may not know yet, because a cache is cold, discovery is late or a read has failed.

use std::time::Duration;

use coracle_plan_core::Plan;

/// How soon a plan that lacked a value is made again.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A value that may not be known yet. That differs from an absent object, which is a known `None`.
///
/// No event announces that a value has become known. So the only way to read it also schedules the retry.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Lookup<T>(Option<T>);

impl<T> Lookup<T> {
    /// The result of a lookup that could have found the value.
    pub fn known(value: T) -> Self {
        Self(Some(value))
    }

    /// The result of a lookup that proves nothing.
    pub fn unknown() -> Self {
        Self(None)
    }

    /// Returns the value, or requeues `plan` if it is not known yet.
    pub fn or_retry(self, plan: &mut Plan) -> Option<T> {
        if self.0.is_none() {
            plan.requeue(RETRY_AFTER);
        }
        self.0
    }
}
