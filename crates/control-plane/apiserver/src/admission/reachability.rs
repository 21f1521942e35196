//! Finds the webhooks that fail closed and accept no connection. No webhook gets a request.

use std::time::Duration;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt as _;
use coracle_problems::{Code, Problem};
use futures::future::join_all;

use super::Chain;
use super::webhooks::{MUTATING, VALIDATING};
use crate::config::access::WebhookCredentials;
use crate::outgoing::Hook;
use crate::storage::all_objects;

const PROBED_MAX: usize = 256;
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// Makes a TLS handshake with each such webhook, as a call would.
pub(crate) async fn problems(chain: &Chain) -> Vec<Problem> {
    let admission = &chain.config.access.admission;
    let kinds = [
        (all_objects(&*chain.storage.store, MUTATING), &admission.mutating_credentials),
        (all_objects(&*chain.storage.store, VALIDATING), &admission.validating_credentials),
    ];

    let mut hooks = Vec::new();
    for (configurations, users) in &kinds {
        for configuration in configurations {
            let closed = list(&configuration["webhooks"]).filter(|hook| fails_closed(hook));
            hooks.extend(closed.map(|hook| (configuration, hook, *users)));
        }
    }
    hooks.sort_by_key(|(_, hook, _)| !gates_ordinary_pods(hook));
    hooks.truncate(PROBED_MAX);

    let probes = Vec::from_iter(hooks.into_iter().map(|(owner, hook, users)| probe(chain, owner, hook, users)));
    join_all(probes).await.into_iter().flatten().collect()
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
    hook["failurePolicy"] != "Ignore" && list(&hook["rules"]).next().is_some()
}

/// A webhook for other resources, or one that namespaces or pods must opt in to, may belong to one application.
fn gates_ordinary_pods(hook: &Value) -> bool {
    let has = |field: &Value, wanted: &str| list(field).any(|item| item == wanted || item == "*" || item == "*/*");
    let covers = |rule: &Value| {
        has(&rule["apiGroups"], "") && has(&rule["resources"], "pods") && has(&rule["operations"], "CREATE")
    };
    let needs_label = |selector: &Value| {
        selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty())
            || list(&selector["matchExpressions"]).any(|it| matches!(it.str_at(&["operator"]), "In" | "Exists"))
    };
    list(&hook["rules"]).any(covers)
        && !needs_label(&hook["namespaceSelector"])
        && !needs_label(&hook["objectSelector"])
}

fn list(field: &Value) -> impl Iterator<Item = &Value> {
    field.as_array().into_iter().flatten()
}
