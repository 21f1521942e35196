//! Bootstrap tokens go when they expire, and vouch for what joining nodes read of the cluster.
//! Source: `pkg/controller/bootstrap`.

use std::collections::BTreeMap;

use coracle_plan_core::time::left;
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

/// Type of the secrets that hold them.
pub const TYPE: &str = "bootstrap.kubernetes.io/token";
/// Where they are.
pub const NAMESPACE: &str = "kube-system";
const NAME_PREFIX: &str = "bootstrap-token-";
/// Namespace and name of the map that nodes read before they trust anybody.
pub const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
const KUBECONFIG: &str = "kubeconfig";
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

fn data<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok()
}

/// When a token is over; `None` for one that stays. A time that cannot be read counts as over: such a token is refused anyway.
fn expiration(secret: &Secret) -> Option<Option<Timestamp>> {
    secret.data.as_ref()?.get("expiration")?;
    Some(data(secret, "expiration").and_then(|text| text.trim().parse().ok()))
}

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

/// Id and secret of a token that signs.
fn signing(secret: &Secret, now: Timestamp) -> Option<(&str, &str)> {
    let (id, own) = (data(secret, "token-id")?, data(secret, "token-secret")?);
    let named = secret.metadata.name.as_deref()?.strip_prefix(NAME_PREFIX) == Some(id);
    let over = expiration(secret).is_some_and(|expires| expires.is_none_or(|expires| expires <= now));
    let signs = secret.type_.as_deref() == Some(TYPE) && data(secret, "usage-bootstrap-signing") == Some("true");
    (named && signs && !over && !id.is_empty() && !own.is_empty()).then_some((id, own))
}

/// Makes the signatures in the map those of the tokens that there are. `sign` gets id, secret and text.
pub fn plan_signatures<'a>(
    info: &ConfigMap,
    secrets: impl Iterator<Item = &'a Secret>,
    now: Timestamp,
    sign: &dyn Fn(&str, &str, &str) -> String,
) -> Plan {
    let data = info.data.clone().unwrap_or_default();
    let Some(text) = data.get(KUBECONFIG) else { return Plan::nothing() };
    let tokens: BTreeMap<&str, &str> = secrets.filter_map(|secret| signing(secret, now)).collect();
    let signatures = tokens.iter().map(|(id, own)| (format!("{SIGNATURE_PREFIX}{id}"), sign(id, own, text)));
    let mut wanted = data.clone();
    wanted.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
    wanted.extend(signatures);
    if wanted == data {
        return Plan::nothing();
    }
    Plan::from(vec![Action::update(&ConfigMap { data: Some(wanted), ..info.clone() })])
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
            let plan = plan_signatures(&info, secrets.iter(), now, &|id, own, text| format!("{id}{own}{text}"));
            plan.actions.into_iter().next().map(|action| match action {
                Action::Update { object, .. } => object["data"].clone(),
                other => panic!("{other:?}"),
            })
        };
        let good = token("a", json!({}));
        let whole = json!({"jws-kubeconfig-a": "asx", "kubeconfig": "x"});
        assert_eq!(signed(json!({"kubeconfig": "x"}), std::slice::from_ref(&good)), Some(whole.clone()));
        assert_eq!(signed(whole.clone(), std::slice::from_ref(&good)), None);
        assert_eq!(signed(json!({}), std::slice::from_ref(&good)), None);
        for other in [
            json!({"usage-bootstrap-signing": "false"}),
            json!({"expiration": "2025-01-01T00:00:00Z"}),
            json!({"token-id": "b"}),
        ] {
            assert_eq!(signed(whole.clone(), &[token("a", other)]), Some(json!({"kubeconfig": "x"})));
        }
    }
}
