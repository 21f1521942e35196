//! Finds what this release would refuse to serve in a cluster that another release runs.

use coracle_api_meta::{ObjectExt as _, Value};

use crate::class::GATEWAY_CONTROLLER;
use crate::closing::ROUTE_CLOSED;
use crate::compiler::Compiler;
use crate::diagnose::{Listed, diagnose};
use crate::gateway::status::{Condition, Verdict};
use crate::objects::{Item, Kind, text};
use crate::ownership::Ledger;

/// Returns why an Ingress closes its own routes, in the words of the API's warnings. `classes` are all IngressClasses.
pub fn closing_problems(ingress: &Value, classes: &[Value]) -> Vec<String> {
    let problems = diagnose(ingress, classes, &|_, _| false).problems;
    problems.into_iter().filter(|(reason, _)| *reason == ROUTE_CLOSED).map(|(_, message)| message).collect()
}

/// Describes each listener, route and policy that is not accepted, although its stored status says that it is in use.
/// `objects` are the IngressClasses and all objects of the Gateway API. A policy counts only if its target is in `services`.
pub fn newly_refused(objects: &[Value], services: &[Value]) -> Vec<String> {
    let items = Vec::from_iter(objects.iter().filter_map(Item::of));
    let cluster = Listed { objects: services, is_listed: &|_, _| false };
    let plan = Compiler::default().compile(&items, Some(&Ledger::default()), &cluster);

    let mut found = Vec::new();
    for status in &plan.statuses {
        let title = status.item.title();
        let stored = &status.item.value["status"];
        match &status.verdict {
            Verdict::Class(_) => {}
            Verdict::Gateway { conditions, listeners, .. } => {
                for listener in listeners {
                    let serves = |old: &Value| text(&old["name"]) == listener.name && is_true(old, "Programmed");
                    if stored["listeners"].items().iter().any(serves) {
                        let why = refusal(&listener.conditions).or_else(|| refusal(conditions));
                        found.extend(why.map(|why| format!("{title}: listener {}: {why}", listener.name)));
                    }
                }
            }
            Verdict::Parents(parents) => {
                let field = if status.item.kind == Kind::BackendTlsPolicy { "ancestors" } else { "parents" };
                let serves =
                    |old: &Value| text(&old["controllerName"]) == GATEWAY_CONTROLLER && is_true(old, "Accepted");
                if stored[field].items().iter().any(serves) {
                    let why = parents.iter().find_map(|(_, conditions)| refusal(conditions));
                    found.extend(why.map(|why| format!("{title}: {why}")));
                }
            }
        }
    }
    found
}

/// Other reasons, such as conflicts, depend on objects that were not read.
fn refusal(conditions: &[Condition]) -> Option<&str> {
    let refused = conditions.iter().find(|it| it.kind == "Accepted" && !it.status)?;
    let is_about_spec = refused.reason.starts_with("Unsupported") || refused.reason.starts_with("Invalid");
    is_about_spec.then_some(refused.message.as_str())
}

fn is_true(holder: &Value, kind: &str) -> bool {
    holder["conditions"].items().iter().any(|it| text(&it["type"]) == kind && text(&it["status"]) == "True")
}
