//! Tells a slow member from a failed one.
//!
//! A read waits for the member's disk, so its delay alone proves nothing. Once a read is late, the member is pinged,
//! which needs no disk, and the other members are tried. The member is given up only if it has no leader, stays silent,
//! or another one does clearly better.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::endpoint::Endpoint;
use super::handle::Handle;
use super::session::Member;
use crate::StoreError;

/// A read counts as late after this time. It is also the interval of the checks.
const LATE_AFTER: Duration = Duration::from_secs(1);
/// Limit on a ping. Source: etcd's default limit on a request.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// A member that responds to pings is left for a quick one when a read is this late.
const STUCK_AFTER: Duration = Duration::from_secs(3);
/// A member is quick if connecting to it and reading takes no longer.
const QUICK_TIME_MAX: Duration = Duration::from_millis(300);
/// How often a long wait checks whether it is still worthwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs beside a read from `member`, and returns only if the member has failed.
pub(super) async fn failure(handle: &Handle, member: &Member) -> StoreError {
    let sent = Instant::now();
    sleep(LATE_AFTER).await;
    let is_silent = AtomicBool::new(true);
    let reason = tokio::select! {
        reason = ping(member, &is_silent) => reason,
        reason = compare(handle, member, sent, &is_silent) => reason,
    };
    member.failure(&reason)
}

/// Waits for `future` until `deadline`, and for as long as `is_worthwhile`.
pub(super) async fn wait_while<T>(
    is_worthwhile: impl Fn() -> bool,
    deadline: Instant,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = std::pin::pin!(future);
    loop {
        if let Ok(output) = timeout_at(deadline.min(Instant::now() + CHECK_INTERVAL), &mut future).await {
            return Some(output);
        }
        if Instant::now() >= deadline || !is_worthwhile() {
            return None;
        }
    }
}

/// Returns once the member has no leader or does not respond. `is_silent` tells whether a ping is overdue.
async fn ping(member: &Member, is_silent: &AtomicBool) -> String {
    loop {
        let mut ping = std::pin::pin!(timeout(SILENCE_MAX, member.client().ping()));
        let response = match timeout(LATE_AFTER, &mut ping).await {
            Ok(response) => response,
            Err(_) => {
                is_silent.store(true, Ordering::Relaxed);
                ping.await
            }
        };
        match response {
            Err(_) => return format!("no response within {SILENCE_MAX:?}"),
            Ok(Err(status)) if status.message() == "etcdserver: no leader" => return status.message().to_owned(),
            // A denial is a response too, and the read reports a broken connection.
            Ok(_) => is_silent.store(false, Ordering::Relaxed),
        }
        sleep(LATE_AFTER).await;
    }
}

/// Returns once another member serves a read while this one is silent or stuck.
async fn compare(handle: &Handle, member: &Member, sent: Instant, is_silent: &AtomicBool) -> String {
    // The first ping has a head start.
    sleep(QUICK_TIME_MAX).await;
    loop {
        let mut others = Endpoint::current(&handle.endpoints, &handle.options);
        let started = Instant::now();
        others.retain(|endpoint| endpoint.url != member.url);
        if let Ok(other) = Member::connect(&others, &handle.options, &handle.layout).await {
            let is_stuck = sent.elapsed() >= STUCK_AFTER && started.elapsed() <= QUICK_TIME_MAX;
            if is_stuck || is_silent.load(Ordering::Relaxed) {
                return format!("no response within {:.1?}, while {} responds", sent.elapsed(), other.url);
            }
            sleep(LATE_AFTER).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}
