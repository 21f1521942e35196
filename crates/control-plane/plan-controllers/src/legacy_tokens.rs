//! Invalidates, and later deletes, the unused token Secrets that their ServiceAccount lists. Source: KEP-2799.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::time::since;
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Returns the name of the account if the Secret holds a token.
#[must_use]
pub fn account_of(secret: &Secret) -> Option<&str> {
    let is_token = secret.type_.as_deref() == Some("kubernetes.io/service-account-token");
    secret.annotation("kubernetes.io/service-account.name").filter(|_| is_token && !secret.is_deleting())
}

/// Returns whether the account lists the Secret, and its token shows no use during the last `period`.
#[must_use]
pub fn is_unused(secret: &Secret, account: &ServiceAccount, period: Duration, now: Timestamp) -> bool {
    account.secrets.iter().flatten().any(|listed| listed.name.as_deref() == Some(secret.name()))
        && secret.annotation("kubernetes.io/service-account.uid").is_none_or(|uid| uid == account.uid())
        && secret.metadata.creation_timestamp.as_ref().is_some_and(|created| since(created.0, now) > period)
        && secret.label(LAST_USED).is_none_or(|date| age(date, now) > Some(period))
}

/// Plans for a Secret that [`is_unused`]. `pods` are those of its namespace, and uses are recorded since the date
/// `tracked_since`.
#[must_use]
pub fn plan(secret: &Secret, pods: &[Arc<Pod>], tracked_since: &str, period: Duration, now: Timestamp) -> Plan {
    // Any field counts, so that no kind of reference is overlooked.
    let quoted = format!("\"{}\"", secret.name());
    let is_named = |pod: &Arc<Pod>| pod.to_value()["spec"].to_string().contains(&quoted);
    if age(tracked_since, now) <= Some(period) || pods.iter().any(is_named) {
        return Plan::nothing();
    }

    let action = match secret.label(INVALID_SINCE).and_then(|date| age(date, now)) {
        Some(age) if age <= period => return Plan::nothing(),
        Some(_) => Action::delete(secret).unchanged(secret),
        None => {
            let labels = json!({INVALID_SINCE: now.strftime("%Y-%m-%d").to_string()});
            Action::merge(
                secret,
                "",
                json!({"metadata": {"resourceVersion": secret.resource_version(), "labels": labels}}),
            )
        }
    };
    Plan::from(vec![action])
}

/// Returns the time since the end of a day.
fn age(date: &str, now: Timestamp) -> Option<Duration> {
    Some(since(format!("{date}T23:59:59Z").parse().ok()?, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_token_that_nothing_uses_goes() {
        let now = "2026-01-20T12:00:00Z".parse().expect("time");
        let period = Duration::from_secs(5 * 24 * 3600);
        let listed = json!({"secrets": [{"name": "listed"}, {"name": "mounted"}]});
        let account = ServiceAccount::from_value(&listed).expect("account");
        let pod = json!({"spec": {"containers": [], "volumes": [{"name": "v", "secret": {"secretName": "mounted"}}]}});
        let pods = [Arc::new(Pod::from_value(&pod).expect("pod"))];

        for (name, labels, tracked_since, expected) in [
            ("listed", json!({}), "2026-01-01", "invalidated"),
            ("listed", json!({}), "2026-01-15", "kept"),
            ("listed", json!({}), "", "kept"),
            ("manual", json!({}), "2026-01-01", "kept"),
            ("mounted", json!({}), "2026-01-01", "kept"),
            ("listed", json!({LAST_USED: "2026-01-14"}), "2026-01-01", "invalidated"),
            ("listed", json!({LAST_USED: "2026-01-15"}), "2026-01-01", "kept"),
            ("listed", json!({LAST_USED: "never"}), "2026-01-01", "kept"),
            ("listed", json!({INVALID_SINCE: "2026-01-15"}), "2026-01-01", "kept"),
            ("listed", json!({INVALID_SINCE: "2026-01-14"}), "2026-01-01", "deleted"),
        ] {
            let value =
                json!({"metadata": {"name": name, "labels": labels, "creationTimestamp": "2026-01-01T00:00:00Z"}});
            let secret = Secret::from_value(&value).expect("secret");
            let plan = plan(&secret, &pods, tracked_since, period, now);
            let outcome = match plan.actions().first().filter(|_| is_unused(&secret, &account, period, now)) {
                None => "kept",
                Some(Action::Delete { .. }) => "deleted",
                Some(_) => "invalidated",
            };
            assert_eq!(outcome, expected, "{value} since {tracked_since}");
        }
    }
}
