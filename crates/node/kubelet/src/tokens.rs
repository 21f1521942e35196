//! Requests and caches service account tokens for pods.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use coracle_api_meta::Gvr;
use coracle_api_types::Object;
use coracle_client::{Client, DynamicApi};
use coracle_tasks::{Clock, warn_limited};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::{Error, Result};

/// The maximum age of a token before it is refreshed. Source: kubelet token manager.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The delay before retrying a failed refresh while the old token is still valid.
const RETRY: Duration = Duration::from_secs(60);
/// If the wall clock goes back by more, a token may not be valid yet. Source: `jwt.DefaultLeeway`.
const LEEWAY_SECONDS: i64 = 60;

pub(crate) struct TokenCache {
    client: Client,
    clock: Clock,
    tokens: Mutex<HashMap<Key, Token>>,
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
        Duration::try_from(now.duration_since(self.requested.0)).unwrap_or_default().max(self.requested.1.elapsed())
    }

    /// Returns the time until it must be refreshed, or `None` if that is now.
    fn fresh_for(&self, now: Timestamp) -> Option<Duration> {
        let is_premature = self.requested.0.duration_since(now).as_secs() > LEEWAY_SECONDS;
        (self.lifetime / 5 * 4).min(AGE_MAX).checked_sub(self.age(now)).filter(|left| !left.is_zero() && !is_premature)
    }
}

impl TokenCache {
    pub(crate) fn new(client: &Client, clock: Clock) -> Self {
        Self { client: client.clone(), clock, tokens: Mutex::default() }
    }

    /// Returns a valid token and the time to refresh it, unless the wall clock jumps before.
    pub(crate) async fn get(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, Instant)> {
        let token = self.token(pod, audience, seconds).await?;
        let refresh = Instant::now() + token.fresh_for(self.clock.now()).unwrap_or(RETRY);
        Ok((token.text, refresh))
    }

    /// Returns a valid token and the time when it expires.
    pub(crate) async fn get_with_expiry(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, Timestamp)> {
        self.token(pod, audience, seconds).await.map(|token| (token.text, token.expires))
    }

    async fn token(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<Token> {
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let key =
            Key { pod_uid: pod.uid().to_owned(), account: account.to_owned(), audience: audience.to_owned(), seconds };
        let now = self.clock.now();
        let cached = self.locked().get(&key).cloned();
        if let Some(token) = cached.as_ref().filter(|token| token.fresh_for(now).is_some()) {
            return Ok(token.clone());
        }
        match (self.request(pod, &key, now).await, cached) {
            (Ok(token), _) => {
                self.locked().insert(key, token.clone());
                Ok(token)
            }
            (Err(error), Some(old)) if old.age(now) < old.lifetime => {
                warn_limited!(%error, account, "failed to refresh service account token");
                Ok(old)
            }
            (Err(error), _) => Err(error),
        }
    }

    pub(crate) fn release(&self, pod_uid: &str) {
        self.locked().retain(|key, _| key.pod_uid != pod_uid);
    }

    fn locked(&self) -> std::sync::MutexGuard<'_, HashMap<Key, Token>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn request(&self, pod: &Pod, key: &Key, now: Timestamp) -> Result<Token> {
        let requested = (now, Instant::now());
        let audiences: Vec<&str> = [key.audience.as_str()].into_iter().filter(|name| !name.is_empty()).collect();
        let request = coracle_json::json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": audiences,
                "expirationSeconds": key.seconds,
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()},
            },
        });
        let api = DynamicApi::namespaced(&self.client, &Gvr::new("", "v1", "serviceaccounts"), pod.namespace());
        let response = api.create_subresource(&key.account, "token", request.to_string().into_bytes()).await;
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
