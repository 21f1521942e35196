//! Custom resource definitions: rows for the registry, and the conditions that say they are served.
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/{status,establish}`.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Value};
use coracle_api_schema::crd as schema;
use coracle_json::json;
use coracle_store::{Entry, Held};

use crate::http::Ctx;
use crate::outgoing;
use crate::registry::definition::{Definition, versions};
use crate::registry::fields::{Described, Facts, Names};
use crate::registry::resources::{CRDS, Custom, Resource, Subresource, collection, is_built_in, version_rank};
use crate::time;

/// Keeps a definition until its objects are gone.
pub(super) const CLEAN_UP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// With which groups of the project say that they were approved.
const APPROVED: &str = "api-approved.kubernetes.io";

const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

fn texts(value: Option<&Value>) -> Vec<String> {
    let list = value.and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// What a stored definition defines: one row for each served version once it is established, and the names it holds.
pub(crate) fn describe(definition: &Value, entry: &Entry) -> Described {
    let accepted = definition.at(&["status", "acceptedNames"]).unwrap_or(&Value::Null);
    let text = |field: &str| accepted.str_at(&[field]).to_owned();
    let mut resources = vec![text("plural"), text("singular")];
    resources.extend(texts(accepted.get("shortNames")));
    let group = definition.str_at(&["spec", "group"]);
    let rows = if is_built_in(group, &text("plural")) { Vec::new() } else { rows(definition, entry) };
    let names = Names {
        definition: definition.name().to_owned(),
        group: group.to_owned(),
        resources,
        kinds: vec![text("kind"), text("listKind")],
        accepted: has_condition(definition, "NamesAccepted"),
        terminating: !definition.meta_str("deletionTimestamp").is_empty()
            && texts(definition.at(&["metadata", "finalizers"])).iter().any(|own| own == CLEAN_UP),
    };
    Described { rows, names }
}

pub(super) fn has_condition(definition: &Value, kind: &str) -> bool {
    let conditions = definition.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
    let mut own = conditions.filter(|own| own.str_at(&["type"]) == kind);
    own.any(|own| own.str_at(&["status"]) == "True")
}

/// Rows of a definition that no object of the store is.
pub(crate) fn rows_of(definition: &Value) -> Vec<Arc<Resource>> {
    let mut definition = definition.clone();
    definition["status"] = json!({"acceptedNames": definition["spec"]["names"],
        "conditions": [{"type": "Established", "status": "True"}]});
    let mut entry = Entry::default();
    entry.value = definition.to_string().into();
    rows(&definition, &entry)
}

fn rows(definition: &Value, entry: &Entry) -> Vec<Arc<Resource>> {
    if !has_condition(definition, "Established") {
        return Vec::new();
    }
    let Some(shared) = Definition::read(definition, entry).map(Arc::new) else { return Vec::new() };
    let versions = versions(definition).iter().enumerate();
    let served = versions.filter(|(_, version)| version.get("served") == Some(&Value::Bool(true)));
    served.map(|(index, version)| Arc::new(row(definition, &shared, version, index))).collect()
}

fn row(definition: &Value, shared: &Arc<Definition>, version: &Value, index: usize) -> Resource {
    let group = definition.str_at(&["spec", "group"]).to_owned();
    let names = definition.at(&["status", "acceptedNames"]).cloned().unwrap_or_default();
    let plural = names.str_at(&["plural"]).to_owned();
    let kind = names.str_at(&["kind"]).to_owned();
    let or = |text: &str, other: String| if text.is_empty() { other } else { text.to_owned() };
    let custom = custom(definition, shared, version, index);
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
        namespaced: definition.str_at(&["spec", "scope"]) == "Namespaced",
        verbs: verbs(&VERBS),
        subresources,
        stored: true,
        collection: collection(&group, &plural).into(),
        storage: coracle_api_meta::Gvk::new(group.clone(), storage, kind.clone()),
        custom: Some(Arc::new(custom)),
        ids: OnceLock::new(),
        group,
        plural,
        kind,
    }
}

fn custom(definition: &Value, shared: &Arc<Definition>, version: &Value, index: usize) -> Custom {
    let list = |field: &str| version.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
    let selectable = list("selectableFields");
    let deprecated = version.get("deprecated") == Some(&Value::Bool(true));
    let warning = version.str_at(&["deprecationWarning"]).to_owned();
    let group = definition.str_at(&["spec", "group"]);
    let kind = definition.str_at(&["spec", "names", "kind"]);
    let own = version.str_at(&["name"]);
    let is_set = |version: &Value, field: &str| version.get(field) == Some(&Value::Bool(true));
    let better = versions(definition).iter().filter(|other| is_set(other, "served") && !is_set(other, "deprecated"));
    let better = better.map(|other| other.str_at(&["name"])).filter(|name| version_rank(name) > version_rank(own));
    let instead = better.max_by_key(|name| version_rank(name)).map(|name| format!("; use {group}/{name} {kind}"));
    let default = format!("{group}/{own} {kind} is deprecated{}", instead.unwrap_or_default());
    Custom {
        definition: Arc::clone(shared),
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

/// What is wrong with the schemas of a definition, which was `old`.
pub(crate) fn schema_errors(definition: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let before = old.map(versions).unwrap_or_default();
    let versions = versions(definition);
    let root = FieldPath::new("spec").child("versions");
    // Upstream moves what all versions share to the top.
    let schema_of = |version: &Value| version.get("schema").cloned();
    let shared = versions.iter().all(|version| schema_of(version) == versions.first().and_then(schema_of));
    let (mut errors, room) = (Vec::new(), schema::Shared::default());
    for (index, version) in versions.iter().enumerate().take(if shared { 1 } else { versions.len() }) {
        let holder =
            if shared { FieldPath::new("spec").child("validation") } else { root.index(index).child("schema") };
        let path = holder.child("openAPIV3Schema");
        let Some(schema) = version.at(&["schema", "openAPIV3Schema"]) else { continue };
        let is_same = |old: &Value| ["name", "schema"].iter().all(|field| old.get(field) == version.get(field));
        let compiled = schema::compile_with(&room, schema, &path, before.iter().any(is_same));
        errors.extend(compiled.err().unwrap_or_default());
    }
    errors
}

/// Why the `caBundle` of the webhook that converts the objects of a definition is of no use.
fn bad_bundle(definition: &Value) -> Option<String> {
    let bundle = definition.str_at(&["spec", "conversion", "webhook", "clientConfig", "caBundle"]);
    outgoing::bad_bundle(&base64::engine::general_purpose::STANDARD.decode(bundle).unwrap_or_default())
}

/// What is wrong with the `caBundle` of a changed definition. One that is established keeps a good one.
/// Source: `allowInvalidCABundle`.
pub(crate) fn bundle_error(definition: &Value, old: &Value) -> Option<FieldError> {
    if !has_condition(old, "Established") || bad_bundle(old).is_some() {
        return None;
    }
    let path = FieldPath::new("spec").child("conversion").child("webhookClientConfig").child("caBundle");
    bad_bundle(definition).map(|why| FieldError::invalid_unshown(&path, why))
}

/// What there is to say about the schemas of a definition, which was `old`.
pub(crate) fn warnings(definition: &Value, old: Option<&Value>) -> Vec<String> {
    let formats = |definition: &Value| -> BTreeSet<String> {
        let schemas = versions(definition).iter().filter_map(|version| version.at(&["schema", "openAPIV3Schema"]));
        schemas.flat_map(schema::unknown_formats).collect()
    };
    let known = old.map(formats).unwrap_or_default();
    formats(definition).difference(&known).map(|format| format!("unrecognized format {format:?}")).collect()
}

/// Sets the conditions and names of a definition that is written. Others of the group get no names until what this gives back is
/// dropped: when the write is decided.
pub(crate) async fn prepare(ctx: &Ctx, resource: &Resource, definition: &mut Value) -> Option<Held> {
    if &*resource.collection != CRDS || !definition["spec"].is_object() {
        return None;
    }
    let turn = ctx.server.state.names.take(definition.str_at(&["spec", "group"])).await;
    if !definition["status"].is_object() {
        definition["status"] = json!({});
    }
    let (names, accepted) = claim(definition, &others(ctx, definition));
    definition["status"]["acceptedNames"] = names;
    let good = accepted.0 == "True";
    set_condition(definition, "NamesAccepted", accepted);
    if let Some(established) = established(definition, good) {
        set_condition(definition, "Established", established);
    }
    if let Some(approval) = approval(definition) {
        set_condition(definition, "KubernetesAPIApprovalPolicyConformant", approval);
    }
    Some(Arc::new(turn))
}

/// Notes the first deletion of a definition, which stays until its objects are gone. Source: `Delete` of
/// `registry/customresourcedefinition/etcd.go`.
pub(crate) fn mark_deleted(definition: &mut Value) {
    let mut finalizers = texts(definition.at(&["metadata", "finalizers"]));
    if !finalizers.iter().any(|own| own == CLEAN_UP) {
        finalizers.push(CLEAN_UP.to_owned());
    }
    definition.set_meta("finalizers", finalizers);
    definition.set_meta("deletionTimestamp", time::now_text());
    let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    set_condition(definition, "Terminating", ("True", "InstanceDeletionPending", message.to_owned()));
}

/// Whether objects of a definition are served from now on; once they are, they stay. Source: `controller/establish`.
fn established(definition: &Value, has_names: bool) -> Option<Condition> {
    let is_established = has_condition(definition, "Established");
    let (status, reason, message) = if has_names && (is_established || bad_bundle(definition).is_none()) {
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

/// Names that other definitions of the group hold: of resources, and of kinds.
fn others(ctx: &Ctx, definition: &Value) -> [BTreeSet<String>; 2] {
    let group = definition.str_at(&["spec", "group"]);
    let mut held = [BTreeSet::new(), BTreeSet::new()];
    for entry in ctx.server.store.local_range(CRDS, "") {
        let described = Facts::described(&entry);
        let names = &described.names;
        if names.group == group && names.definition != definition.name() {
            held[0].extend(names.resources.iter().filter(|name| !name.is_empty()).cloned());
            held[1].extend(names.kinds.iter().filter(|name| !name.is_empty()).cloned());
        }
    }
    held
}

type Condition = (&'static str, &'static str, String);

/// The names that a definition gets of those that it wants. Source: `status/naming_controller.go`.
fn claim(definition: &Value, [resources, kinds]: &[BTreeSet<String>; 2]) -> (Value, Condition) {
    let wanted = definition.at(&["spec", "names"]).cloned().unwrap_or_default();
    let mut names =
        definition.at(&["status", "acceptedNames"]).filter(|own| own.is_object()).cloned().unwrap_or_else(|| json!({}));
    let mut condition = ("True", "NoConflicts", "no conflicts found".to_owned());
    let single = [
        ("plural", "PluralConflict", resources),
        ("singular", "SingularConflict", resources),
        ("kind", "KindConflict", kinds),
        ("listKind", "ListKindConflict", kinds),
    ];
    for (field, reason, held) in single {
        let name = wanted.str_at(&[field]);
        if name != names.str_at(&[field]) && held.contains(name) {
            condition = ("False", reason, format!("{name:?} is already in use"));
        } else if !name.is_empty() {
            names[field] = name.into();
        }
        if field == "singular" {
            short_names(&wanted, &mut names, resources, &mut condition);
        }
    }
    match wanted.get("categories").filter(|own| own.is_array()) {
        Some(categories) => names["categories"] = categories.clone(),
        None => drop(names.as_object_mut().map(|names| names.shift_remove("categories"))),
    }
    (names, condition)
}

fn short_names(wanted: &Value, names: &mut Value, held: &BTreeSet<String>, condition: &mut Condition) {
    let (short, own) = (texts(wanted.get("shortNames")), texts(names.get("shortNames")));
    let clashes = short.iter().filter(|name| !own.contains(name) && held.contains(*name));
    let clashes: Vec<String> = clashes.map(|name| format!("{name:?} is already in use")).collect();
    match clashes.as_slice() {
        [] if short.is_empty() => drop(names.as_object_mut().map(|names| names.shift_remove("shortNames"))),
        [] => names["shortNames"] = json!(short),
        [one] => *condition = ("False", "ShortNamesConflict", one.clone()),
        many => *condition = ("False", "ShortNamesConflict", format!("[{}]", many.join(", "))),
    }
}

/// Whether a definition in a group of the project was approved. Source: `controller/apiapproval`.
fn approval(definition: &Value) -> Option<Condition> {
    let group = definition.str_at(&["spec", "group"]);
    let protected = |domain: &str| group == domain || group.ends_with(&format!(".{domain}"));
    if !protected("k8s.io") && !protected("kubernetes.io") {
        return None;
    }
    let pull = "see https://github.com/kubernetes/enhancements/pull/1111";
    let said = definition.annotations().and_then(|all| all.get(APPROVED)).and_then(Value::as_str).unwrap_or_default();
    let is_url = said.parse::<http::Uri>().is_ok_and(|uri| uri.scheme().is_some() && uri.host().is_some());
    Some(if said.is_empty() {
        ("False", "MissingAnnotation", format!("protected groups must have approval annotation {APPROVED:?}, {pull}"))
    } else if said.starts_with("unapproved") {
        ("False", "UnapprovedAnnotation", format!("not approved: {said:?}"))
    } else if is_url {
        ("True", "ApprovedAnnotation", format!("approved in {said}"))
    } else {
        let message = format!(
            "protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting with \"unapproved\", {pull}"
        );
        ("False", "InvalidAnnotation", message)
    })
}

pub(super) fn set_condition(definition: &mut Value, kind: &str, (status, reason, message): Condition) {
    let condition = json!({"type": kind, "status": status, "lastTransitionTime": time::now_text(), "reason": reason,
        "message": message});
    let conditions = &mut definition["status"]["conditions"];
    let Some(list) = conditions.as_array_mut() else {
        *conditions = json!([condition]);
        return;
    };
    match list.iter_mut().find(|own| own.str_at(&["type"]) == kind) {
        Some(own) if own.str_at(&["status"]) == status => {
            own["reason"] = reason.into();
            own["message"] = message.into();
        }
        Some(own) => *own = condition,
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
    fn schemas_that_did_not_change_keep_costly_rules() {
        let rules = json!([{"rule": "self.all(x, self.all(y, x == y))"}]);
        let list = |max: i64| json!({"type": "array", "maxItems": max, "items": {"type": "integer"}, "x-kubernetes-validations": rules});
        let definition = |max: i64| with_schema(&json!({"type": "object", "properties": {"spec": list(max)}}));
        let count = |old: Option<&Value>| schema_errors(&definition(3500), old).len();
        assert_eq!([count(None), count(Some(&definition(3501))), count(Some(&definition(3500)))], [1, 1, 0]);
    }

    #[test]
    fn formats_without_a_meaning_are_told_once() {
        let text = |format: &str| json!({"type": "string", "format": format});
        let known = with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": text("date-time")}}));
        let more =
            with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": {"items": text("x")}}}));
        assert_eq!(warnings(&known, None), [r#"unrecognized format "int32""#]);
        assert_eq!(warnings(&more, Some(&known)), [r#"unrecognized format "x""#]);
    }

    #[test]
    fn names_are_held_by_who_came_first() {
        let definition = json!({"spec": {"names": {"plural": "tabs", "singular": "tab", "kind": "Tab", "listKind": "TabList",
            "shortNames": ["t", "tb"], "categories": ["all"]}}});
        let held = |resources: &[&str], kinds: &[&str]| {
            [resources, kinds].map(|names| names.iter().map(|&name| name.to_owned()).collect::<BTreeSet<String>>())
        };
        let (names, condition) = claim(&definition, &held(&[], &[]));
        assert_eq!((names, condition.0), (definition["spec"]["names"].clone(), "True"));
        let (names, condition) = claim(&definition, &held(&["tab"], &[]));
        assert_eq!(condition, ("False", "SingularConflict", "\"tab\" is already in use".to_owned()));
        assert_eq!((names.str_at(&["plural"]), names.str_at(&["singular"])), ("tabs", ""));
        let (_, condition) = claim(&definition, &held(&["t", "tb"], &[]));
        let both = "[\"t\" is already in use, \"tb\" is already in use]";
        assert_eq!(condition, ("False", "ShortNamesConflict", both.to_owned()));
        let (_, condition) = claim(&definition, &held(&["tabs"], &["TabList"]));
        assert_eq!(condition, ("False", "ListKindConflict", "\"TabList\" is already in use".to_owned()));
    }

    #[test]
    fn definitions_wait_for_authorities_that_can_be_trusted() {
        let with = |bundle: &str, conditions: &Value| {
            let conversion = json!({"strategy": "Webhook", "webhook": {"clientConfig": {"caBundle": bundle}}});
            json!({"spec": {"conversion": conversion}, "status": {"conditions": conditions}})
        };
        let (none, served) = (json!([]), json!([{"type": "Established", "status": "True"}]));
        // What tools write where the bundle is put in later: a line feed.
        let later = "Cg==";
        let told = |definition: &Value| established(definition, true).map(|(_, reason, _)| reason);
        assert_eq!(told(&with(later, &none)), Some("InvalidCABundle"));
        assert_eq!(told(&with("", &none)), Some("InitialNamesAccepted"));
        assert_eq!(told(&with(later, &served)), Some("InitialNamesAccepted"));
        let refused = |new: &str, old: &Value| bundle_error(&with(new, &served), old).is_some();
        let olds = [with("", &none), with("", &served), with(later, &served)];
        assert_eq!(olds.each_ref().map(|old| refused(later, old)), [false, true, false]);
        assert!(!refused("", &olds[1]));
    }

    #[test]
    fn groups_of_the_project_ask_for_approval() {
        let told = |group: &str, said: &str| {
            let definition = json!({"metadata": {"annotations": {APPROVED: said}}, "spec": {"group": group}});
            approval(&definition).map(|(status, reason, _)| format!("{status} {reason}")).unwrap_or_default()
        };
        assert_eq!(told("example.com", ""), "");
        assert_eq!(told("x.k8s.io", ""), "False MissingAnnotation");
        assert_eq!(told("x.k8s.io", "https://github.com/kubernetes/enhancements/pull/1"), "True ApprovedAnnotation");
        assert_eq!(told("x.k8s.io", "unapproved, testing"), "False UnapprovedAnnotation");
        assert_eq!(told("x.kubernetes.io", "yes"), "False InvalidAnnotation");
    }
}
