//! Decides from the attempts of the last week whether a certificate may be ordered. It stays below the limits of Let's
//! Encrypt, and divides those of the account among namespaces. At another CA it only stops loops, in periods that fit the
//! life of the certificate. Times are in seconds since 1970.

use coracle_api_meta::{ObjectExt as _, fnv};
use coracle_api_types::k8s_openapi::jiff::Timestamp;
use coracle_fair_share::Shares;
use coracle_plan_routes::acme::Wanted;
use serde::{Deserialize, Serialize};

/// Shorter than the first delay, after which an attempt that has not ended counts as failed.
pub(super) const ORDER_SECONDS_MAX: i64 = 240;

const HOUR: i64 = 3600;
const WEEK: i64 = 7 * 24 * HOUR;
const FIRST_DELAY: i64 = 300;
const DELAY_MAX: i64 = 6 * HOUR;
const FAILURES_PER_HOUR_MAX: usize = 4;
const DUPLICATES_PER_WEEK_MAX: usize = 5;
const ORDERS_PER_THREE_HOURS_MAX: u64 = 250;
/// However short a certificate's life, limits count this many seconds, and delays last them.
const PERIOD_MIN: i64 = 5;
/// The attempts for the same names that are remembered at another CA. More failures do not lengthen the delay.
const SAME_NAMES_MAX: usize = 12;
const MESSAGE_CHARS_MAX: usize = 400;
/// Below the 1 MiB of a Secret.
const BYTES_MAX: u64 = 800 << 10;

/// Oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct History(Vec<Attempt>);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Attempt {
    at: i64,
    namespace: String,
    /// The hashes of the names.
    hosts: Vec<u32>,
    /// The hash of the UIDs and generations of the objects that ask.
    revision: u32,
    has_ended: bool,
    failure: Option<String>,
    /// From the CA's `Retry-After`.
    retry_at: i64,
    /// Whether it failed at the account, as any other order would have.
    affects_all: bool,
    /// Set for another CA than Let's Encrypt: the life of the certificate that is renewed, or a week.
    #[serde(skip)]
    lifetime: Option<i64>,
    /// Whether the CA has asked for this renewal, which Let's Encrypt exempts from its weekly limit.
    #[serde(skip)]
    is_advised: bool,
}

impl Attempt {
    pub fn new(namespace: &str, wanted: &Wanted, now: i64) -> Self {
        let hash = |text: &String| fnv::hash64(&[text.as_bytes()]) as u32;
        let versions =
            wanted.items.iter().map(|it| format!("{} {}", it.value.uid(), it.value["metadata"]["generation"]));
        Attempt {
            at: now,
            namespace: namespace.to_owned(),
            hosts: wanted.hosts.iter().map(hash).collect(),
            revision: hash(&versions.collect()),
            failure: Some("the order was interrupted".to_owned()),
            ..Attempt::default()
        }
    }

    /// `lifetime` is that of the certificate that is renewed.
    pub fn at_server(self, server: &str, lifetime: Option<i64>, is_advised: bool) -> Self {
        let host = server.parse::<http::Uri>().ok().and_then(|uri| Some(uri.host()?.to_ascii_lowercase()));
        let is_lets_encrypt = host.is_some_and(|host| host.ends_with(".api.letsencrypt.org"));
        Attempt { lifetime: (!is_lets_encrypt).then(|| lifetime.unwrap_or(WEEK)), is_advised, ..self }
    }

    /// Returns the delay after one failure.
    pub fn first_delay(&self) -> i64 {
        self.shortened(FIRST_DELAY, 12)
    }

    /// Returns `seconds`, or that part of the certificate's life if it is shorter.
    fn shortened(&self, seconds: i64, divisor: i64) -> i64 {
        self.lifetime.map_or(seconds, |lifetime| (lifetime / divisor).clamp(PERIOD_MIN, seconds))
    }

    fn has_names_of(&self, other: &Attempt) -> bool {
        self.namespace == other.namespace && self.hosts == other.hosts
    }

    /// An upper bound of its size in JSON.
    fn bytes(&self) -> u64 {
        (200 + 11 * self.hosts.len() + 2 * self.failure.as_ref().map_or(0, String::len)) as u64
    }
}

impl History {
    /// Also forgets what a clock that was far ahead has recorded, which would hold up all renewals.
    pub fn prune(&mut self, now: i64) {
        self.0.retain(|attempt| (now - WEEK..now + 24 * HOUR).contains(&attempt.at));
    }

    /// Returns `None` if the attempt may begin. Otherwise it has the reason, unless it only waits for its turn.
    pub fn delay(&self, new: &Attempt) -> Option<Option<String>> {
        let running = self.0.last().filter(|last| !last.has_ended && new.at < last.at + FIRST_DELAY);
        if running.is_some_and(|running| running.hosts == new.hosts) {
            return Some(None);
        }

        if let Some((time, why)) = self.limits(new).into_iter().flatten().filter(|(time, _)| *time > new.at).max() {
            return Some(Some(format!(
                "{why}; the next attempt is at {}",
                Timestamp::from_second(time).unwrap_or_default()
            )));
        }
        if !self.has_room(new) {
            return Some(Some("the namespace has had its share of the cluster's orders, and waits".to_owned()));
        }
        running.map(|_| None)
    }

    /// Returns when the last order began that got a certificate for the names of this attempt.
    pub fn last_success(&self, new: &Attempt) -> Option<i64> {
        self.0.iter().rfind(|old| old.has_names_of(new) && old.failure.is_none()).map(|old| old.at)
    }

    pub fn last_turn(&self, namespace: &str) -> Option<usize> {
        self.0.iter().rposition(|attempt| attempt.namespace == namespace)
    }

    pub fn begin(&mut self, attempt: Attempt) {
        // Those never reached an order, and a long outage of the CA must not use up a namespace's share.
        self.0.retain(|attempt| !attempt.affects_all);
        self.0.push(attempt);
    }

    pub fn end(&mut self, failure: Option<&str>, retry_at: i64, affects_all: bool) {
        let Some(attempt) = self.0.last_mut() else { return };
        attempt.has_ended = true;
        attempt.failure =
            failure.map(|text| text.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect());
        attempt.retry_at = retry_at.min(attempt.at + WEEK);
        attempt.affects_all = affects_all;

        if attempt.lifetime.is_some() {
            let last = attempt.clone();
            self.forget_before(&last);
        }
    }

    /// Keeps only those attempts for the same names that a limit at another CA can count. Short certificates would
    /// otherwise use up the namespace's share of the record.
    fn forget_before(&mut self, last: &Attempt) {
        let mut left = self.0.iter().filter(|old| old.has_names_of(last)).count();
        self.0.retain(|old| {
            if !old.has_names_of(last) {
                return true;
            }
            left -= 1;
            left < SAME_NAMES_MAX && (last.failure.is_some() || last.at < old.at + last.shortened(HOUR, 1))
        });
    }

    /// Returns the times before which the attempt may not begin, each with its cause.
    fn limits(&self, new: &Attempt) -> [Option<(i64, &str)>; 5] {
        let own = self.0.iter().rev().filter(|old| old.namespace == new.namespace);
        let same = own.clone().filter(|old| old.hosts == new.hosts);
        // An edit may have removed the cause.
        let in_a_row =
            Vec::from_iter(same.clone().take_while(|old| old.failure.is_some() && old.revision == new.revision));
        let delay_max = new.shortened(DELAY_MAX, 12).max(60);
        let delay = (new.first_delay() << in_a_row.len().saturating_sub(1).min(10)).min(delay_max);
        let period = new.shortened(HOUR, 1);
        let recent = own.filter(|old| old.failure.is_some() && new.at < old.at + period);
        let overlapping = Vec::from_iter(recent.filter(|old| old.hosts.iter().any(|host| new.hosts.contains(host))));
        let duplicate = same.clone().filter(|old| old.failure.is_none()).nth(DUPLICATES_PER_WEEK_MAX - 1);

        fn until(time: i64, cause: &Attempt) -> Option<(i64, &str)> {
            Some((time, cause.failure.as_deref()?))
        }
        [
            self.0
                .last()
                .filter(|last| last.affects_all)
                .and_then(|last| until(last.retry_at.max(last.at + new.first_delay()), last)),
            same.max_by_key(|old| old.retry_at).and_then(|old| until(old.retry_at, old)),
            in_a_row.first().and_then(|&last| until(last.at + delay, last)),
            overlapping.get(FAILURES_PER_HOUR_MAX - 1).and_then(|oldest| until(oldest.at + period, overlapping[0])),
            duplicate.map(|oldest| match new.lifetime.is_some() || new.is_advised {
                true => (oldest.at + period, "these names have had five certificates within an hour"),
                false => (oldest.at + WEEK, "these names have had five certificates within a week"),
            }),
        ]
    }

    fn has_room(&self, new: &Attempt) -> bool {
        let mut orders = Shares::default();
        let mut bytes = Shares::default();
        for old in &self.0 {
            orders.add(&old.namespace, (new.at < old.at + 3 * HOUR).into());
            bytes.add(&old.namespace, old.bytes());
        }
        (new.lifetime.is_some() || orders.leaves_room(&new.namespace, 1, ORDERS_PER_THREE_HOURS_MAX))
            && bytes.leaves_room(&new.namespace, new.bytes(), BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIVATE: &str = "https://ca.test/";

    fn attempt(namespace: &str, host: u32, at: i64) -> Attempt {
        Attempt { hosts: vec![host], ..Attempt::new(namespace, &Wanted::default(), at) }
    }

    /// Tries each minute, and returns those in which an attempt began.
    fn minutes(count: i64, failure: Option<&str>, make: impl Fn(i64) -> Attempt) -> Vec<i64> {
        let mut history = History::default();
        let begins = |minute: &i64| {
            let attempt = make(minute * 60);
            history.prune(attempt.at);
            let begins = history.delay(&attempt).is_none();
            if begins {
                history.begin(attempt);
                history.end(failure, 0, false);
            }
            begins
        };
        (0..count).filter(begins).collect()
    }

    #[test]
    fn failures_back_off_and_edits_do_not_pass_the_hourly_limit() {
        assert_eq!(minutes(1400, Some("no"), |at| attempt("a", 1, at)), [0, 5, 15, 35, 75, 155, 315, 635, 995, 1355]);
        assert_eq!(
            minutes(62, Some("no"), |at| Attempt { revision: at as u32, ..attempt("a", 1, at) }),
            [0, 1, 2, 3, 60, 61]
        );
    }

    #[test]
    fn a_secret_that_is_always_deleted_gets_five_certificates_a_week() {
        assert_eq!(minutes(WEEK / 60 + 1, None, |at| attempt("a", 1, at)), [0, 1, 2, 3, 4, WEEK / 60]);
    }

    #[test]
    fn only_lets_encrypt_has_a_weekly_limit() {
        let count = |server, life| minutes(70, None, |at| attempt("a", 1, at).at_server(server, life, false)).len();
        assert_eq!(count(crate::acme::DEFAULT_SERVER, Some(90)), 5);
        assert_eq!(count("https://ca.test/", None), 10);
        assert_eq!(count("https://ca.test/", Some(90)), 70);
    }

    #[test]
    fn a_renewal_that_lets_encrypt_asks_for_passes_the_weekly_limit() {
        let make = |at| attempt("a", 1, at).at_server(crate::acme::DEFAULT_SERVER, None, true);
        assert_eq!(minutes(62, None, make), [0, 1, 2, 3, 4, 60, 61]);
    }

    #[test]
    fn short_certificates_are_renewed_without_end() {
        // One that lasts 30 seconds for two days, and 1,000 that last a day for five days.
        for (lifetime, sites, rounds) in [(30, 1, 8640), (24 * HOUR, 1000, 7)] {
            let mut history = History::default();
            for (round, site) in (0..rounds).flat_map(|round| (0..sites).map(move |site| (round, site))) {
                let new = attempt("a", site, round * lifetime * 2 / 3).at_server(PRIVATE, Some(lifetime), false);
                assert_eq!(history.delay(&new), None, "{lifetime} s, round {round}");
                history.begin(new);
                history.end(None, 0, false);
            }
        }
    }

    #[test]
    fn a_short_certificate_has_several_attempts_before_it_expires() {
        let tried = |life| minutes(480, Some("no"), |at| attempt("a", 1, at).at_server(PRIVATE, Some(life), false));
        assert_eq!(tried(24 * HOUR), [0, 5, 15, 35, 75, 155, 275, 395]);
        assert_eq!(tried(600)[..4], [0, 1, 2, 3]);
    }

    #[test]
    fn a_namespace_leaves_orders_for_others() {
        let mut history = History::default();
        for host in 0..300 {
            if history.delay(&attempt("a", host, 0)).is_none() {
                history.begin(attempt("a", host, 0));
                history.end(None, 0, false);
            }
        }
        assert_eq!(history.0.len(), 223);
        assert_eq!(history.delay(&attempt("b", 1000, 0)), None);
    }

    #[test]
    fn the_time_that_the_ca_names_holds_for_those_that_it_concerns() {
        for affects_all in [false, true] {
            let mut history = History::default();
            history.begin(attempt("a", 1, 0));
            history.end(Some("rate limited"), 2 * HOUR, affects_all);
            let waits = [("a", 1, HOUR), ("b", 2, HOUR), ("a", 1, 2 * HOUR)]
                .map(|(ns, host, at)| history.delay(&attempt(ns, host, at)).is_some());
            assert_eq!(waits, [true, affects_all, false]);
        }
    }

    #[test]
    fn neither_a_crash_nor_a_wrong_clock_holds_up_orders_for_long() {
        let mut history = History::default();
        history.begin(attempt("a", 1, WEEK));
        assert_eq!([1, FIRST_DELAY].map(|later| history.delay(&attempt("b", 2, WEEK + later))), [Some(None), None]);
        history.prune(0);
        assert_eq!(history.delay(&attempt("a", 1, 0)), None);
    }
}
