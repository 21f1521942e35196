//! Requests and caches service account tokens for pods.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::PoisonError;

use coracle_api_meta::Gvr;
use coracle_api_types::Object;
use coracle_client::{Client, DynamicApi};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::{Error, Result};

/// The maximum age of a token before it is refreshed. Source: kubelet token manager.
const AGE_SECONDS_MAX: i64 = 24 * 3600;
/// The delay before retrying a failed refresh while the old token is still valid.
const RETRY_SECONDS: i64 = 60;

pub(crate) struct TokenCache {
    client: Client,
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
    expires: Timestamp,
    renew: Timestamp,
}

impl TokenCache {
    pub(crate) fn new(client: &Client) -> Self {
        Self { client: client.clone(), tokens: Mutex::default() }
    }

    /// Returns a valid token and the time to refresh it.
    pub(crate) async fn get(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, Timestamp)> {
        self.token(pod, audience, seconds).await.map(|token| (token.text, token.renew))
    }

    /// Returns a valid token and the time when it expires.
    pub(crate) async fn get_with_expiry(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, Timestamp)> {
        self.token(pod, audience, seconds).await.map(|token| (token.text, token.expires))
    }

    async fn token(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<Token> {
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let key =
            Key { pod_uid: pod.uid().to_owned(), account: account.to_owned(), audience: audience.to_owned(), seconds };
        let now = Timestamp::now();
        let cached = self.locked().get(&key).cloned();
        if let Some(token) = cached.as_ref().filter(|token| now < token.renew) {
            return Ok(token.clone());
        }
        match (self.request(pod, &key, now).await, cached) {
            (Ok(token), _) => {
                self.locked().insert(key, token.clone());
                Ok(token)
            }
            (Err(error), Some(old)) if now < old.expires => {
                tracing::warn!(%error, account, "failed to refresh service account token");
                Ok(Token { renew: later(now, RETRY_SECONDS), ..old })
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
        let requested_expiry = later(now, key.seconds);
        let expires = text("/status/expirationTimestamp").parse::<Timestamp>().unwrap_or(requested_expiry);
        let lifetime = (expires.as_second() - now.as_second()).max(1);
        let renew = later(now, (lifetime * 4 / 5).min(AGE_SECONDS_MAX));
        Ok(Token { text: token, expires, renew })
    }
}

fn later(time: Timestamp, seconds: i64) -> Timestamp {
    time.checked_add(jiff::SignedDuration::from_secs(seconds)).unwrap_or(time)
}
