//! Deletes expired bootstrap tokens and signs the `cluster-info` ConfigMap with the others.
//! Source: `pkg/controller/bootstrap`.

use std::collections::BTreeMap;

use coracle_plan_core::time::left;
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

/// The type of bootstrap token Secrets.
pub const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The namespace of bootstrap token Secrets.
pub const NAMESPACE: &str = "kube-system";
const NAME_PREFIX: &str = "bootstrap-token-";
/// Namespace and name of the ConfigMap that joining nodes use to establish trust.
pub const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
const KUBECONFIG: &str = "kubeconfig";
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

fn data<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok()
}

/// Returns the expiry, or `None` if the token has none. An unparsable time is `Some(None)` and counts as expired,
/// because such a token is rejected anyway.
fn expiration(secret: &Secret) -> Option<Option<Timestamp>> {
    secret.data.as_ref()?.get("expiration")?;
    Some(data(secret, "expiration").and_then(|text| text.trim().parse().ok()))
}

/// Deletes a bootstrap token's Secret once it has expired, and requeues until then. Other Secrets are left alone.
#[must_use]
pub fn plan(secret: &Secret, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if secret.type_.as_deref() != Some(TYPE) || secret.metadata.deletion_timestamp.is_some() {
        return plan;
    }
    let Some(expires) = expiration(secret) else { return plan };
    let span = expires.map(|expires| coracle_plan_core::time::since(now, expires)).unwrap_or_default();
    match left(now, span, now) {
        Some(left) => plan.requeue(left + std::time::Duration::from_millis(10)),
        None => {
            plan.because("delete the token", "it has expired");
            plan.push(Action::delete(secret));
        }
    }
    plan
}

/// Returns the ID and secret of a token that is valid for signing.
fn signing(secret: &Secret, now: Timestamp) -> Option<(&str, &str)> {
    let id = data(secret, "token-id")?;
    let token_secret = data(secret, "token-secret")?;
    let named = secret.metadata.name.as_deref()?.strip_prefix(NAME_PREFIX) == Some(id);
    let expired = expiration(secret).is_some_and(|expires| expires.is_none_or(|expires| expires <= now));
    let signs = secret.type_.as_deref() == Some(TYPE) && data(secret, "usage-bootstrap-signing") == Some("true");
    (named && signs && !expired && !id.is_empty() && !token_secret.is_empty()).then_some((id, token_secret))
}

/// Updates the ConfigMap to hold one signature per valid token. `sign` takes the token ID, the secret and the content.
pub fn plan_signatures<'a>(
    info: &ConfigMap,
    secrets: impl Iterator<Item = &'a Secret>,
    now: Timestamp,
    sign: &dyn Fn(&str, &str, &str) -> String,
) -> Plan {
    let data = info.data.clone().unwrap_or_default();
    let Some(text) = data.get(KUBECONFIG) else { return Plan::nothing() };
    let tokens: BTreeMap<&str, &str> = secrets.filter_map(|secret| signing(secret, now)).collect();
    let signatures =
        tokens.iter().map(|(id, token_secret)| (format!("{SIGNATURE_PREFIX}{id}"), sign(id, token_secret, text)));
    let mut desired = data.clone();
    desired.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
    desired.extend(signatures);
    if desired == data {
        return Plan::nothing();
    }
    Plan::from(vec![Action::update(&ConfigMap { data: Some(desired), ..info.clone() })])
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// Cases of upstream's `TestSimpleSign`, `TestNoSignNeeded` and `TestRemoveSignature`.
    #[test]
    fn signatures_follow_tokens() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("time");
        let token = |id: &str, change: coracle_json::Value| {
            let mut data = json!({"token-id": id, "token-secret": "s", "usage-bootstrap-signing": "true"});
            change.as_object().into_iter().flatten().for_each(|(key, value)| data[key] = value.clone());
            let secret =
                json!({"metadata": {"name": format!("bootstrap-token-{id}"), "namespace": NAMESPACE}, "type": TYPE});
            let mut secret: Secret = coracle_json::from_value(secret).expect("a secret");
            let data = data.as_object().into_iter().flatten();
            let bytes = |text: &coracle_json::Value| k8s_openapi::ByteString(text.as_str().unwrap_or_default().into());
            secret.data = Some(data.map(|(key, value)| (key.clone(), bytes(value))).collect());
            secret
        };
        let signed = |data: coracle_json::Value, secrets: &[Secret]| {
            let info =
                coracle_json::from_value(json!({"metadata": {"name": "cluster-info"}, "data": data})).expect("a map");
            let plan = plan_signatures(&info, secrets.iter(), now, &|id, token_secret, text| {
                format!("{id}{token_secret}{text}")
            });
            plan.actions().first().cloned().map(|action| match action {
                Action::Update { object, .. } => object["data"].clone(),
                other => panic!("{other:?}"),
            })
        };
        let valid = token("a", json!({}));
        let with_signature = json!({"jws-kubeconfig-a": "asx", "kubeconfig": "x"});
        assert_eq!(signed(json!({"kubeconfig": "x"}), std::slice::from_ref(&valid)), Some(with_signature.clone()));
        assert_eq!(signed(with_signature.clone(), std::slice::from_ref(&valid)), None);
        assert_eq!(signed(json!({}), std::slice::from_ref(&valid)), None);
        for other in [
            json!({"usage-bootstrap-signing": "false"}),
            json!({"expiration": "2025-01-01T00:00:00Z"}),
            json!({"token-id": "b"}),
        ] {
            assert_eq!(signed(with_signature.clone(), &[token("a", other)]), Some(json!({"kubeconfig": "x"})));
        }
    }
}
