//! The naming and `Established` conditions of CRDs.
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/{status,establish}`.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;
use coracle_store::Guard;

use crate::registry::Ctx;
use crate::registry::guards::SideEffects;
use crate::storage::crd_resources::{CLEANUP_FINALIZER, has_condition, texts};
use crate::storage::crd_validation::ca_bundle_error;
use crate::storage::entry_cache::EntryCache;
use crate::storage::resources::{CRDS, Resource};
use crate::time;

/// The annotation that CRDs in protected Kubernetes groups need.
const APPROVED: &str = "api-approved.kubernetes.io";

/// Sets the accepted names and conditions of a CRD that is being written. The returned guard blocks other CRDs in the
/// group from claiming names until the write is decided, and the side effects make it fail if another server does so.
pub(crate) async fn prepare(ctx: &Ctx, resource: &Resource, crd: &mut Value) -> Option<(Guard, SideEffects)> {
    if &*resource.collection != CRDS || !crd["spec"].is_object() {
        return None;
    }
    let guard = ctx.registry.names.lock(crd.str_at(&["spec", "group"])).await;
    if !crd["status"].is_object() {
        crd["status"] = json!({});
    }
    let mut effects = SideEffects::default();
    effects.expiring_guard(&*ctx.registry.store, &format!("crd-names/{}", crd.str_at(&["spec", "group"])));
    let (names, accepted) = claim_names(crd, &names_in_use(ctx, crd));
    if crd["status"]["acceptedNames"] == names {
        effects = SideEffects::default();
    }
    crd["status"]["acceptedNames"] = names;
    let has_names = accepted.0 == "True";
    set_condition(crd, "NamesAccepted", accepted);
    if let Some(established) = established(crd, has_names) {
        set_condition(crd, "Established", established);
    }
    if let Some(approval) = approval(crd) {
        set_condition(crd, "KubernetesAPIApprovalPolicyConformant", approval);
    }
    Some((Arc::new(guard), effects))
}

/// Marks a CRD as terminating and adds the cleanup finalizer.
/// Source: `Delete` of `registry/customresourcedefinition/etcd.go`.
pub(crate) fn mark_deleted(crd: &mut Value) {
    let mut finalizers = texts(crd.at(&["metadata", "finalizers"]));
    if !finalizers.iter().any(|finalizer| finalizer == CLEANUP_FINALIZER) {
        finalizers.push(CLEANUP_FINALIZER.to_owned());
    }
    crd.set_meta("finalizers", finalizers);
    crd.set_meta("deletionTimestamp", time::now_text());
    let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    set_condition(crd, "Terminating", ("True", "InstanceDeletionPending", message.to_owned()));
}

/// Returns the new `Established` condition, or `None` to keep it. An established CRD stays established.
/// Source: `controller/establish`.
fn established(crd: &Value, has_names: bool) -> Option<Condition> {
    let is_established = has_condition(crd, "Established");
    let (status, reason, message) = if has_names && (is_established || ca_bundle_error(crd).is_none()) {
        ("True", "InitialNamesAccepted", "the initial names have been accepted")
    } else if is_established {
        return None;
    } else if has_names {
        ("False", "InvalidCABundle", "The conversion webhook CABundle is invalid")
    } else {
        ("False", "NotAccepted", "not all names are accepted")
    };
    Some((status, reason, message.to_owned()))
}

/// Returns the resource names and the kinds that other CRDs in the group hold.
fn names_in_use(ctx: &Ctx, crd: &Value) -> [BTreeSet<String>; 2] {
    let group = crd.str_at(&["spec", "group"]);
    let mut held = [BTreeSet::new(), BTreeSet::new()];
    for entry in ctx.registry.store.local_range(CRDS, "") {
        let info = EntryCache::crd_info(&entry);
        let names = &info.names;
        if names.group == group && names.crd != crd.name() {
            held[0].extend(names.resources.iter().filter(|name| !name.is_empty()).cloned());
            held[1].extend(names.kinds.iter().filter(|name| !name.is_empty()).cloned());
        }
    }
    held
}

type Condition = (&'static str, &'static str, String);

/// Returns the requested names that are available, and the `NamesAccepted` condition.
/// Source: `status/naming_controller.go`.
fn claim_names(crd: &Value, [resources, kinds]: &[BTreeSet<String>; 2]) -> (Value, Condition) {
    let requested = crd.at(&["spec", "names"]).cloned().unwrap_or_default();
    let mut names =
        crd.at(&["status", "acceptedNames"]).filter(|value| value.is_object()).cloned().unwrap_or_else(|| json!({}));
    let mut condition = ("True", "NoConflicts", "no conflicts found".to_owned());
    let single = [
        ("plural", "PluralConflict", resources),
        ("singular", "SingularConflict", resources),
        ("kind", "KindConflict", kinds),
        ("listKind", "ListKindConflict", kinds),
    ];
    for (field, reason, held) in single {
        let name = requested.str_at(&[field]);
        if name != names.str_at(&[field]) && held.contains(name) {
            condition = ("False", reason, format!("{name:?} is already in use"));
        } else if !name.is_empty() {
            names[field] = name.into();
        }
        if field == "singular" {
            short_names(&requested, &mut names, resources, &mut condition);
        }
    }
    match requested.get("categories").filter(|value| value.is_array()) {
        Some(categories) => names["categories"] = categories.clone(),
        None => drop(names.as_object_mut().map(|names| names.shift_remove("categories"))),
    }
    (names, condition)
}

fn short_names(requested: &Value, names: &mut Value, held: &BTreeSet<String>, condition: &mut Condition) {
    let short = texts(requested.get("shortNames"));
    let accepted = texts(names.get("shortNames"));
    let clashes = short.iter().filter(|name| !accepted.contains(name) && held.contains(*name));
    let clashes: Vec<String> = clashes.map(|name| format!("{name:?} is already in use")).collect();
    match clashes.as_slice() {
        [] if short.is_empty() => drop(names.as_object_mut().map(|names| names.shift_remove("shortNames"))),
        [] => names["shortNames"] = json!(short),
        [one] => *condition = ("False", "ShortNamesConflict", one.clone()),
        many => *condition = ("False", "ShortNamesConflict", format!("[{}]", many.join(", "))),
    }
}

/// Returns the approval condition of a CRD in a protected group. Source: `controller/apiapproval`.
fn approval(crd: &Value) -> Option<Condition> {
    let group = crd.str_at(&["spec", "group"]);
    let protected = |domain: &str| group == domain || group.ends_with(&format!(".{domain}"));
    if !protected("k8s.io") && !protected("kubernetes.io") {
        return None;
    }
    let pull = "see https://github.com/kubernetes/enhancements/pull/1111";
    let annotation = crd.annotations().and_then(|all| all.get(APPROVED)).and_then(Value::as_str).unwrap_or_default();
    let is_url = annotation.parse::<http::Uri>().is_ok_and(|uri| uri.scheme().is_some() && uri.host().is_some());
    Some(if annotation.is_empty() {
        ("False", "MissingAnnotation", format!("protected groups must have approval annotation {APPROVED:?}, {pull}"))
    } else if annotation.starts_with("unapproved") {
        ("False", "UnapprovedAnnotation", format!("not approved: {annotation:?}"))
    } else if is_url {
        ("True", "ApprovedAnnotation", format!("approved in {annotation}"))
    } else {
        let message = format!(
            "protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting with \"unapproved\", {pull}"
        );
        ("False", "InvalidAnnotation", message)
    })
}

pub(crate) fn set_condition(crd: &mut Value, kind: &str, (status, reason, message): Condition) {
    let condition = json!({"type": kind, "status": status, "lastTransitionTime": time::now_text(), "reason": reason,
        "message": message});
    let conditions = &mut crd["status"]["conditions"];
    let Some(list) = conditions.as_array_mut() else {
        *conditions = json!([condition]);
        return;
    };
    match list.iter_mut().find(|existing| existing.str_at(&["type"]) == kind) {
        Some(existing) if existing.str_at(&["status"]) == status => {
            existing["reason"] = reason.into();
            existing["message"] = message.into();
        }
        Some(existing) => *existing = condition,
        None => list.push(condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::crd_validation::bundle_error;

    #[test]
    fn first_crd_keeps_conflicting_names() {
        let crd = json!({"spec": {"names": {"plural": "tabs", "singular": "tab", "kind": "Tab", "listKind": "TabList",
            "shortNames": ["t", "tb"], "categories": ["all"]}}});
        let held = |resources: &[&str], kinds: &[&str]| {
            [resources, kinds].map(|names| names.iter().map(|&name| name.to_owned()).collect::<BTreeSet<String>>())
        };
        let (names, condition) = claim_names(&crd, &held(&[], &[]));
        assert_eq!((names, condition.0), (crd["spec"]["names"].clone(), "True"));
        let (names, condition) = claim_names(&crd, &held(&["tab"], &[]));
        assert_eq!(condition, ("False", "SingularConflict", "\"tab\" is already in use".to_owned()));
        assert_eq!((names.str_at(&["plural"]), names.str_at(&["singular"])), ("tabs", ""));
        let (_, condition) = claim_names(&crd, &held(&["t", "tb"], &[]));
        let both = "[\"t\" is already in use, \"tb\" is already in use]";
        assert_eq!(condition, ("False", "ShortNamesConflict", both.to_owned()));
        let (_, condition) = claim_names(&crd, &held(&["tabs"], &["TabList"]));
        assert_eq!(condition, ("False", "ListKindConflict", "\"TabList\" is already in use".to_owned()));
    }

    #[test]
    fn invalid_ca_bundle_blocks_establishing() {
        let with = |bundle: &str, conditions: &Value| {
            let conversion = json!({"strategy": "Webhook", "webhook": {"clientConfig": {"caBundle": bundle}}});
            json!({"spec": {"conversion": conversion}, "status": {"conditions": conditions}})
        };
        let none = json!([]);
        let served = json!([{"type": "Established", "status": "True"}]);
        // A newline, the placeholder that tools write before the bundle is injected.
        let later = "Cg==";
        let outcome = |crd: &Value| established(crd, true).map(|(_, reason, _)| reason);
        assert_eq!(outcome(&with(later, &none)), Some("InvalidCABundle"));
        assert_eq!(outcome(&with("", &none)), Some("InitialNamesAccepted"));
        assert_eq!(outcome(&with(later, &served)), Some("InitialNamesAccepted"));
        let rejected = |new: &str, old: &Value| bundle_error(&with(new, &served), old).is_some();
        let olds = [with("", &none), with("", &served), with(later, &served)];
        assert_eq!(olds.each_ref().map(|old| rejected(later, old)), [false, true, false]);
        assert!(!rejected("", &olds[1]));
    }

    #[test]
    fn protected_groups_require_approval() {
        let outcome = |group: &str, annotation: &str| {
            let crd = json!({"metadata": {"annotations": {APPROVED: annotation}}, "spec": {"group": group}});
            approval(&crd).map(|(status, reason, _)| format!("{status} {reason}")).unwrap_or_default()
        };
        assert_eq!(outcome("example.com", ""), "");
        assert_eq!(outcome("x.k8s.io", ""), "False MissingAnnotation");
        assert_eq!(outcome("x.k8s.io", "https://github.com/kubernetes/enhancements/pull/1"), "True ApprovedAnnotation");
        assert_eq!(outcome("x.k8s.io", "unapproved, testing"), "False UnapprovedAnnotation");
        assert_eq!(outcome("x.kubernetes.io", "yes"), "False InvalidAnnotation");
    }
}
