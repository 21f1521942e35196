//! When to repeat a request. Source: containerd `core/remotes/docker/resolver.go`; RFC 9110 section 10.2.3.

use std::time::{Duration, SystemTime};

use http::header::{DATE, RETRY_AFTER};
use http::{HeaderMap, StatusCode};

const ATTEMPTS_MAX: u32 = 5;
const DELAYS: coracle_backoff::Backoff = coracle_backoff::Backoff::new(Duration::from_millis(200), RETRY_AFTER_MAX);
/// A longer `Retry-After` fails the pull, so that it is reported and the kubelet's back-off takes over.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Counts the failed attempts of one operation.
#[derive(Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Records a failure and returns the delay before the next attempt, or `None` to give up.
    fn next_delay(&mut self, retry_after: Option<Duration>) -> Option<Duration> {
        self.failures += 1;
        let delay = retry_after.unwrap_or(DELAYS.delay(self.failures));
        (self.failures < ATTEMPTS_MAX && delay <= RETRY_AFTER_MAX).then_some(delay)
    }

    /// Records a failure and waits. Returns whether to try again.
    pub async fn wait(&mut self, retry_after: Option<Duration>) -> bool {
        let Some(delay) = self.next_delay(retry_after) else { return false };
        tokio::time::sleep(delay).await;
        true
    }
}

/// Whether a status is worth a retry. A rate limit or a server error is not while there is another endpoint to try.
pub(crate) fn is_transient(status: StatusCode, is_last_endpoint: bool) -> bool {
    status == StatusCode::REQUEST_TIMEOUT
        || (is_last_endpoint && matches!(status.as_u16(), 429 | 500 | 502 | 503 | 504))
}

/// Parses `Retry-After`, which is a number of seconds or a date. A date is by the server's clock, so `now` applies only
/// to a response without `Date`.
pub(crate) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let now = headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok()).unwrap_or(now);
    match value.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or(Duration::ZERO)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_the_delay_and_honors_retry_after() {
        let mut backoff = Backoff::default();
        let delays: Vec<_> = std::iter::from_fn(|| backoff.next_delay(None)).map(|delay| delay.as_millis()).collect();
        assert_eq!(delays, [200, 400, 800, 1600]);
        let seconds = |count| Some(Duration::from_secs(count));
        assert_eq!(Backoff::default().next_delay(seconds(7)), seconds(7));
        assert_eq!(Backoff::default().next_delay(seconds(3600)), None);
    }

    #[test]
    fn parses_seconds_and_dates() {
        let parse = |value: &str| {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            retry_after(&headers, SystemTime::UNIX_EPOCH + Duration::from_secs(10)).map(|delay| delay.as_secs())
        };
        let values = ["3", "Thu, 01 Jan 1970 00:00:15 GMT", "Thu, 01 Jan 1970 00:00:05 GMT", "soon"];
        assert_eq!(values.map(parse), [Some(3), Some(5), Some(0), None]);
        let dated = [(RETRY_AFTER, values[1]), (DATE, values[2])].map(|(name, value)| (name, value.parse().unwrap()));
        assert_eq!(retry_after(&HeaderMap::from_iter(dated), SystemTime::now()), Some(Duration::from_secs(10)));
    }
}
