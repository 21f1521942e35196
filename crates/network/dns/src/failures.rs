//! Remembers the upstream servers that keep failing, for `coracle status`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_resolve::{Nameserver, ResolvConf};
use coracle_tasks::locked;
use tokio::sync::Notify;

/// Servers that get no more queries may no longer be in use.
const FAILURE_LIFETIME: Duration = Duration::from_secs(120);
/// One slow name is no outage of the servers.
const FAILURES_MIN: u32 = 3;
/// The host has one list of servers, and each forwarded domain another.
const LISTS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Failures {
    lists: Mutex<Vec<Failing>>,
    has_failed: Notify,
}

struct Failing {
    servers: Vec<Nameserver>,
    /// Since the last response.
    count: u32,
    last: Instant,
}

impl Failures {
    /// Records whether any server of `conf` has responded to a query without an error. It may have no server.
    pub(crate) fn record(&self, conf: &ResolvConf, has_responded: bool, now: Instant) {
        let mut lists = locked(&self.lists);
        let known = lists.iter().position(|failing| failing.servers == conf.nameservers);
        let count = known.map_or(0, |index| lists.swap_remove(index).count);
        if !has_responded && lists.len() < LISTS_MAX {
            lists.push(Failing { servers: conf.nameservers.clone(), count: count.saturating_add(1), last: now });
            self.has_failed.notify_one();
        }
    }

    /// Returns the lists of servers that keep failing.
    pub(crate) fn lasting(&self, now: Instant) -> Vec<Vec<Nameserver>> {
        let mut lists = locked(&self.lists);
        lists.retain(|failing| now.saturating_duration_since(failing.last) < FAILURE_LIFETIME);
        let lasting = lists.iter().filter(|failing| failing.count >= FAILURES_MIN);
        lasting.map(|failing| failing.servers.clone()).collect()
    }

    /// Waits for a failure, or returns at once if there was one since the last call.
    pub(crate) async fn next(&self) {
        self.has_failed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_fail_until_they_respond_or_get_no_more_queries() {
        let [host, domain] =
            ["192.0.2.1", "192.0.2.2"].map(|address| ResolvConf::parse(&format!("nameserver {address}")));
        let failures = Failures::default();
        let now = Instant::now();
        for _ in 0..FAILURES_MIN {
            assert!(failures.lasting(now).is_empty());
            failures.record(&host, false, now);
            failures.record(&domain, false, now);
        }
        assert_eq!(failures.lasting(now).len(), 2);

        failures.record(&host, true, now);
        assert_eq!(failures.lasting(now), [domain.nameservers]);
        assert!(failures.lasting(now + FAILURE_LIFETIME).is_empty());
    }
}
