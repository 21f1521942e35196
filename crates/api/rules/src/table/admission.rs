//! Printers for admission configuration, flow control and APIServices.

use std::collections::BTreeMap;

use coracle_api_meta::{ObjectExt, Value};
use jiff::Timestamp;

use super::Column;
use super::duration::age;
use super::rows::{AGE, NAME, Table, condition, count, int, integer, text, text_or};

const WEBHOOKS: &[Column] = &[NAME, integer("Webhooks"), AGE];
const BINDING: &[Column] = &[NAME, text("PolicyName"), text("ParamRef"), AGE];

pub(crate) fn table(kind: &str) -> Option<Table> {
    Some(match kind {
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => (WEBHOOKS, webhooks),
        "ValidatingAdmissionPolicy" => {
            (const { &[NAME, integer("Validations"), text("ParamKind"), AGE] }, validating_policy)
        }
        "MutatingAdmissionPolicy" => (const { &[NAME, integer("Mutations"), text("ParamKind"), AGE] }, mutating_policy),
        "ValidatingAdmissionPolicyBinding" | "MutatingAdmissionPolicyBinding" => (BINDING, binding),
        "FlowSchema" => (
            const {
                &[
                    NAME,
                    text("PriorityLevel"),
                    text("MatchingPrecedence"),
                    text("DistinguisherMethod"),
                    AGE,
                    text("MissingPL"),
                ]
            },
            flow_schema,
        ),
        "PriorityLevelConfiguration" => (
            const {
                &[
                    NAME,
                    text("Type"),
                    text("NominalConcurrencyShares"),
                    text("Queues"),
                    text("HandSize"),
                    text("QueueLengthLimit"),
                    AGE,
                ]
            },
            priority_level,
        ),
        "APIService" => (const { &[NAME, text("Service"), text("Available"), AGE] }, api_service),
        _ => return None,
    })
}

fn webhooks(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), count(object, &["webhooks"]).into(), age(object, now).into()]
}

fn policy(object: &Value, list: &str, now: Timestamp) -> Vec<Value> {
    let param = object.at(&["spec", "paramKind"]).filter(|param| param.is_object());
    let param = param.map(|param| format!("{}/{}", param.str_at(&["apiVersion"]), param.str_at(&["kind"])));
    vec![
        object.name().into(),
        count(object, &["spec", list]).into(),
        param.unwrap_or_else(|| "<unset>".to_owned()).into(),
        age(object, now).into(),
    ]
}

fn validating_policy(object: &Value, now: Timestamp) -> Vec<Value> {
    policy(object, "validations", now)
}

fn mutating_policy(object: &Value, now: Timestamp) -> Vec<Value> {
    policy(object, "mutations", now)
}

fn binding(object: &Value, now: Timestamp) -> Vec<Value> {
    let param = object.at(&["spec", "paramRef"]).unwrap_or(&Value::Null);
    let name = param.str_at(&["name"]);
    let namespace = text_or(param, &["namespace"], "*");
    let selector = param.get("selector").filter(|selector| selector.is_object());
    let cell = match selector {
        _ if !name.is_empty() => format!("{namespace}/{name}"),
        Some(selector) => selector_text(selector),
        None => "<unset>".to_owned(),
    };
    vec![object.name().into(), object.str_at(&["spec", "policyName"]).into(), cell.into(), age(object, now).into()]
}

/// Formats a label selector like Go's generated `String()`, which is what upstream prints.
fn selector_text(selector: &Value) -> String {
    let labels = selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten();
    let labels: BTreeMap<&str, &str> =
        labels.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())).collect();
    let labels: String = labels.iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let terms = selector.items_at(&["matchExpressions"]).iter().map(|term| {
        let values: Vec<&str> = term.items_at(&["values"]).iter().filter_map(Value::as_str).collect();
        let key = term.str_at(&["key"]);
        let operator = term.str_at(&["operator"]);
        let values = values.join(" ");
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
    });
    let terms: String = terms.collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{terms}}},}}"
    )
}

fn flow_schema(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        object.name().into(),
        object.str_at(&["spec", "priorityLevelConfiguration", "name"]).into(),
        int(object, &["spec", "matchingPrecedence"]).into(),
        text_or(object, &["spec", "distinguisherMethod", "type"], "<none>").into(),
        age(object, now).into(),
        condition(object, "Dangling").map_or("?", |found| found.str_at(&["status"])).into(),
    ]
}

fn priority_level(object: &Value, now: Timestamp) -> Vec<Value> {
    let limited = |path: &[&str]| -> Value {
        let found = object.at(&["spec", "limited"]).and_then(|limited| limited.at(path));
        found.filter(|value| !value.is_null()).cloned().unwrap_or_else(|| "<none>".into())
    };
    vec![
        object.name().into(),
        object.str_at(&["spec", "type"]).into(),
        limited(&["nominalConcurrencyShares"]),
        limited(&["limitResponse", "queuing", "queues"]),
        limited(&["limitResponse", "queuing", "handSize"]),
        limited(&["limitResponse", "queuing", "queueLengthLimit"]),
        age(object, now).into(),
    ]
}

fn api_service(object: &Value, now: Timestamp) -> Vec<Value> {
    let service = object.at(&["spec", "service"]).filter(|service| service.is_object());
    let service = service.map(|service| format!("{}/{}", service.str_at(&["namespace"]), service.str_at(&["name"])));
    let available = condition(object, "Available").map_or_else(
        || "Unknown".to_owned(),
        |found| match (found.str_at(&["status"]), found.str_at(&["reason"])) {
            (status @ "True", _) | (status, "") => status.to_owned(),
            (status, reason) => format!("{status} ({reason})"),
        },
    );
    vec![
        object.name().into(),
        service.unwrap_or_else(|| "Local".to_owned()).into(),
        available.into(),
        age(object, now).into(),
    ]
}
