//! Admission for ResourceClaims: admin access, and authorization of status changes.
//! Source: `pkg/registry/resource/utils.go`.

use std::collections::BTreeSet;

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gate, Status, Value};

use super::{Attempt, View};
use crate::authz::{self, Verdict};

const GROUP: &str = "resource.k8s.io";
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(super) async fn check(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let errors = errors(attempt, object).await;
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(attempt.target.resource.gvk(), attempt.name, &errors)) }
}

/// Returns an error for each field that the user may not set.
pub(super) async fn errors(attempt: &Attempt<'_>, object: &Value) -> Vec<FieldError> {
    let resource = &attempt.target.resource;
    if resource.group != GROUP || object.is_null() {
        return Vec::new();
    }
    match (resource.plural.as_str(), attempt.subresource, attempt.old) {
        ("resourceclaims", "", None) => validate_admin_access(attempt, &object["spec"]),
        ("resourceclaimtemplates", "", None) => validate_admin_access(attempt, &object["spec"]["spec"]),
        ("resourceclaims", "status", Some(old)) => {
            Box::pin(validate_allocation(attempt, &object["status"], &old["status"])).await
        }
        _ => Vec::new(),
    }
}

/// Returns an error unless the namespace has the label that permits admin access.
fn label_error(attempt: &Attempt<'_>, path: &FieldPath) -> Option<FieldError> {
    let namespace = View(attempt.chain).find("", "namespaces", "", &attempt.target.namespace);
    let label = namespace.as_ref().and_then(|object| object.labels()?.get(ADMIN_ACCESS)?.as_str().map(str::to_owned));
    let message =
        format!("admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace");
    (label.as_deref() != Some("true")).then(|| FieldError::forbidden(path, message))
}

fn validate_admin_access(attempt: &Attempt<'_>, spec: &Value) -> Vec<FieldError> {
    let wants_admin_access = |request: &Value| {
        // v1beta1 has no `exactly`.
        [&request["exactly"], request].iter().any(|request| request["adminAccess"] == true)
    };
    let found = spec["devices"]["requests"].items().iter().position(wants_admin_access);
    let path = |index| FieldPath::new("spec").child("devices").child("requests").index(index).child("adminAccess");
    found.and_then(|index| label_error(attempt, &path(index))).into_iter().collect()
}

async fn validate_allocation(attempt: &Attempt<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let granted = |status: &Value| {
        status["allocation"]["devices"]["results"].items().iter().position(|result| result["adminAccess"] == true)
    };
    let status = FieldPath::new("status");
    if let (Some(index), None) = (granted(new), granted(old)) {
        let path = status.child("allocation").child("devices").child("results").index(index).child("adminAccess");
        errors.extend(label_error(attempt, &path));
    }
    if !attempt.chain.storage.version().has(Gate::DRAResourceClaimGranularStatusAuthorization) {
        return errors;
    }

    let verb = attempt.ctx.info.verb.as_str();
    if new["allocation"] != old["allocation"] || new["reservedFor"] != old["reservedFor"] {
        let denial = authorization_error(attempt, verb, "binding", "", "").await;
        errors.extend(denial.map(|message| {
            let what = format!(r#"requires resource="resourceclaims/binding", verb="{verb}" permission: {message}"#);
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
        // Any one verb suffices. Otherwise the first denial is reported.
        let mut denial = None;
        for verb in &verbs {
            match authorization_error(attempt, verb, "driver", &attempt.target.namespace, driver).await {
                Some(message) => denial = denial.or(Some(message)),
                None => {
                    denial = None;
                    break;
                }
            }
        }
        if let Some(message) = denial {
            let verbs = verbs.join(" ");
            let message = format!(
                r#"changing status.devices requires resource="resourceclaims/driver", verb="[{verbs}]" permission: {message}"#
            );
            errors.push(FieldError::forbidden(&status.child("devices"), message));
        }
    }
    errors
}

/// Authorizes `verb` on a synthetic subresource of claims, and returns the message if it is denied.
async fn authorization_error(
    attempt: &Attempt<'_>,
    verb: &str,
    part: &str,
    namespace: &str,
    name: &str,
) -> Option<String> {
    let attributes = Attributes::resource(&attempt.ctx.user, verb, GROUP, "resourceclaims");
    let version = attempt.target.resource.version.as_str();
    let attributes = Attributes { subresource: part, namespace, name, version, ..attributes };
    let chain = &attempt.chain;
    match chain.authorizer.decide(&*chain.store, &attributes).await {
        Verdict::Allow(_) => None,
        Verdict::Deny { reason, .. } | Verdict::NoOpinion { reason, .. } => {
            Some(authz::forbidden_status(&attributes, &reason).message)
        }
    }
}

/// Returns the drivers of devices whose status was added, removed or changed.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let differs = |from: &'a Value, than: &'a Value| {
        let rest = than["devices"].items();
        from["devices"].items().iter().filter(|device| !rest.contains(device)).map(|device| device.str_at(&["driver"]))
    };
    differs(new, old).chain(differs(old, new)).collect()
}

/// Returns whether the user is a service account on the single node that the devices were allocated for.
fn is_on_node_of(attempt: &Attempt<'_>, allocation: &Value) -> bool {
    let user = &attempt.ctx.user;
    let [term] = allocation["nodeSelector"]["nodeSelectorTerms"].items() else { return false };
    let ([], [field]) = (term["matchExpressions"].items(), term["matchFields"].items()) else { return false };
    let ([node], Some([user_node])) = (field["values"].items(), user.extra.get(NODE_NAME).map(Vec::as_slice)) else {
        return false;
    };
    let is_name = field["key"] == "metadata.name" && field["operator"] == "In";
    user.username.starts_with("system:serviceaccount:")
        && is_name
        && !user_node.is_empty()
        && *node == user_node.as_str()
}
