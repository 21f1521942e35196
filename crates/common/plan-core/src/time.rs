//! Timestamp and duration helpers.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Truncates to whole seconds, the precision of API timestamps.
#[must_use]
pub fn seconds(now: Timestamp) -> Time {
    Time(Timestamp::from_second(now.as_second()).unwrap_or(now))
}

/// Returns the time from `earlier` to `later`, or zero if it is negative.
#[must_use]
pub fn since(earlier: Timestamp, later: Timestamp) -> Duration {
    later.duration_since(earlier).try_into().unwrap_or_default()
}

/// Returns the time until `earlier + span`, or `None` if that has passed.
#[must_use]
pub fn left(earlier: Timestamp, span: Duration, now: Timestamp) -> Option<Duration> {
    let left = span.checked_sub(since(earlier, now))?;
    (!left.is_zero()).then_some(left)
}

/// Converts a count of seconds from an API field. A negative one becomes zero.
#[must_use]
pub fn from_seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or_default())
}
