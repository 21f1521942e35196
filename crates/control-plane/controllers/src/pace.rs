//! Bounds the CPU time of reconciles that summarize many pods.
//!
//! After one, the object's next reconcile waits in proportion to its pods. So a change after a quiet time is written at once,
//! and a stream of changes takes the same share of a core whether the object has a hundred pods or a thousand.

use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_driver::Queue;

/// The wait for each pod of EndpointSlices and PodDisruptionBudgets.
pub(crate) const SUMMARY: Duration = Duration::from_micros(100);
/// The wait for each pod of Endpoints, which are written whole, and which the built-in components do not route by.
pub(crate) const ENDPOINTS: Duration = Duration::from_micros(500);
const PODS_MIN: u32 = 50;
/// Source: kube-proxy's `minSyncPeriod`.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

pub(crate) fn after(queue: &Queue<ObjectKey>, key: &ObjectKey, pods: usize, for_each: Duration) {
    let pods = u32::try_from(pods).unwrap_or(u32::MAX);
    if pods >= PODS_MIN {
        queue.pace(key.clone(), (for_each * pods).min(INTERVAL_MAX));
    }
}
