//! Finds the webhooks that fail closed and accept no connection. No webhook gets a request.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Gvk, Gvr, UserInfo, Value};
use coracle_api_policy::{AuthorizerDecision, AuthorizerQuery, Conditions, MatchResult, Request};
use coracle_json::json;
use coracle_problems::{Code, Problem};
use futures::future::join_all;

use super::Chain;
use crate::config::access::WebhookCredentials;
use crate::outgoing::Hook;

const PROBED_MAX: usize = 256;
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// Makes a TLS handshake with each such webhook, as a call would.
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
    hooks.sort_by_key(|(_, hook, _)| !selects_ordinary_pods(hook));
    let unchecked = (hooks.len() > PROBED_MAX).then(|| {
        let cause = format!("only {PROBED_MAX} of {} webhooks were checked", hooks.len());
        Code::WebhookDown.because(cause).with_remedy("delete the configurations that are not in use").undecided()
    });
    hooks.truncate(PROBED_MAX);

    let probes = Vec::from_iter(hooks.into_iter().map(|(owner, hook, users)| probe(chain, owner, hook, users)));
    join_all(probes).await.into_iter().flatten().chain(unchecked).collect()
}

async fn probe(chain: &Chain, configuration: &Value, hook: &Value, users: &WebhookCredentials) -> Option<Problem> {
    // During a rollout, one connection may reach a pod that has just stopped.
    connect(chain, hook, users).await.err()?;
    let error = connect(chain, hook, users).await.err()?;

    let subject = format!("{}/{}", configuration.kind().to_lowercase(), configuration.name());
    let name = hook.str_at(&["name"]);
    let cause = format!("webhook {name} of {subject} cannot be reached, so the requests that it covers fail: {error}");
    Some(Code::WebhookDown.because(cause).about(subject).warning_unless(gates_ordinary_pods(hook)))
}

async fn connect(chain: &Chain, hook: &Value, users: &WebhookCredentials) -> Result<(), String> {
    let hook = Hook::read(&hook["clientConfig"])?.with_credentials(users);
    let connected = tokio::time::timeout(CONNECT_TIME_MAX, chain.storage.outgoing.connect(hook.destination())).await;
    connected.map_err(|_| format!("no response within {CONNECT_TIME_MAX:?}"))?.map(drop)
}

fn fails_closed(hook: &Value) -> bool {
    hook["failurePolicy"] != "Ignore" && !hook["rules"].items().is_empty()
}

/// A webhook for other resources, or one that namespaces or pods must opt in to, may belong to one application.
fn gates_ordinary_pods(hook: &Value) -> bool {
    selects_ordinary_pods(hook) && !skips_ordinary_pods(&hook["matchConditions"])
}

fn selects_ordinary_pods(hook: &Value) -> bool {
    let has =
        |field: &Value, wanted: &str| field.items().iter().any(|item| item == wanted || item == "*" || item == "*/*");
    let covers = |rule: &Value| {
        has(&rule["apiGroups"], "") && has(&rule["resources"], "pods") && has(&rule["operations"], "CREATE")
    };
    let needs_label = |selector: &Value| {
        selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty())
            || selector["matchExpressions"].items().iter().any(|it| matches!(it.str_at(&["operator"]), "In" | "Exists"))
    };
    hook["rules"].items().iter().any(covers)
        && !needs_label(&hook["namespaceSelector"])
        && !needs_label(&hook["objectSelector"])
}

/// Evaluates match conditions for a pod of a ReplicaSet, with names that no condition knows.
/// A condition that fails rejects the pod too.
fn skips_ordinary_pods(conditions: &Value) -> bool {
    const NAME: &str = "coracle-probe";
    let kind = Gvk::new("", "v1", "Pod");
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": NAME, "generateName": NAME, "namespace": NAME, "labels": {"app": NAME}, "annotations": {},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": NAME, "controller": true}],
        },
        "spec": {"serviceAccountName": "default", "volumes": [], "containers": [{"name": NAME, "image": NAME}]},
    });
    coracle_api_rules::strategy(&kind).default(&mut pod);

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
        user: &UserInfo::service_account("kube-system", "replicaset-controller", ""),
        authorize: Some(&deny),
    };
    Conditions::compile(conditions).is_ok_and(|conditions| conditions.evaluate(&request) == MatchResult::Skip)
}
