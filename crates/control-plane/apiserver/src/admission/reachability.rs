//! Finds the webhooks that fail closed, and do not respond or fail their calls.
//!
//! A webhook for ordinary pods gets the review of a pod as a dry run. Any other gets a GET, because it may not expect a pod.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Gvk, Gvr, UserInfo, Value};
use coracle_api_policy::{AuthorizerDecision, AuthorizerQuery, Conditions, MatchResult, Request};
use coracle_json::json;
use coracle_problems::{Code, Problem};
use futures::future::join_all;

use super::Chain;
use super::call_failures::Failing;
use crate::config::access::WebhookCredentials;
use crate::outgoing::Hook;

const PROBED_MAX: usize = 256;
/// The default timeout of a call.
const RESPONSE_SECONDS_MAX: u64 = 10;
/// How long failed calls are a warning, if the probe finds nothing.
const CALL_LIFETIME: Duration = Duration::from_secs(60);
/// Of the probe's pod and its namespace, which no match condition knows.
const NAME: &str = "coracle-probe";

/// What a webhook does with a probe.
enum Outcome {
    Responds,
    /// It may have failed only because the probe is not a real request.
    Fails,
    Silent(String),
}

/// Probes each such webhook.
pub(crate) async fn problems(chain: &Chain) -> Vec<Problem> {
    let admission = &chain.config.access.admission;
    let sources = [
        (chain.manifests.mutating_webhooks.get(), &admission.mutating_credentials),
        (chain.manifests.validating_webhooks.get(), &admission.validating_credentials),
        (chain.webhooks.mutating.get(&*chain.store), &admission.mutating_credentials),
        (chain.webhooks.validating.get(&*chain.store), &admission.validating_credentials),
    ];

    let mut hooks = Vec::new();
    for (configurations, users) in &sources {
        for configuration in &configurations.objects {
            let closed = configuration["webhooks"].items().iter().filter(|hook| fails_closed(hook));
            hooks.extend(closed.map(|hook| (configuration, hook, *users)));
        }
    }
    hooks.sort_by_key(|(_, hook, _)| !is_for_ordinary_pods(hook));
    let unchecked = (hooks.len() > PROBED_MAX).then(|| {
        let cause = format!("only {PROBED_MAX} of {} webhooks were checked", hooks.len());
        Code::WebhookDown.because(cause).with_remedy("delete the configurations that are not in use").undecided()
    });
    hooks.truncate(PROBED_MAX);

    let probes = Vec::from_iter(hooks.into_iter().map(|(owner, hook, users)| probe(chain, owner, hook, users)));
    join_all(probes).await.into_iter().flatten().chain(unchecked).collect()
}

async fn probe(chain: &Chain, configuration: &Value, hook: &Value, users: &WebhookCredentials) -> Option<Problem> {
    let mut outcome = try_once(chain, hook, users).await;
    // During a rollout, one connection may reach a pod that has just stopped.
    if !matches!(outcome, Outcome::Responds) {
        outcome = try_once(chain, hook, users).await;
    }

    let name = hook.str_at(&["name"]);
    let (what, error, stops_pods) = judge(hook, outcome, chain.webhooks.failures.lasting(name))?;
    let subject = format!("{}/{}", configuration.kind().to_lowercase(), configuration.name());
    let cause = format!("webhook {name} of {subject} {what}, so the requests that it covers fail: {error}");
    let remedy = format!("repair the webhook's server, or run `kubectl delete {subject}`");
    let problem = Code::WebhookDown.because(cause).about(subject).warning_unless(stops_pods);
    // A configuration from a manifest is not in the API.
    Some(if configuration.uid().is_empty() { problem } else { problem.with_remedy(remedy) })
}

/// Returns what the webhook does, its error, and whether that stops ordinary pods.
fn judge(hook: &Value, outcome: Outcome, calls: Option<Failing>) -> Option<(&'static str, String, bool)> {
    let gates_creation = gates_ordinary_pods(hook);
    let gates_start = gates_start_of_pods(hook);
    match (outcome, calls) {
        (Outcome::Silent(error), _) => Some(("cannot be reached", error, gates_creation || gates_start)),
        (Outcome::Fails, Some(calls)) if gates_creation => Some(("fails each call", calls.error, true)),
        (_, Some(calls)) if calls.last.elapsed() < CALL_LIFETIME => {
            // Only a probe that was as good as a real call shows that the fault lies with certain pods.
            let is_cleared = gates_creation && hook["sideEffects"] != "NoneOnDryRun";
            let stops_pods = calls.is_about_pod && (gates_creation || gates_start) && !is_cleared;
            Some(("has failed its latest calls", calls.error, stops_pods))
        }
        _ => None,
    }
}

async fn try_once(chain: &Chain, hook: &Value, users: &WebhookCredentials) -> Outcome {
    let outgoing = &chain.storage.outgoing;
    let client = match Hook::read(&hook["clientConfig"]) {
        Ok(client) => client.with_credentials(users),
        Err(error) => return Outcome::Silent(error),
    };
    let seconds = hook["timeoutSeconds"].as_u64().unwrap_or(RESPONSE_SECONDS_MAX);
    let time_max = Duration::from_secs(seconds.clamp(1, RESPONSE_SECONDS_MAX));

    let exchange = async {
        // This tells a server that cannot be reached from one that closes the connection after a request.
        drop(outgoing.connect(client.destination()).await?);
        if !gates_ordinary_pods(hook) {
            return Ok(outgoing.greet_hook(&client).await.is_ok());
        }
        let response = outgoing.call_hook(&client, &pod_review(hook), time_max * 2, false).await;
        Ok(response.is_ok_and(|review| review["response"].is_object()))
    };
    match tokio::time::timeout(time_max, exchange).await {
        Ok(Ok(true)) => Outcome::Responds,
        Ok(Ok(false)) => Outcome::Fails,
        Ok(Err(error)) => Outcome::Silent(error),
        Err(_) => Outcome::Silent(format!("no response within {time_max:?}")),
    }
}

fn pod_review(hook: &Value) -> Value {
    let is_v1 = hook["admissionReviewVersions"].items().iter().any(|version| version == "v1");
    let kind = json!({"group": "", "version": "v1", "kind": "Pod"});
    let resource = json!({"group": "", "version": "v1", "resource": "pods"});
    json!({
        "apiVersion": if is_v1 { "admission.k8s.io/v1" } else { "admission.k8s.io/v1beta1" }, "kind": "AdmissionReview",
        "request": {
            "uid": crate::time::uid(), "kind": kind.clone(), "requestKind": kind, "resource": resource.clone(),
            "requestResource": resource, "name": NAME, "namespace": NAME, "operation": "CREATE", "userInfo": creator(),
            "object": ordinary_pod(), "oldObject": null, "dryRun": true,
            "options": {"apiVersion": "meta.k8s.io/v1", "kind": "CreateOptions", "dryRun": ["All"]},
        },
    })
}

fn fails_closed(hook: &Value) -> bool {
    hook["failurePolicy"] != "Ignore" && !hook["rules"].items().is_empty()
}

/// A webhook for other resources, or one that namespaces or pods must opt in to, may belong to one application.
fn gates_ordinary_pods(hook: &Value) -> bool {
    is_for_ordinary_pods(hook) && !skips_ordinary_pods(&hook["matchConditions"])
}

/// Returns whether each pod needs the webhook to be placed, to become Ready, or to be reached through a Service.
fn gates_start_of_pods(hook: &Value) -> bool {
    let binding = ["pods/binding", "pods/*", "*/binding", "*/*"];
    let status = ["pods/status", "pods/*", "*/status", "*/*"];
    let is_needed = selects(hook, "", "CREATE", &binding)
        || selects(hook, "", "UPDATE", &status)
        || selects(hook, "discovery.k8s.io", "CREATE", &["endpointslices", "*", "*/*"]);
    is_needed && hook["matchConditions"].items().is_empty()
}

pub(super) fn is_for_ordinary_pods(hook: &Value) -> bool {
    selects(hook, "", "CREATE", &["pods", "*", "*/*"])
}

/// Returns whether a rule has the operation and one of `resources`, also for objects without labels.
fn selects(hook: &Value, group: &str, operation: &str, resources: &[&str]) -> bool {
    let has = |field: &Value, wanted: &[&str]| field.items().iter().any(|item| wanted.iter().any(|it| item == *it));
    let covers = |rule: &Value| {
        has(&rule["apiGroups"], &[group, "*"])
            && has(&rule["resources"], resources)
            && has(&rule["operations"], &[operation, "*"])
    };
    hook["rules"].items().iter().any(covers)
        && !needs_label(&hook["namespaceSelector"])
        && !needs_label(&hook["objectSelector"])
}

pub(super) fn needs_label(selector: &Value) -> bool {
    selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty())
        || selector["matchExpressions"].items().iter().any(|it| matches!(it.str_at(&["operator"]), "In" | "Exists"))
}

/// Returns a pod of a ReplicaSet.
fn ordinary_pod() -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": NAME, "generateName": NAME, "namespace": NAME, "labels": {"app": NAME}, "annotations": {},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": NAME, "controller": true}],
        },
        "spec": {"serviceAccountName": "default", "volumes": [], "containers": [{"name": NAME, "image": NAME}]},
    });
    coracle_api_rules::strategy(&Gvk::new("", "v1", "Pod")).default(&mut pod);
    pod
}

fn creator() -> UserInfo {
    UserInfo::service_account("kube-system", "replicaset-controller", "")
}

/// Evaluates match conditions for an ordinary pod. A condition that fails rejects the pod too.
fn skips_ordinary_pods(conditions: &Value) -> bool {
    let kind = Gvk::new("", "v1", "Pod");
    let pod = ordinary_pod();
    let deny = |_: &AuthorizerQuery| AuthorizerDecision::default();
    let request = Request {
        operation: "CREATE",
        kind: &kind,
        resource: &Gvr::new("", "v1", "pods"),
        original: None,
        subresource: "",
        namespace: NAME,
        name: NAME,
        object: Some(&pod),
        old_object: None,
        namespace_object: None,
        options: None,
        dry_run: false,
        user: &creator(),
        authorize: Some(&deny),
    };
    Conditions::compile(conditions).is_ok_and(|conditions| conditions.evaluate(&request) == MatchResult::Skip)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::admission::call_failures::CallFailures;

    #[test]
    fn failing_calls_stop_pods_unless_a_probe_shows_otherwise() {
        for (operation, resource, side_effects, is_about_pod, expected) in [
            ("CREATE", "pods", "None", true, false),
            ("CREATE", "pods", "NoneOnDryRun", true, true),
            ("CREATE", "*", "NoneOnDryRun", false, false),
            ("CREATE", "pods/binding", "None", true, true),
            ("UPDATE", "pods/status", "None", true, true),
            ("CREATE", "endpointslices", "None", true, true),
            ("CREATE", "pods/eviction", "None", true, false),
        ] {
            let rule = json!({"apiGroups": ["*"], "operations": [operation], "resources": [resource]});
            let hook = json!({"rules": [rule], "sideEffects": side_effects});
            let failures = CallFailures::default();
            for seconds in [0, 10] {
                failures.record("a", is_about_pod, Some("500"), Instant::now() + Duration::from_secs(seconds));
            }

            let (_, _, stops_pods) = judge(&hook, Outcome::Responds, failures.lasting("a")).expect("a problem");
            assert_eq!(stops_pods, expected, "{hook}");
        }
    }
}
