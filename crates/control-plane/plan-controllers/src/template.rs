//! Pods made from templates, and their hashes.

use std::collections::BTreeMap;

use coracle_json::Value;
use coracle_plan_core::hash::short_hash;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Label of a deployment's replica sets and their pods.
pub const POD_TEMPLATE_HASH: &str = "pod-template-hash";
/// Source: `DNS1123SubdomainMaxLength`.
const NAME_BYTES_MAX: usize = 253;
/// A typed volume has room for every kind of source, so a copy costs far more than its JSON suggests.
const STEPS_PER_VOLUME: usize = 16;

/// A pod of the template under a generated name.
#[must_use]
pub fn pod(template: &PodTemplateSpec, namespace: &str, owner: &OwnerReference) -> Pod {
    let volumes = template.spec.as_ref().and_then(|spec| spec.volumes.as_ref()).map_or(0, Vec::len);
    coracle_budget::spend(volumes * STEPS_PER_VOLUME);

    let meta = template.metadata.clone().unwrap_or_default();
    let mut prefix = format!("{}-", owner.name);
    prefix.truncate(NAME_BYTES_MAX);
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(prefix),
            namespace: Some(namespace.to_owned()),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner.clone()]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Returns the labels that the template gives its pods.
#[must_use]
pub fn labels(template: &PodTemplateSpec) -> Option<&BTreeMap<String, String>> {
    template.metadata.as_ref()?.labels.as_ref()
}

/// Hashes a template for `pod-template-hash`.
#[must_use]
pub fn hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let json = coracle_json::to_vec(template).unwrap_or_default();
    short_hash(&json, collisions)
}

/// The template with one more label.
#[must_use]
pub fn with_label(template: &PodTemplateSpec, key: &str, value: &str) -> PodTemplateSpec {
    let mut template = template.clone();
    let meta = template.metadata.get_or_insert_default();
    meta.labels.get_or_insert_default().insert(key.to_owned(), value.to_owned());
    template
}

/// The template as it was before [`POD_TEMPLATE_HASH`] was added.
#[must_use]
pub fn without_hash(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    if let Some(labels) = template.metadata.as_mut().and_then(|meta| meta.labels.as_mut()) {
        labels.remove(POD_TEMPLATE_HASH);
    }
    template
}

/// Returns a copy of the selector that also requires `key=value`.
#[must_use]
pub fn selector_with_label(selector: &LabelSelector, key: &str, value: &str) -> LabelSelector {
    let mut selector = selector.clone();
    selector.match_labels.get_or_insert_default().insert(key.to_owned(), value.to_owned());
    selector
}

/// Normalizes a template for comparison.
fn normalized(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    if let Some(meta) = &mut template.metadata {
        if let Some(labels) = &mut meta.labels {
            labels.remove(POD_TEMPLATE_HASH);
        }
        meta.labels = meta.labels.take().filter(|labels| !labels.is_empty());
        meta.annotations = meta.annotations.take().filter(|annotations| !annotations.is_empty());
        meta.creation_timestamp = None;
    }
    template.metadata = template.metadata.take().filter(|meta| *meta != ObjectMeta::default());
    template
}

/// Whether the templates are equal but for the hash label.
#[must_use]
pub fn equal_but_hash(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    normalized(a) == normalized(b)
}

/// Like [`equal_but_hash`], but treats an empty list as absent. Earlier versions stored such lists, and that must not
/// trigger a rollout.
#[must_use]
pub fn equal_but_empty_lists(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let plain = |template: &PodTemplateSpec| {
        without_empty_lists(&coracle_json::to_value(normalized(template)).unwrap_or_default())
    };
    plain(a) == plain(b)
}

/// The value without fields that are null or empty lists.
#[must_use]
pub fn without_empty_lists(value: &Value) -> Value {
    let is_empty = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !is_empty(value));
            Value::Object(fields.map(|(key, value)| (key.clone(), without_empty_lists(value))).collect())
        }
        Value::Array(items) => items.iter().map(without_empty_lists).collect(),
        other => other.clone(),
    }
}

/// Resolves a number or a percentage of `total`. Returns `None` if it is malformed.
#[must_use]
pub fn scaled(value: &IntOrString, total: i32, round_up: bool) -> Option<i32> {
    match value {
        IntOrString::Int(count) => Some(*count),
        IntOrString::String(text) => {
            let percent: i64 = text.strip_suffix('%')?.parse().ok()?;
            let product = percent.checked_mul(i64::from(total))?;
            let scaled = if round_up { product.saturating_add(99).div_euclid(100) } else { product.div_euclid(100) };
            scaled.try_into().ok()
        }
    }
}
