//! Asks the planner of the built-in Ingress controller what is wrong with an Ingress or a route.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_plan_routes::{Ledger, diagnose};

use super::exam::{Exam, Fault, RECENT_SECONDS, last_seen};
use super::fields::{message, remedy_for, span};
use super::gateway;

/// What the planner reads beside Services and certificates, which the other checks explain better.
const CONTEXT: &[&str] = &[
    "ingressclasses.networking.k8s.io",
    "ingresses.networking.k8s.io",
    "gatewayclasses.gateway.networking.k8s.io",
    gateway::GATEWAYS,
    "referencegrants.gateway.networking.k8s.io",
];
/// Beyond this many Ingresses and routes with the same hosts, the controller's own events must do.
const RIVALS_MAX: usize = 200;
const SECRET_ANNOTATIONS: [&str; 3] = ["auth-secret", "auth-tls-secret", "proxy-ssl-secret"];
const REMEDIES: &[(&str, &str)] =
    &[("/*\" is taken literally", "leave out the `*`: with `pathType: Prefix` a path covers all below it")];

/// Returns the host names of an Ingress or a route. The empty one stands for any.
fn hosts(object: &Value) -> Vec<&str> {
    let of_rules = object["spec"]["rules"].items().iter().filter_map(|rule| rule["host"].as_str());
    let hosts: Vec<&str> =
        of_rules.chain(object["spec"]["hostnames"].items().iter().filter_map(Value::as_str)).collect();
    if hosts.is_empty() { vec![""] } else { hosts }
}

/// Returns those that exist of the Secrets that annotations name. `None` if there are none, or one cannot be read.
fn annotated_secrets<'a>(exam: &mut Exam<'a>) -> Option<Vec<&'a Value>> {
    let annotations = &exam.object["metadata"]["annotations"];
    let mut found = None;
    for key in SECRET_ANNOTATIONS {
        let Some(value) = annotations[format!("nginx.ingress.kubernetes.io/{key}").as_str()].as_str() else { continue };
        let secret = exam.neighbor("secrets", value.rsplit('/').next().unwrap_or_default().trim());
        match exam.view.get(&secret) {
            Ok(object) => found.get_or_insert_with(Vec::new).extend(object),
            Err(reason) => {
                exam.unknown(format!("{} of the annotation {key}: {reason}", secret.object));
                return None;
            }
        }
    }
    found
}

pub fn check(exam: &mut Exam<'_>) {
    let object = exam.object;
    let view = exam.view;
    let own = hosts(exam.object);
    let mut others = Vec::new();
    let mut rivals = Vec::new();
    let mut is_whole = true;
    for resource in CONTEXT.iter().chain(gateway::ROUTES) {
        let all = view.list(resource, "").inspect_err(|_| is_whole = false);
        for other in all.unwrap_or_else(|_| view.peek(resource, object.namespace())) {
            if other.kind() != "Ingress" && !other.kind().ends_with("Route") {
                others.push(other.clone());
            } else if hosts(other).iter().any(|host| own.contains(host) || host.starts_with('*')) {
                rivals.push(other);
            }
        }
    }
    others.extend(rivals.into_iter().take(RIVALS_MAX).cloned());
    others.extend(view.find("configmaps", Ledger::NAMESPACE, Ledger::NAME).cloned());
    others.extend(view.find("namespaces", "", object.namespace()).cloned());
    let secrets = annotated_secrets(exam);
    let knows_secrets = secrets.is_some();
    others.extend(secrets.into_iter().flatten().cloned());
    let mut problems = diagnose(object, &others, &|kind, _| kind == "Secret" && knows_secrets).problems;
    problems.retain(|(reason, _)| !["InvalidBackend", "InvalidCertificate"].contains(reason));
    for (reason, text) in &problems {
        let remedy = remedy_for(text, REMEDIES);
        exam.fault(Fault::new(format!("is not served as written ({reason}): {text}")).remedies(remedy));
    }
    // Only the controller and the nodes know the rest. Their events stay after the cause is gone.
    let is_explained = !problems.is_empty();
    let mut seen = Vec::new();
    for event in exam.events().into_iter().rev().filter(|event| event["type"] == "Warning") {
        let reason = event.str_at(&["reason"]);
        let age = view.age(last_seen(event)).unwrap_or_default();
        let is_hidden = ["RouteClosed", "LimitExceeded"].contains(&reason)
            || (!is_whole && ["Conflict", "HostNotOwned"].contains(&reason));
        if (reason == "PortUnavailable" || (is_hidden && !is_explained)) && !seen.contains(&reason) {
            seen.push(reason);
            let summary = format!("had the warning {reason} {} ago: {}", span(age), message(event));
            if age <= RECENT_SECONDS {
                exam.fault(Fault::new(summary))
            } else {
                exam.unknown(format!("whether it still holds that it {summary}"))
            }
        }
    }
    super::helpers::check_proxies(exam);
    match is_whole {
        true => exam.checked("its annotations and paths are valid, and no other object has its hosts and paths"),
        false => exam.skipped("the Ingresses and routes of other namespaces: no right".to_owned()),
    }
}
