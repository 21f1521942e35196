//! The selectors of Services and pod controllers, which group pods for default spreading.
//! Source: `pkg/scheduler/framework/plugins/helper/spread.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::select::{self, LabelSelector};
use k8s_openapi::api::core::v1::{Pod, Service};

use super::query::{label_hash, label_hashes, namespace_hash};
use crate::HashMap;
use crate::object::ApiObject;

/// Finds the selectors of the Services and the controller that a pod belongs to.
#[derive(Debug, Clone, Default)]
pub struct Workloads {
    /// By API version, kind and key.
    controllers: HashMap<(String, String, ObjectKey), LabelSelector>,
    /// By the hashes of the namespace and of the selector's first label.
    services: HashMap<(u64, u64), BTreeMap<String, Arc<Service>>>,
    service_anchors: HashMap<ObjectKey, (u64, u64)>,
}

fn selector_of(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref()
}

impl Workloads {
    pub(crate) fn apply(&mut self, object: &ApiObject, exists: bool) {
        match object {
            ApiObject::Service(service) => self.apply_service(service, exists),
            ApiObject::ReplicationController(controller) => {
                let labels = controller.spec.as_ref().and_then(|spec| spec.selector.as_ref());
                self.set_controller(&**controller, labels.filter(|_| exists).map(select::from_map));
            }
            ApiObject::ReplicaSet(set) => {
                let spec = exists.then_some(&set.spec);
                self.set_controller(&**set, spec.map(|spec| select::compile(&spec.selector)));
            }
            ApiObject::StatefulSet(set) => {
                let spec = exists.then_some(&set.spec);
                self.set_controller(&**set, spec.map(|spec| select::compile(&spec.selector)));
            }
            _ => {}
        }
    }

    fn set_controller<K: Object>(&mut self, controller: &K, selector: Option<LabelSelector>) {
        let key = (K::API_VERSION.to_owned(), K::KIND.to_owned(), super::key_of(controller));
        match selector {
            Some(selector) => drop(self.controllers.insert(key, selector)),
            None => drop(self.controllers.remove(&key)),
        }
    }

    fn apply_service(&mut self, service: &Arc<Service>, exists: bool) {
        let key = super::key_of(&**service);
        if let Some(anchor) = self.service_anchors.remove(&key)
            && self.services.get_mut(&anchor).is_some_and(|named| named.remove(&key.name).is_some() && named.is_empty())
        {
            self.services.remove(&anchor);
        }
        if let Some((label, value)) = selector_of(service).filter(|_| exists).and_then(BTreeMap::first_key_value) {
            let anchor = (namespace_hash(&key.namespace), label_hash(label, value));
            self.services.entry(anchor).or_default().insert(key.name.clone(), service.clone());
            self.service_anchors.insert(key, anchor);
        }
    }

    /// Returns the conjunction of the selectors of the pod's Services and controller, if it has any.
    #[must_use]
    pub fn default_selector(&self, pod: &Pod) -> Option<LabelSelector> {
        let namespace = namespace_hash(pod.namespace());
        let candidates =
            label_hashes(pod.metadata.labels.as_ref()).filter_map(|label| self.services.get(&(namespace, label)));
        let mut selector = LabelSelector::everything();
        for labels in candidates.flat_map(BTreeMap::values).filter_map(|service| selector_of(service)) {
            if labels.iter().all(|(key, value)| pod.label(key) == Some(value)) {
                selector.requirements.extend(select::from_map(labels).requirements);
            }
        }
        let controller = controller_of(&pod.metadata).and_then(|owner| {
            let key = ObjectKey::new(pod.namespace(), &owner.name);
            self.controllers.get(&(owner.api_version.clone(), owner.kind.clone(), key))
        });
        selector.requirements.extend(controller.into_iter().flat_map(|own| own.requirements.iter().cloned()));
        selector.requirements.sort();
        selector.requirements.dedup();
        (!selector.requirements.is_empty()).then_some(selector)
    }
}
