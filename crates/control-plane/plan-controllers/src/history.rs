//! Revisions of templates, kept as `ControllerRevision`. Source: `pkg/controller/history`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::fnv;
use coracle_api_types::Object;
use coracle_json::{Map, Value, json};
use coracle_plan_core::hash::safe_encode;
use coracle_plan_core::owner::controller_ref;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;

use crate::template::without_empty_lists;

/// The pod label that names its revision.
pub const REVISION_HASH: &str = "controller-revision-hash";
/// The hash label of a StatefulSet's revisions.
pub const HISTORY_HASH: &str = "controller.kubernetes.io/hash";

/// Source: `ControllerRevisionName`.
const NAME_PREFIX_BYTES_MAX: usize = 223;

/// Sorts object keys recursively, as Go does when it encodes maps.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let ordered: BTreeMap<&String, &Value> = fields.iter().collect();
            Value::Object(ordered.into_iter().map(|(key, value)| (key.clone(), sorted(value))).collect::<Map<_, _>>())
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}

/// The patch that restores the template.
#[must_use]
pub fn data(template: &PodTemplateSpec) -> Value {
    let mut template = coracle_json::to_value(template).unwrap_or_default();
    if let Some(fields) = template.as_object_mut() {
        fields.insert("$patch".to_owned(), json!("replace"));
        fields.entry("metadata").or_insert_with(|| json!({}));
    }
    sorted(&json!({"spec": {"template": template}}))
}

/// The template that a revision restores.
#[must_use]
pub fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = Value::from(revision.data.0.pointer("/spec/template")?.clone());
    template.as_object_mut()?.shift_remove("$patch");
    coracle_json::from_value(template).ok()
}

/// Returns whether the revision holds `data`. Empty lists, which earlier versions stored, are ignored.
#[must_use]
pub fn restores(revision: &ControllerRevision, data: &Value) -> bool {
    let stored = Value::from(revision.data.0.clone());
    stored == *data || without_empty_lists(&stored) == without_empty_lists(data)
}

/// Hashes the data of a revision.
#[must_use]
pub fn hash(data: &Value, collisions: Option<i32>) -> String {
    let count = collisions.map(|count| count.to_string()).unwrap_or_default();
    safe_encode(&fnv::hash32(&[data.to_string().as_bytes(), count.as_bytes()]).to_string())
}

/// A new revision, named after its owner and its hash.
pub fn revision<K: Object>(
    owner: &K,
    labels: Option<&BTreeMap<String, String>>,
    data: Value,
    number: i64,
    hash: (&str, &str),
) -> ControllerRevision {
    let mut labels = labels.cloned().unwrap_or_default();
    labels.insert(hash.0.to_owned(), hash.1.to_owned());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{:.NAME_PREFIX_BYTES_MAX$}-{}", owner.name(), hash.1)),
            namespace: Some(owner.namespace().to_owned()),
            labels: Some(labels),
            annotations: owner.metadata().annotations.clone(),
            owner_references: Some(vec![controller_ref(owner)]),
            ..ObjectMeta::default()
        },
        data: RawExtension(data.into()),
        revision: Some(number),
    }
}

/// What has the name of a revision that is about to be created.
pub(crate) enum Namesake<'a> {
    /// Nothing does, as far as the cache knows.
    None,
    /// A revision of the same template, such as one that was orphaned a moment ago. It serves as well as a new one.
    Equal(&'a ControllerRevision),
    /// A revision of another template: the hash has collided.
    Different,
}

/// Looks for the name of `new` among all revisions of the namespace. Source: `CreateControllerRevision`.
pub(crate) fn namesake<'a>(new: &ControllerRevision, data: &Value, all: &'a [Arc<ControllerRevision>]) -> Namesake<'a> {
    match all.iter().find(|revision| revision.name() == new.name()) {
        None => Namesake::None,
        Some(revision) if restores(revision, data) => Namesake::Equal(revision),
        Some(_) => Namesake::Different,
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::DaemonSet;

    use super::*;

    #[test]
    fn empty_lists_are_ignored() {
        let data = |pod: Value| json!({"spec": {"template": {"metadata": {}, "spec": pod}}});
        let stored = data(json!({"hostNetwork": true, "volumes": [], "containers": [{"name": "c", "args": []}]}));
        let revision = revision(&DaemonSet::default(), None, stored, 1, (REVISION_HASH, "x"));
        let restored = |pod: Value| restores(&revision, &data(pod));
        assert!(restored(json!({"hostNetwork": true, "containers": [{"name": "c"}]})));
        assert!(!restored(json!({"containers": [{"name": "c"}]})));
    }
}
