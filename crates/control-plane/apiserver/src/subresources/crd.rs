//! CRDs: the resources that they define, their validation, and their naming and `Established` conditions.
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/{status,establish}`.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, KubeVersion, Value};
use coracle_api_schema::Capped as _;
use coracle_api_schema::crd as schema;
use coracle_json::json;
use coracle_store::{Entry, Guard};

use crate::http::Ctx;
use crate::outgoing;
use crate::registry::crd::{Crd, versions};
use crate::registry::entry_cache::{CrdInfo, EntryCache, Names};
use crate::registry::guards::SideEffects;
use crate::registry::resources::{CRDS, Custom, Resource, Subresource, collection, is_built_in, version_rank};
use crate::time;

/// The finalizer that keeps a CRD until its objects are deleted.
pub(super) const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The annotation that CRDs in protected Kubernetes groups need.
const APPROVED: &str = "api-approved.kubernetes.io";

const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

fn texts(value: Option<&Value>) -> Vec<String> {
    let list = value.and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the names that a stored CRD holds and, once it is established, one resource per served version.
pub(crate) fn describe(crd: &Value, entry: &Entry) -> CrdInfo {
    let accepted = crd.at(&["status", "acceptedNames"]).unwrap_or(&Value::Null);
    let text = |field: &str| accepted.str_at(&[field]).to_owned();
    let mut resources = vec![text("plural"), text("singular")];
    resources.extend(texts(accepted.get("shortNames")));
    let group = crd.str_at(&["spec", "group"]);
    let served = if is_built_in(group, &text("plural")) { Vec::new() } else { served_resources(crd, entry) };
    let names = Names {
        crd: crd.name().to_owned(),
        group: group.to_owned(),
        resources,
        kinds: vec![text("kind"), text("listKind")],
        accepted: has_condition(crd, "NamesAccepted"),
        terminating: !crd.meta_str("deletionTimestamp").is_empty()
            && texts(crd.at(&["metadata", "finalizers"])).iter().any(|finalizer| finalizer == CLEANUP_FINALIZER),
    };
    CrdInfo { rows: served, names }
}

pub(super) fn has_condition(crd: &Value, kind: &str) -> bool {
    let conditions = crd.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
    let mut matching = conditions.filter(|condition| condition.str_at(&["type"]) == kind);
    matching.any(|condition| condition.str_at(&["status"]) == "True")
}

/// Returns the resources of a CRD that is not stored.
pub(crate) fn resources_of(crd: &Value) -> Vec<Arc<Resource>> {
    let mut crd = crd.clone();
    crd["status"] = json!({"acceptedNames": crd["spec"]["names"],
        "conditions": [{"type": "Established", "status": "True"}]});
    let mut entry = Entry::default();
    entry.value = crd.to_string().into();
    served_resources(&crd, &entry)
}

fn served_resources(crd: &Value, entry: &Entry) -> Vec<Arc<Resource>> {
    if !has_condition(crd, "Established") {
        return Vec::new();
    }
    let Some(shared) = Crd::read(crd, entry).map(Arc::new) else { return Vec::new() };
    let versions = versions(crd).iter().enumerate();
    let served = versions.filter(|(_, version)| version.get("served") == Some(&Value::Bool(true)));
    served.map(|(index, version)| Arc::new(version_resource(crd, &shared, version, index))).collect()
}

fn version_resource(crd: &Value, shared: &Arc<Crd>, version: &Value, index: usize) -> Resource {
    let group = crd.str_at(&["spec", "group"]).to_owned();
    let names = crd.at(&["status", "acceptedNames"]).cloned().unwrap_or_default();
    let plural = names.str_at(&["plural"]).to_owned();
    let kind = names.str_at(&["kind"]).to_owned();
    let or = |text: &str, other: String| if text.is_empty() { other } else { text.to_owned() };
    let custom = custom(crd, shared, version, index);
    let verbs = |list: &[&str]| list.iter().map(|&verb| verb.to_owned()).collect::<Vec<_>>();
    let mut subresources = Vec::new();
    let subresource = |name: &str, kind: &str, kind_group_version: &str| Subresource {
        name: name.to_owned(),
        kind: kind.to_owned(),
        kind_group_version: kind_group_version.to_owned(),
        verbs: verbs(&["get", "patch", "update"]),
    };
    if custom.has_status {
        subresources.push(subresource("status", &kind, ""));
    }
    if custom.scale.is_some() {
        subresources.push(subresource("scale", "Scale", "autoscaling/v1"));
    }
    let storage = shared.versions.get(shared.storage).map(|version| version.name.clone()).unwrap_or_default();
    Resource {
        version: version.str_at(&["name"]).to_owned(),
        list_kind: or(names.str_at(&["listKind"]), format!("{kind}List")),
        singular: or(names.str_at(&["singular"]), kind.to_lowercase()),
        short_names: texts(names.get("shortNames")),
        categories: texts(names.get("categories")),
        namespaced: crd.str_at(&["spec", "scope"]) == "Namespaced",
        verbs: verbs(&VERBS),
        subresources,
        stored: true,
        collection: collection(&group, &plural).into(),
        storage: coracle_api_meta::Gvk::new(group.clone(), storage, kind.clone()),
        custom: Some(Arc::new(custom)),
        kubernetes: Default::default(),
        ids: OnceLock::new(),
        group,
        plural,
        kind,
    }
}

fn custom(crd: &Value, shared: &Arc<Crd>, version: &Value, index: usize) -> Custom {
    let list = |field: &str| version.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
    let selectable = list("selectableFields");
    let deprecated = version.get("deprecated") == Some(&Value::Bool(true));
    let warning = version.str_at(&["deprecationWarning"]).to_owned();
    let group = crd.str_at(&["spec", "group"]);
    let kind = crd.str_at(&["spec", "names", "kind"]);
    let version_name = version.str_at(&["name"]);
    let is_set = |version: &Value, field: &str| version.get(field) == Some(&Value::Bool(true));
    let better = versions(crd).iter().filter(|other| is_set(other, "served") && !is_set(other, "deprecated"));
    let better =
        better.map(|other| other.str_at(&["name"])).filter(|name| version_rank(name) > version_rank(version_name));
    let replacement = better.max_by_key(|name| version_rank(name)).map(|name| format!("; use {group}/{name} {kind}"));
    let default = format!("{group}/{version_name} {kind} is deprecated{}", replacement.unwrap_or_default());
    Custom {
        crd: Arc::clone(shared),
        version: index,
        columns: list("additionalPrinterColumns"),
        scale: version.at(&["subresources", "scale"]).cloned(),
        selectable: selectable
            .iter()
            .map(|field| field.str_at(&["jsonPath"]).trim_start_matches('.').to_owned())
            .collect(),
        has_status: version.at(&["subresources", "status"]).is_some(),
        deprecated: deprecated.then_some(if warning.is_empty() { default } else { warning }),
    }
}

/// Validates the schemas of a CRD.
pub(crate) fn schema_errors(kubernetes: KubeVersion, crd: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let before = old.map(versions).unwrap_or_default();
    let versions = versions(crd);
    let root = FieldPath::new("spec").child("versions");
    // Upstream reports a schema that all versions share under `spec.validation`.
    let schema_of = |version: &Value| version.get("schema").cloned();
    let shared = versions.iter().all(|version| schema_of(version) == versions.first().and_then(schema_of));
    let mut errors = Vec::new();
    let shared_state = schema::CompileContext::new(kubernetes);
    for (index, version) in versions.iter().enumerate().take(if shared { 1 } else { versions.len() }) {
        let holder =
            if shared { FieldPath::new("spec").child("validation") } else { root.index(index).child("schema") };
        let path = holder.child("openAPIV3Schema");
        let Some(schema) = version.at(&["schema", "openAPIV3Schema"]) else { continue };
        let is_same = |old: &Value| ["name", "schema"].iter().all(|field| old.get(field) == version.get(field));
        let compiled = schema::compile_with(&shared_state, schema, &path, before.iter().any(is_same));
        errors.extend_capped(compiled.err().unwrap_or_default());
    }
    errors
}

/// Returns the error in the conversion webhook's `caBundle`, if any.
fn ca_bundle_error(crd: &Value) -> Option<String> {
    let bundle = crd.str_at(&["spec", "conversion", "webhook", "clientConfig", "caBundle"]);
    outgoing::ca_bundle_error(&base64::engine::general_purpose::STANDARD.decode(bundle).unwrap_or_default())
}

/// Rejects an update that makes the valid `caBundle` of an established CRD invalid.
/// Source: `allowInvalidCABundle`.
pub(crate) fn bundle_error(crd: &Value, old: &Value) -> Option<FieldError> {
    if !has_condition(old, "Established") || ca_bundle_error(old).is_some() {
        return None;
    }
    let path = FieldPath::new("spec").child("conversion").child("webhookClientConfig").child("caBundle");
    ca_bundle_error(crd).map(|message| FieldError::invalid_without_value(&path, message))
}

/// Returns warnings about unrecognized formats that `old` did not have.
pub(crate) fn warnings(crd: &Value, old: Option<&Value>) -> Vec<String> {
    let formats = |crd: &Value| -> BTreeSet<String> {
        let schemas = versions(crd).iter().filter_map(|version| version.at(&["schema", "openAPIV3Schema"]));
        schemas.flat_map(schema::unknown_formats).collect()
    };
    let existing = old.map(formats).unwrap_or_default();
    formats(crd).difference(&existing).map(|format| format!("unrecognized format {format:?}")).collect()
}

/// Sets the accepted names and conditions of a CRD that is being written. The returned guard blocks other CRDs in the
/// group from claiming names until the write is decided, and the side effects make it fail if another server does so.
pub(crate) async fn prepare(ctx: &Ctx, resource: &Resource, crd: &mut Value) -> Option<(Guard, SideEffects)> {
    if &*resource.collection != CRDS || !crd["spec"].is_object() {
        return None;
    }
    let guard = ctx.server.state.names.lock(crd.str_at(&["spec", "group"])).await;
    if !crd["status"].is_object() {
        crd["status"] = json!({});
    }
    let mut effects = SideEffects::default();
    effects.guard(&*ctx.server.store, &format!("crd-names/{}", crd.str_at(&["spec", "group"])));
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
    for entry in ctx.server.store.local_range(CRDS, "") {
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

pub(super) fn set_condition(crd: &mut Value, kind: &str, (status, reason, message): Condition) {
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

    fn with_schema(schema: &Value) -> Value {
        json!({"spec": {"versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}})
    }

    #[test]
    fn unchanged_schemas_keep_expensive_rules() {
        let rules = json!([{"rule": "self.all(x, self.all(y, x == y))"}]);
        let list = |max: i64| json!({"type": "array", "maxItems": max, "items": {"type": "integer"}, "x-kubernetes-validations": rules});
        let crd = |max: i64| with_schema(&json!({"type": "object", "properties": {"spec": list(max)}}));
        let count = |old: Option<&Value>| schema_errors(KubeVersion::DEFAULT, &crd(3500), old).len();
        assert_eq!([count(None), count(Some(&crd(3501))), count(Some(&crd(3500)))], [1, 1, 0]);
    }

    #[test]
    fn warns_once_about_unknown_formats() {
        let text = |format: &str| json!({"type": "string", "format": format});
        let existing =
            with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": text("date-time")}}));
        let more =
            with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": {"items": text("x")}}}));
        assert_eq!(warnings(&existing, None), [r#"unrecognized format "int32""#]);
        assert_eq!(warnings(&more, Some(&existing)), [r#"unrecognized format "x""#]);
    }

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
