//! Indexed lookups, so that a reconcile costs what an object owns or selects and not what its namespace holds.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object;
use coracle_client::{Index, Informer};
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::pod::node_name;
use coracle_plan_core::select::{LabelSelector, matches};
use k8s_openapi::api::core::v1::{Pod, Service};

fn by_controller<K: Object>() -> Index<K> {
    Index {
        name: "controller",
        values: |object| match controller_of(object.metadata()) {
            Some(owner) => vec![format!("{}/{}/{}", object.namespace(), owner.kind, owner.name)],
            None => vec![object.namespace().to_owned()],
        },
    }
}

fn label_value(namespace: &str, key: &str, value: &str) -> String {
    format!("{namespace}/{key}={value}")
}

fn label_values(namespace: &str, labels: Option<&BTreeMap<String, String>>) -> Vec<String> {
    labels.into_iter().flatten().map(|(key, value)| label_value(namespace, key, value)).collect()
}

fn by_label<K: Object>() -> Index<K> {
    Index { name: "label", values: |object| label_values(object.namespace(), object.metadata().labels.as_ref()) }
}

/// Returns the objects whose controller has this kind and name, sorted by name.
pub fn controlled_by<K: Object>(informer: &Informer<K>, namespace: &str, kind: &str, name: &str) -> Vec<Arc<K>> {
    informer.list_indexed(&by_controller(), &format!("{namespace}/{kind}/{name}"))
}

/// Returns what a controller may own, adopt or release: its own objects and those without a controller.
pub fn claimable<K: Object>(informer: &Informer<K>, namespace: &str, kind: &str, name: &str) -> Vec<Arc<K>> {
    merged(controlled_by(informer, namespace, kind, name), informer.list_indexed(&by_controller(), namespace))
}

/// Returns the union of two lists of one namespace, sorted by name.
pub fn merged<K: Object>(mut objects: Vec<Arc<K>>, others: Vec<Arc<K>>) -> Vec<Arc<K>> {
    if !others.is_empty() {
        objects.extend(others);
        objects.sort_by(|a, b| a.name().cmp(b.name()));
        objects.dedup_by(|a, b| a.name() == b.name());
    }
    objects
}

/// Returns the objects of a namespace that have a label.
pub fn labeled<K: Object>(informer: &Informer<K>, namespace: &str, key: &str, value: &str) -> Vec<Arc<K>> {
    informer.list_indexed(&by_label(), &label_value(namespace, key, value))
}

/// Returns the objects of a namespace that match a selector, looking only at those with its rarest label.
pub fn selected<K: Object>(informer: &Informer<K>, namespace: &str, selector: &LabelSelector) -> Vec<Arc<K>> {
    let required = selector.requirements.iter().filter_map(|requirement| match requirement {
        Requirement::Equals(key, value) => Some(label_value(namespace, key, value)),
        _ => None,
    });
    let mut objects = match required.min_by_key(|value| informer.count_indexed(&by_label(), value)) {
        Some(rarest) => informer.list_indexed(&by_label(), &rarest),
        None => informer.list_namespace(namespace),
    };
    objects.retain(|object| matches(selector, object.metadata().labels.as_ref()));
    objects
}

pub fn pods_on(pods: &Informer<Pod>, node: &str) -> Vec<Arc<Pod>> {
    pods.list_indexed(&Index { name: "node", values: |pod| vec![node_name(pod).to_owned()] }, node)
}

/// Returns the Services whose selector starts with one of the pod's labels: all that select it, and maybe others.
pub fn services_near(services: &Informer<Service>, pod: &Pod) -> Vec<Arc<Service>> {
    let index = Index {
        name: "selector",
        values: |service: &Service| {
            let first = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()?.first_key_value());
            first.map(|(key, value)| label_value(service.namespace(), key, value)).into_iter().collect()
        },
    };
    let labels = label_values(pod.namespace(), pod.metadata.labels.as_ref());
    labels.iter().flat_map(|label| services.list_indexed(&index, label)).collect()
}

#[cfg(test)]
mod tests;
