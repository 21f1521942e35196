//! Asks the CA when it wants its certificates to be renewed (RFC 9773). Times are in seconds since 1970.
//!
//! The responses are kept in memory. After a restart the CA is asked again, and the same times result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_api_meta::fnv;
use coracle_api_types::k8s_openapi::jiff::Timestamp;
use coracle_json::Value;
use coracle_tasks::warn_limited;
use http::StatusCode;

use super::transport::Transport;
use super::{Config, Error, now};

const MINUTE: i64 = 60;
/// The bounds of the CA's `Retry-After`, and the interval without one. Source: RFC 9773, sections 4.3.2 and 4.3.3.
const INTERVAL_MIN: i64 = MINUTE;
const INTERVAL_MAX: i64 = 24 * 60 * MINUTE;
const INTERVAL_DEFAULT: i64 = 6 * 60 * MINUTE;
/// For one request, and for starting those of a round, because orders wait meanwhile.
const TIME_MAX: Duration = Duration::from_secs(5);

/// What the CA has said about each certificate, by its identifier.
#[derive(Default)]
pub(super) struct Advice {
    entries: BTreeMap<String, Entry>,
    /// The directory's `renewalInfo`, and when the directory was read.
    url: Option<String>,
    url_read_at: i64,
    /// The last failure of any request, after which all wait.
    failed: Entry,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Entry {
    renew_at: Option<i64>,
    asked_at: i64,
    /// Until the next request.
    interval: i64,
    failures: u32,
}

impl Advice {
    /// Returns when the CA wants a certificate to be renewed, if it has said so.
    pub fn renew_at(&self, id: &str) -> Option<i64> {
        self.entries.get(id)?.renew_at
    }

    /// Asks about those certificates whose turn it is, and forgets all that are not listed.
    pub async fn refresh(&mut self, config: &Config, ids: &[String]) {
        let known = |id: &String| (id.clone(), self.entries.get(id).copied().unwrap_or_default());
        self.entries = ids.iter().map(known).collect();
        let stale = Vec::from_iter(ids.iter().filter(|id| self.entries[*id].is_stale(now())));
        if stale.is_empty() || !self.failed.is_stale(now()) {
            return;
        }

        match self.ask(config, &stale).await {
            Ok(()) => self.failed = Entry::default(),
            Err(error) => {
                warn_limited!(%error, "failed to ask the ACME CA when to renew certificates");
                self.failed.fail(now());
            }
        }
    }

    async fn ask(&mut self, config: &Config, ids: &[&String]) -> Result<(), Error> {
        let transport = Transport::new(config);
        if !(self.url_read_at..self.url_read_at + INTERVAL_DEFAULT).contains(&now()) {
            let (directory, _) = get(&transport, &config.server).await?;
            self.url = directory["renewalInfo"].as_str().map(|url| url.trim_end_matches('/').to_owned());
            self.url_read_at = now();
        }
        let Some(url) = &self.url else { return Ok(()) };

        // One whose request keeps failing must not hold up the others.
        let mut ids = ids.to_vec();
        ids.sort_by_key(|id| self.entries[*id].asked_at);

        let started = Instant::now();
        for id in ids.into_iter().take_while(|_| started.elapsed() < TIME_MAX) {
            let entry = self.entries.entry(id.clone()).or_default();
            let response = get(&transport, &format!("{url}/{id}")).await;
            let (info, retry_at) = response.inspect_err(|_| entry.fail(now()))?;
            entry.record(id, &info, retry_at, now());
            if let Some(explanation) = info["explanationURL"].as_str() {
                tracing::info!(certificate = id, explanation, "the ACME CA gives a reason for its renewal window");
            }
        }
        Ok(())
    }
}

impl Entry {
    /// Also true if the clock has gone back.
    fn is_stale(&self, now: i64) -> bool {
        !(self.asked_at..self.asked_at + self.interval).contains(&now)
    }

    /// A response without a valid window leaves the last one in force.
    fn record(&mut self, id: &str, info: &Value, retry_at: Option<i64>, now: i64) {
        let chosen = chosen_time(id, info);
        let named = retry_at.filter(|_| chosen.is_some()).map(|time| time.saturating_sub(now));
        let interval = named.unwrap_or(INTERVAL_DEFAULT).clamp(INTERVAL_MIN, INTERVAL_MAX);
        *self = Entry { renew_at: chosen.or(self.renew_at), asked_at: now, interval, failures: 0 };
    }

    fn fail(&mut self, now: i64) {
        self.asked_at = now;
        self.interval = (INTERVAL_MIN << self.failures.min(10)).min(INTERVAL_DEFAULT);
        self.failures = self.failures.saturating_add(1);
    }
}

/// Spreads certificates over the window by a hash and not at random, so that all control planes choose the same time.
fn chosen_time(id: &str, info: &Value) -> Option<i64> {
    let time = |name: &str| info["suggestedWindow"][name].as_str()?.parse::<Timestamp>().ok();
    let start = time("start")?;
    let end = time("end").filter(|end| *end > start)?;

    let seconds = (end.as_second() - start.as_second()).unsigned_abs().max(1);
    start.as_second().checked_add_unsigned(fnv::hash64(&[id.as_bytes()]) % seconds)
}

/// Returns a document and its `Retry-After`. An error is temporary; after any other failure the document is null.
async fn get(transport: &Transport, url: &str) -> Result<(Value, Option<i64>), Error> {
    let response = tokio::time::timeout(TIME_MAX, transport.get(url)).await;
    let (status, retry_at, body) = response.map_err(|_| Error::Advice("no response in time".to_owned()))??;
    if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        return Err(Error::Advice(status.to_string()));
    }

    let document = Value::read(&body).ok().filter(|_| status.is_success());
    Ok((document.unwrap_or(Value::Null), retry_at))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn window(start: &str, end: &str) -> Value {
        json!({"suggestedWindow": {"start": format!("1970-01-01T{start}"), "end": format!("1970-01-01T{end}")}})
    }

    #[test]
    fn certificates_are_spread_over_the_window() {
        let info = window("02:00:00+01:00", "02:00:00.5Z");
        let times = Vec::from_iter((0..100).filter_map(|serial| chosen_time(&format!("a.{serial}"), &info)));
        assert_eq!(times.iter().filter(|time| (3600..7200).contains(*time)).count(), 100);
        assert!((25..75).contains(&times.iter().filter(|time| **time < 5400).count()));
    }

    #[test]
    fn the_ca_names_the_interval_within_bounds() {
        let mut entry = Entry::default();
        for (retry_at, interval) in
            [(Some(700), 600), (Some(0), INTERVAL_MIN), (Some(i64::MAX), INTERVAL_MAX), (None, INTERVAL_DEFAULT)]
        {
            entry.record("a.b", &window("00:00:07Z", "00:00:08Z"), retry_at, 100);
            assert_eq!((entry.renew_at, entry.interval), (Some(7), interval));
            assert_eq!([99, 100, 100 + interval].map(|now| entry.is_stale(now)), [true, false, true]);
        }
    }

    #[test]
    fn a_failure_or_an_invalid_window_changes_no_time() {
        let mut entry = Entry { renew_at: Some(7), ..Entry::default() };
        for info in [Value::Null, window("01:00:00Z", "01:00:00Z"), window("02:00:00Z", "01:00:00Z"), window("a", "b")]
        {
            entry.record("a.b", &info, Some(0), 0);
            assert_eq!((entry.renew_at, entry.interval), (Some(7), INTERVAL_DEFAULT));
        }

        let intervals = [(); 12].map(|()| {
            entry.fail(0);
            entry.interval
        });
        assert_eq!((intervals[0], intervals[1], intervals[11], entry.renew_at), (60, 120, INTERVAL_DEFAULT, Some(7)));
    }
}
