//! The resources that a CRD defines.

use std::sync::{Arc, OnceLock};

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;
use coracle_store::Entry;

use super::crd::{Crd, versions};
use super::entry_cache::{CrdInfo, Names};
use super::resources::{Custom, Resource, Subresource, collection, is_built_in};
use crate::config::runtime_config::version_rank;

/// The finalizer that keeps a CRD until its objects are deleted.
pub(crate) const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

pub(crate) fn texts(value: Option<&Value>) -> Vec<String> {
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

pub(crate) fn has_condition(crd: &Value, kind: &str) -> bool {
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
