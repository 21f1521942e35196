//! Indexed lookups, so that a reconcile costs what an object owns or selects and not what its namespace holds.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object;
use coracle_client::{Index, Informer};
use coracle_plan_controllers::volumes::claims_of;
use coracle_plan_core::devices::claim_names;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::pod::{is_finished, node_name};
use coracle_plan_core::select::{LabelSelector, compile, compile_opt, from_map, matches};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

/// A controller that adopts the objects that its selector matches.
pub trait Adopter: Object {
    /// Returns its selector. One that is missing or invalid matches nothing.
    fn selector(&self) -> LabelSelector;
}

impl Adopter for Deployment {
    fn selector(&self) -> LabelSelector {
        compile(&self.spec.selector)
    }
}

impl Adopter for ReplicaSet {
    fn selector(&self) -> LabelSelector {
        compile(&self.spec.selector)
    }
}

impl Adopter for DaemonSet {
    fn selector(&self) -> LabelSelector {
        compile(&self.spec.selector)
    }
}

impl Adopter for StatefulSet {
    fn selector(&self) -> LabelSelector {
        compile(&self.spec.selector)
    }
}

impl Adopter for Job {
    fn selector(&self) -> LabelSelector {
        compile_opt(self.spec.as_ref().and_then(|spec| spec.selector.as_ref()))
    }
}

impl Adopter for ReplicationController {
    fn selector(&self) -> LabelSelector {
        self.spec.as_ref().and_then(|spec| spec.selector.as_ref()).map_or_else(LabelSelector::nothing, from_map)
    }
}

/// An object without a controller is listed under its namespace, and under each of its labels.
fn by_controller<K: Object>() -> Index<K> {
    Index {
        name: "controller",
        values: |object| match controller_of(object.metadata()) {
            Some(owner) => vec![format!("{}/{}/{}", object.namespace(), owner.kind, owner.name)],
            None => {
                let mut values = label_values(object.namespace(), object.metadata().labels.as_ref());
                values.push(object.namespace().to_owned());
                values
            }
        },
    }
}

fn label_value(namespace: &str, key: &str, value: &str) -> String {
    format!("{namespace}/{key}={value}")
}

fn label_values(namespace: &str, labels: Option<&BTreeMap<String, String>>) -> Vec<String> {
    labels.into_iter().flatten().map(|(key, value)| label_value(namespace, key, value)).collect()
}

/// Returns the labels that all objects have that a selector matches.
fn required_labels(namespace: &str, selector: &LabelSelector) -> impl Iterator<Item = String> {
    selector.requirements.iter().filter_map(move |requirement| match requirement {
        Requirement::Equals(key, value) => Some(label_value(namespace, key, value)),
        _ => None,
    })
}

fn by_label<K: Object>() -> Index<K> {
    Index { name: "label", values: |object| label_values(object.namespace(), object.metadata().labels.as_ref()) }
}

/// Returns the objects whose controller has this kind and name, sorted by name.
pub fn controlled_by<K: Object>(informer: &Informer<K>, namespace: &str, kind: &str, name: &str) -> Vec<Arc<K>> {
    informer.list_indexed(&by_controller(), &format!("{namespace}/{kind}/{name}"))
}

/// Returns what a controller may own, adopt or release: its own objects, and those without a controller that have the
/// rarest label of its selector.
pub fn claimable<K: Object, A: Adopter>(informer: &Informer<K>, owner: &A) -> Vec<Arc<K>> {
    let namespace = owner.namespace();
    let selector = owner.selector();
    let rarest = required_labels(namespace, &selector).min_by_key(|it| informer.count_indexed(&by_controller(), it));
    let orphans = informer.list_indexed(&by_controller(), rarest.as_deref().unwrap_or(namespace));
    merged(controlled_by(informer, namespace, A::KIND, owner.name()), orphans)
}

/// Returns the controllers whose selector starts with one of the orphan's labels, or requires no label: all that may adopt
/// it, and maybe others.
pub fn adopters_near<A: Adopter>(informer: &Informer<A>, orphan: &impl Object) -> Vec<Arc<A>> {
    let namespace = orphan.namespace();
    let index = Index {
        name: "selector",
        values: |owner: &A| {
            let first = required_labels(owner.namespace(), &owner.selector()).next();
            vec![first.unwrap_or_else(|| owner.namespace().to_owned())]
        },
    };
    let mut values = label_values(namespace, orphan.metadata().labels.as_ref());
    values.push(namespace.to_owned());
    values.iter().flat_map(|value| informer.list_indexed(&index, value)).collect()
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
    let required = required_labels(namespace, selector);
    let mut objects = match required.min_by_key(|value| informer.count_indexed(&by_label(), value)) {
        Some(rarest) => informer.list_indexed(&by_label(), &rarest),
        None => informer.list_namespace(namespace),
    };
    objects.retain(|object| matches(selector, object.metadata().labels.as_ref()));
    objects
}

const BY_NODE: Index<Pod> = Index { name: "node", values: |pod| vec![node_name(pod).to_owned()] };
const FINISHED: &str = "finished";

/// The traits that few pods have.
const BY_TRAIT: Index<Pod> = Index {
    name: "trait",
    values: |pod| {
        let namespace = pod.namespace();
        let mut values: Vec<String> = claims_of(pod).iter().map(|name| format!("{namespace}/pvc/{name}")).collect();
        values.extend(has_resource_claims(pod).then(|| format!("{namespace}/devices")));
        values.extend(is_finished(pod).then(|| FINISHED.to_owned()));
        values
    },
};

/// Builds all indexes of pods while they arrive, because most of them are no longer decoded later.
pub fn index_pods(pods: &Informer<Pod>) {
    [by_controller(), by_label(), BY_NODE, BY_TRAIT].iter().for_each(|index| pods.add_index(index));
}

pub fn pods_on(pods: &Informer<Pod>, node: &str) -> Vec<Arc<Pod>> {
    pods.list_indexed(&BY_NODE, node)
}

/// Returns the pods that name a PVC, directly or as an ephemeral volume.
pub fn pods_with_pvc(pods: &Informer<Pod>, namespace: &str, name: &str) -> Vec<Arc<Pod>> {
    pods.list_indexed(&BY_TRAIT, &format!("{namespace}/pvc/{name}"))
}

pub fn has_resource_claims(pod: &Pod) -> bool {
    let entries = pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_ref());
    entries.is_some_and(|entries| !entries.is_empty()) || claim_names(pod).next().is_some()
}

pub fn pods_with_resource_claims(pods: &Informer<Pod>, namespace: &str) -> Vec<Arc<Pod>> {
    pods.list_indexed(&BY_TRAIT, &format!("{namespace}/devices"))
}

/// Returns the pods that have succeeded or failed, or none if there are at most `count_min`.
pub fn finished_pods_above(pods: &Informer<Pod>, count_min: usize) -> Vec<Arc<Pod>> {
    let are_many = pods.count_indexed(&BY_TRAIT, FINISHED) > count_min;
    if are_many { pods.list_indexed(&BY_TRAIT, FINISHED) } else { Vec::new() }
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

/// Like [`services_near`], with the budgets of the namespace that have no `matchLabels`.
pub fn budgets_near(budgets: &Informer<PodDisruptionBudget>, pod: &Pod) -> Vec<Arc<PodDisruptionBudget>> {
    let index = Index {
        name: "selector",
        values: |budget: &PodDisruptionBudget| {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            match selector.and_then(|selector| selector.match_labels.as_ref()?.first_key_value()) {
                Some((key, value)) => vec![label_value(budget.namespace(), key, value)],
                None => vec![budget.namespace().to_owned()],
            }
        },
    };
    let mut values = label_values(pod.namespace(), pod.metadata.labels.as_ref());
    values.push(pod.namespace().to_owned());
    values.iter().flat_map(|value| budgets.list_indexed(&index, value)).collect()
}

#[cfg(test)]
mod tests;
