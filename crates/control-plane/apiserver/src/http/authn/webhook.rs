//! A server that is asked by TokenReview. Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/webhook`.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_json::json;
use sha2::{Digest, Sha256};

use super::Identity;
use crate::cache::Cache;
use crate::config::TokenWebhook;
use crate::remote::Remote;

const CACHED_MAX: usize = 8192;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Webhook {
    config: TokenWebhook,
    remote: Remote,
    /// `None`: not authenticated.
    answers: Cache<[u8; 32], Option<Identity>>,
}

impl Webhook {
    pub(super) fn new(config: &TokenWebhook) -> Result<Self, String> {
        let remote = Remote::new(&config.server, "kube-apiserver")?;
        Ok(Self { config: config.clone(), remote, answers: Cache::new(CACHED_MAX) })
    }

    /// `None` when the server does not know the token. `own` are the audiences of this API.
    pub(super) async fn identify(
        &self,
        token: &str,
        audiences: &[&str],
        own: &[&str],
    ) -> Result<Option<Identity>, String> {
        let mut digest = Sha256::new();
        digest.update(token.as_bytes());
        for audience in audiences {
            digest.update([0]);
            digest.update(audience.as_bytes());
        }
        let key: [u8; 32] = digest.finalize().into();
        if let Some(known) = self.answers.get(&key) {
            return Ok(known);
        }
        let mut spec = json!({"token": token});
        if !audiences.is_empty() {
            spec["audiences"] = json!(audiences);
        }
        let review = json!({"kind": "TokenReview", "apiVersion": format!("authentication.k8s.io/{}", self.config.version),
            "metadata": {}, "spec": spec, "status": {"user": {}}});
        let answer = self.remote.ask_with_retries(&review, TIMEOUT).await?;
        let identity = read(answer.get("status").unwrap_or(&Value::Null), audiences, own)?;
        self.answers.put(key, identity.clone(), self.config.cache_ttl);
        Ok(identity)
    }
}

fn read(status: &Value, audiences: &[&str], own: &[&str]) -> Result<Option<Identity>, String> {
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
    let told: Option<Vec<String>> = coracle_json::from_value(status["audiences"].clone())
        .map_err(|error| format!("webhook authenticator returned invalid audiences: {error}"))?;
    let told: Vec<&str> = told.iter().flatten().map(String::as_str).collect();
    // A server that says nothing of audiences means those of this API.
    let told = if told.is_empty() { own } else { &told[..] };
    let meant: Vec<String> =
        audiences.iter().filter(|asked| told.contains(asked)).map(|&asked| asked.to_owned()).collect();
    if meant.is_empty() && !audiences.is_empty() {
        return Ok(None);
    }
    Ok(Some(Identity { user, audiences: meant, remarks: None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_the_wrong_type_is_not_taken_for_absent() {
        let with = |user: Value, audiences: Value| {
            read(&json!({"authenticated": true, "user": user, "audiences": audiences}), &["api"], &["api"])
        };
        assert!(matches!(with(json!({"username": "u"}), Value::Null), Ok(Some(_))));
        assert!(with(json!({"username": "u"}), json!("other")).is_err());
        assert!(with(json!("u"), Value::Null).is_err());
    }
}
