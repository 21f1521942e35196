//! Requests and caches service account tokens for pods.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_api_meta::Gvr;
use coracle_api_types::Object;
use coracle_client::{Client, DynamicApi};
use coracle_tasks::{Clock, Task, locked, warn_limited};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use tokio_util::task::AbortOnDropHandle;

use crate::{Error, Result, clock};

/// The maximum age of a token before it is refreshed. Source: kubelet token manager.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The delay before retrying a failed refresh while the old token is still valid.
const RETRY: Duration = Duration::from_secs(60);
/// Source: the default of kube-apiserver's `--request-timeout`.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(60);
/// If the wall clock goes back by more, a token may not be valid yet. Source: `jwt.DefaultLeeway`.
const LEEWAY_SECONDS: i64 = 60;

pub(crate) struct TokenCache {
    client: Client,
    clock: Clock,
    tokens: Mutex<HashMap<Key, Token>>,
    /// A request goes on if its caller stops waiting, and the next caller takes the response.
    requests: Mutex<HashMap<Key, Request>>,
}

type Request = Shared<BoxFuture<'static, std::result::Result<Token, String>>>;

/// A valid token.
pub(crate) struct Issued {
    pub(crate) text: String,
    /// When to ask again, unless the wall clock jumps before.
    pub(crate) renew: Instant,
    /// Set if the token is an old one, because it could not be renewed.
    pub(crate) renewal_error: Option<Error>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    pod_uid: String,
    account: String,
    audience: String,
    seconds: i64,
}

#[derive(Debug, Clone)]
struct Token {
    text: String,
    /// By the API server's clock, which is never compared with this machine's.
    expires: Timestamp,
    lifetime: Duration,
    /// When it was requested, by both clocks of this machine.
    requested: (Timestamp, Instant),
}

impl Token {
    /// The monotonic clock misses a suspend, and the wall clock can be set back, so the larger age counts.
    fn age(&self, now: Timestamp) -> Duration {
        let by_wall_clock = Duration::try_from(now.duration_since(self.requested.0)).unwrap_or_default();
        by_wall_clock.max(clock::now().saturating_duration_since(self.requested.1))
    }

    /// Returns the time until it must be refreshed, or `None` if that is now.
    fn fresh_for(&self, now: Timestamp) -> Option<Duration> {
        let is_premature = self.requested.0.duration_since(now).as_secs() > LEEWAY_SECONDS;
        (self.lifetime / 5 * 4).min(AGE_MAX).checked_sub(self.age(now)).filter(|left| !left.is_zero() && !is_premature)
    }
}

impl TokenCache {
    pub(crate) fn new(client: &Client, clock: Clock) -> Self {
        Self { client: client.clone(), clock, tokens: Mutex::default(), requests: Mutex::default() }
    }

    /// Returns a valid token. Cancel safe.
    pub(crate) async fn get(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<Issued> {
        let (token, renewal_error) = self.token(pod, audience, seconds).await?;
        let renew = clock::now() + token.fresh_for(self.clock.now()).unwrap_or(RETRY);
        Ok(Issued { text: token.text, renew, renewal_error })
    }

    /// Returns a valid token and the time when it expires.
    pub(crate) async fn get_with_expiry(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, Timestamp)> {
        self.token(pod, audience, seconds).await.map(|(token, _)| (token.text, token.expires))
    }

    async fn token(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(Token, Option<Error>)> {
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let key =
            Key { pod_uid: pod.uid().to_owned(), account: account.to_owned(), audience: audience.to_owned(), seconds };
        let now = self.clock.now();
        let cached = locked(&self.tokens).get(&key).cloned();
        if let Some(token) = cached.as_ref().filter(|token| token.fresh_for(now).is_some()) {
            return Ok((token.clone(), None));
        }

        let request = locked(&self.requests).entry(key.clone()).or_insert_with(|| self.begin(pod, &key, now)).clone();
        let response = request.await.map_err(Error::message);
        locked(&self.requests).remove(&key);
        match (response, cached) {
            (Ok(token), _) => {
                locked(&self.tokens).insert(key, token.clone());
                Ok((token, None))
            }
            (Err(error), Some(old)) if old.age(now) < old.lifetime => {
                warn_limited!(%error, object = account, "failed to refresh service account token");
                Ok((old, Some(error)))
            }
            (Err(error), _) => Err(error),
        }
    }

    pub(crate) fn release(&self, pod_uid: &str) {
        locked(&self.tokens).retain(|key, _| key.pod_uid != pod_uid);
        locked(&self.requests).retain(|key, _| key.pod_uid != pod_uid);
    }

    fn begin(&self, pod: &Pod, key: &Key, now: Timestamp) -> Request {
        let api = DynamicApi::namespaced(&self.client, &Gvr::new("", "v1", "serviceaccounts"), pod.namespace());
        let request = Self::request(api, pod.name().to_owned(), key.clone(), now);
        let task = AbortOnDropHandle::new(Task::request("token request", request).spawn());
        task.map(|ended| ended.map_err(|error| error.to_string())?.map_err(|error| error.to_string())).boxed().shared()
    }

    async fn request(api: DynamicApi, pod_name: String, key: Key, now: Timestamp) -> Result<Token> {
        let requested = (now, clock::now());
        let audiences: Vec<&str> = [key.audience.as_str()].into_iter().filter(|name| !name.is_empty()).collect();
        let request = coracle_json::json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": audiences,
                "expirationSeconds": key.seconds,
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod_name, "uid": key.pod_uid.as_str()},
            },
        });
        let call = api.create_subresource(&key.account, "token", request.to_string().into_bytes());
        let response = tokio::time::timeout(REQUEST_WAIT_MAX, call).await;
        let response = response.map_err(|_| Error::message("failed to fetch token: timed out"))?;
        let response = response.map_err(|error| Error::message(format!("failed to fetch token: {error}")))?;
        let response: coracle_json::Value = coracle_json::from_slice(&response).map_err(coracle_client::Error::from)?;
        let text = |path: &str| response.pointer(path).and_then(coracle_json::Value::as_str).unwrap_or_default();
        let token = text("/status/token").to_owned();
        if token.is_empty() {
            return Err(Error::message("failed to fetch token: the response has no token"));
        }
        let time = |path: &str| text(path).parse::<Timestamp>().ok();
        let expires = time("/status/expirationTimestamp").unwrap_or(later(now, key.seconds));
        // The server may have shortened the lifetime.
        let granted = response.pointer("/spec/expirationSeconds").and_then(coracle_json::Value::as_i64);
        let dated = time("/metadata/creationTimestamp").map(|created| expires.duration_since(created).as_secs());
        let seconds = granted.into_iter().chain(dated).fold(key.seconds, i64::min);
        Ok(Token { text: token, expires, lifetime: Duration::from_secs(seconds.max(1).unsigned_abs()), requested })
    }
}

fn later(time: Timestamp, seconds: i64) -> Timestamp {
    time.checked_add(jiff::SignedDuration::from_secs(seconds)).unwrap_or(time)
}
