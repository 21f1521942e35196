//! Claims on devices: who gets at all of them, and who says what was allocated. Source: `pkg/registry/resource/utils.go`.

use std::collections::BTreeSet;

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};

use super::View;
use crate::http::authz::{self, Verdict};
use crate::registry::admit::Attempt;

const GROUP: &str = "resource.k8s.io";
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(super) async fn check(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    if resource.group != GROUP || object.is_null() {
        return Ok(());
    }
    let errors = match (resource.plural.as_str(), attempt.subresource, attempt.old) {
        ("resourceclaims", "", None) => admin_access(attempt, &object["spec"]),
        ("resourceclaimtemplates", "", None) => admin_access(attempt, &object["spec"]["spec"]),
        ("resourceclaims", "status", Some(old)) => {
            Box::pin(allocation(attempt, &object["status"], &old["status"])).await
        }
        _ => return Ok(()),
    };
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(resource.gvk(), attempt.name, &errors)) }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Only namespaces with a label have access to devices that are others'.
fn label_error(attempt: &Attempt<'_>, path: &FieldPath) -> Option<FieldError> {
    let namespace = View(attempt.ctx).find("", "namespaces", "", &attempt.target.namespace);
    let label = namespace.as_ref().and_then(|own| own.labels()?.get(ADMIN_ACCESS)?.as_str().map(str::to_owned));
    let why = format!("admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace");
    (label.as_deref() != Some("true")).then(|| FieldError::forbidden(path, why))
}

fn admin_access(attempt: &Attempt<'_>, spec: &Value) -> Vec<FieldError> {
    let asks = |request: &Value| {
        // The first beta had no `exactly`.
        [&request["exactly"], request].iter().any(|request| request["adminAccess"] == true)
    };
    let found = items(&spec["devices"]["requests"]).iter().position(asks);
    let path = |index| FieldPath::new("spec").child("devices").child("requests").index(index).child("adminAccess");
    found.and_then(|index| label_error(attempt, &path(index))).into_iter().collect()
}

async fn allocation(attempt: &Attempt<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let granted = |status: &Value| {
        items(&status["allocation"]["devices"]["results"]).iter().position(|result| result["adminAccess"] == true)
    };
    let status = FieldPath::new("status");
    if let (Some(index), None) = (granted(new), granted(old)) {
        let path = status.child("allocation").child("devices").child("results").index(index).child("adminAccess");
        errors.extend(label_error(attempt, &path));
    }
    let verb = attempt.ctx.info.verb.as_str();
    if new["allocation"] != old["allocation"] || new["reservedFor"] != old["reservedFor"] {
        let refused = refusal(attempt, verb, "binding", "", "").await;
        errors.extend(refused.map(|why| {
            let what = format!(r#"requires resource="resourceclaims/binding", verb="{verb}" permission: {why}"#);
            FieldError::forbidden(
                &status.child("allocation"),
                format!("changing status.allocation or status.reservedFor {what}"),
            )
        }));
    }
    if new["allocation"].is_null() {
        return errors;
    }
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    if is_on_node_of(attempt, &new["allocation"]) {
        verbs.insert(0, format!("associated-node:{verb}"));
    }
    for driver in changed_drivers(new, old) {
        // One of the verbs is enough; the first refusal is told.
        let mut refused = None;
        for verb in &verbs {
            match refusal(attempt, verb, "driver", &attempt.target.namespace, driver).await {
                Some(why) => refused = refused.or(Some(why)),
                None => {
                    refused = None;
                    break;
                }
            }
        }
        if let Some(why) = refused {
            let verbs = verbs.join(" ");
            let why = format!(
                r#"changing status.devices requires resource="resourceclaims/driver", verb="[{verbs}]" permission: {why}"#
            );
            errors.push(FieldError::forbidden(&status.child("devices"), why));
        }
    }
    errors
}

/// Why the user may not do something with a part of claims that is no subresource.
async fn refusal(attempt: &Attempt<'_>, verb: &str, part: &str, namespace: &str, name: &str) -> Option<String> {
    let asked = Attributes::resource(&attempt.ctx.user, verb, GROUP, "resourceclaims");
    let version = attempt.target.resource.version.as_str();
    let asked = Attributes { subresource: part, namespace, name, version, ..asked };
    let server = &attempt.ctx.server;
    match server.authorizer.decide(&*server.store, &asked).await {
        Verdict::Allow(_) => None,
        Verdict::Deny { reason, .. } | Verdict::NoOpinion { reason, .. } => {
            Some(authz::forbidden_for(&asked, &reason).message)
        }
    }
}

/// The drivers of devices whose status is new, gone or another.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let differs = |from: &'a Value, than: &'a Value| {
        let rest = items(&than["devices"]);
        items(&from["devices"]).iter().filter(|own| !rest.contains(own)).map(|own| own.str_at(&["driver"]))
    };
    differs(new, old).chain(differs(old, new)).collect()
}

/// Whether the user is a service account on the one node that devices were allocated for.
fn is_on_node_of(attempt: &Attempt<'_>, allocation: &Value) -> bool {
    let user = &attempt.ctx.user;
    let [term] = items(&allocation["nodeSelector"]["nodeSelectorTerms"]) else { return false };
    let ([], [field]) = (items(&term["matchExpressions"]), items(&term["matchFields"])) else { return false };
    let ([node], Some([own])) = (items(&field["values"]), user.extra.get(NODE_NAME).map(Vec::as_slice)) else {
        return false;
    };
    let is_name = field["key"] == "metadata.name" && field["operator"] == "In";
    user.username.starts_with("system:serviceaccount:") && is_name && !own.is_empty() && *node == own.as_str()
}
