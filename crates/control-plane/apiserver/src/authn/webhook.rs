//! Authenticates tokens through a TokenReview webhook.
//! Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/webhook`.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_json::json;

use super::Identity;
use crate::cache::Cache;
use crate::config::TokenWebhook;
use crate::identity::sha256;
use crate::outgoing::webhook_client::WebhookClient;

const CACHED_MAX: usize = 8192;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Webhook {
    config: TokenWebhook,
    client: WebhookClient,
    /// A cached `None` means not authenticated.
    cache: Cache<[u8; 32], Option<Identity>>,
}

impl Webhook {
    pub(super) fn new(config: &TokenWebhook) -> Result<Self, String> {
        let client = WebhookClient::new(&config.server, "kube-apiserver", "the authentication webhook")?;
        Ok(Self { config: config.clone(), client, cache: Cache::new(CACHED_MAX) })
    }

    /// Returns `None` if the webhook does not recognize the token.
    pub(super) async fn identify(
        &self,
        token: &str,
        audiences: &[&str],
        api_audiences: &[&str],
    ) -> Result<Option<Identity>, String> {
        let key = sha256([&[token], audiences].concat().join("\0"));
        if let Some(cached) = self.cache.get(&key) {
            return Ok(cached);
        }
        let mut spec = json!({"token": token});
        if !audiences.is_empty() {
            spec["audiences"] = json!(audiences);
        }
        let review = json!({"kind": "TokenReview", "apiVersion": format!("authentication.k8s.io/{}", self.config.version),
            "metadata": {}, "spec": spec, "status": {"user": {}}});
        let response = self.client.post_with_retries(&review, TIMEOUT).await?;
        let identity = read(response.get("status").unwrap_or(&Value::Null), audiences, api_audiences)?;
        self.cache.put(key, identity.clone(), self.config.cache_ttl);
        Ok(identity)
    }
}

fn read(status: &Value, audiences: &[&str], api_audiences: &[&str]) -> Result<Option<Identity>, String> {
    if !status.get("authenticated").and_then(Value::as_bool).unwrap_or(false) {
        let error = status.str_at(&["error"]);
        return if error.is_empty() { Ok(None) } else { Err(error.to_owned()) };
    }
    let mut user = status.get("user").filter(|user| !user.is_null()).cloned().unwrap_or_else(|| json!({}));
    if let Some(fields) = user.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    let user: UserInfo = coracle_json::from_value(user)
        .map_err(|error| format!("webhook authenticator returned an invalid user: {error}"))?;
    let returned: Option<Vec<String>> = coracle_json::from_value(status["audiences"].clone())
        .map_err(|error| format!("webhook authenticator returned invalid audiences: {error}"))?;
    let returned: Vec<&str> = returned.iter().flatten().map(String::as_str).collect();
    // A response without audiences implies those of the API server.
    let returned = if returned.is_empty() { api_audiences } else { &returned[..] };
    let matching: Vec<String> =
        audiences.iter().filter(|audience| returned.contains(audience)).map(|&audience| audience.to_owned()).collect();
    if matching.is_empty() && !audiences.is_empty() {
        return Ok(None);
    }
    Ok(Some(Identity { user, audiences: matching, notices: None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_fields_of_the_wrong_type() {
        let with = |user: Value, audiences: Value| {
            read(&json!({"authenticated": true, "user": user, "audiences": audiences}), &["api"], &["api"])
        };
        assert!(matches!(with(json!({"username": "u"}), Value::Null), Ok(Some(_))));
        assert!(with(json!({"username": "u"}), json!("other")).is_err());
        assert!(with(json!("u"), Value::Null).is_err());
    }
}
