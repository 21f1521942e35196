//! An object with its collection, and what the planners ask about any object.

use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::owners;

/// The collection of Nodes.
pub const NODES: &str = "nodes";
/// The collection of Namespaces.
pub const NAMESPACES: &str = "namespaces";
/// The collection of pods.
pub const PODS: &str = "pods";
/// The collection of PVCs.
pub const CLAIMS: &str = "persistentvolumeclaims";
/// The collection of PVs.
pub const VOLUMES: &str = "persistentvolumes";
/// The collection of Leases.
pub const LEASES: &str = "coordination.k8s.io/leases";
pub(crate) const SERVICES: &str = "services";
pub(crate) const JOBS: &str = "batch/jobs";
pub(crate) const REPLICA_SETS: &str = "apps/replicasets";
pub(crate) const STATEFUL_SETS: &str = "apps/statefulsets";

/// Names an object as the store does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// Such as `pods` or `apps/deployments`.
    pub collection: String,
    /// `NAME` or `NAMESPACE/NAME`.
    pub name: String,
}

impl Key {
    /// Copies both parts.
    #[must_use]
    pub fn new(collection: &str, name: &str) -> Self {
        Self { collection: collection.to_owned(), name: name.to_owned() }
    }
}

/// An object of a backup or of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Item {
    /// Such as `pods` or `apps/deployments`.
    pub collection: String,
    /// The whole object.
    pub value: Value,
}

impl Item {
    /// Takes an object of `collection`.
    #[must_use]
    pub fn new(collection: &str, value: Value) -> Self {
        Self { collection: collection.to_owned(), value }
    }

    /// Returns its key, which is the same in the backup and in the cluster.
    #[must_use]
    pub fn key(&self) -> Key {
        Key::new(&self.collection, full_name(&self.value["metadata"]).trim_start_matches('/'))
    }

    /// Returns `KIND NAME`, for messages.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{} {}", self.value.kind(), self.value.name())
    }

    /// Returns the resource that serves it.
    #[must_use]
    pub fn gvr(&self) -> Gvr {
        let (group, version) = self.value.api_version().split_once('/').unwrap_or(("", self.value.api_version()));
        Gvr::new(group, version, self.collection.rsplit('/').next().unwrap_or_default())
    }

    /// Returns the node whose state it describes.
    pub(crate) fn node(&self) -> Option<String> {
        node_of(&self.collection, &self.key().name, &|| Some(self.value.clone()))
    }

    /// Like [`Self::label`], with the namespace.
    pub(crate) fn full_label(&self) -> String {
        format!("{} {}", self.value.kind(), self.key().name)
    }

    /// Returns whether it can connect the parts of an application.
    pub(crate) fn is_connector(&self) -> bool {
        let resource = self.collection.split_once('/').unwrap_or(("", &self.collection));
        crate::Applications::RESOURCES.contains(&resource) || self.collection == VOLUMES || self.is_custom()
    }

    /// Returns whether a CRD defines its kind.
    #[must_use]
    pub fn is_custom(&self) -> bool {
        coracle_plan_recreate::is_custom(&self.collection)
    }
}

/// Returns the node whose state the object with this key describes. It is `read` only if its key does not tell.
#[must_use]
pub fn node_of(collection: &str, name: &str, read: &dyn Fn() -> Option<Value>) -> Option<String> {
    match collection {
        NODES | "storage.k8s.io/csinodes" => Some(name.to_owned()),
        LEASES => name.strip_prefix("kube-node-lease/").map(str::to_owned),
        "storage.k8s.io/volumeattachments" | "resource.k8s.io/resourceslices" => {
            read()?["spec"]["nodeName"].as_str().map(str::to_owned)
        }
        _ => None,
    }
}

/// Returns `NAMESPACE/NAME` of an object's metadata, or of a reference.
#[must_use]
pub fn full_name(reference: &Value) -> String {
    format!("{}/{}", reference.str_at(&["namespace"]), reference.str_at(&["name"]))
}

/// Returns whether a pod would not exist without its controller or its node, which make a new one.
#[must_use]
pub fn is_managed(pod: &Value) -> bool {
    owners::references(pod).any(|owner| owner["controller"] == true)
        || pod["metadata"]["annotations"].get("kubernetes.io/config.mirror").is_some()
}

/// Returns whether a pod has succeeded or failed.
#[must_use]
pub fn has_finished(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Returns the finalizers of Kubernetes and Coracle that an object has, if it has others too.
#[must_use]
pub fn without_operators_finalizers(object: &Value) -> Option<Vec<Value>> {
    let is_built_in = |finalizer: &&Value| {
        let name = finalizer.as_str().unwrap_or_default();
        let domain = name.split_once('/').map_or(name, |(domain, _)| domain);
        let is_known = ["orphan", "foregroundDeletion", "kubernetes.io", "coracle.local"].contains(&domain);
        is_known || domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io")
    };

    let all = object["metadata"]["finalizers"].items();
    let kept = Vec::from_iter(all.iter().filter(is_built_in).cloned());
    (kept.len() < all.len()).then_some(kept)
}

pub(crate) fn of_collection<'a>(items: &'a [Item], collection: &'a str) -> impl Iterator<Item = &'a Item> {
    items.iter().filter(move |item| item.collection == collection)
}

pub(crate) fn owner_uids(object: &Value) -> impl Iterator<Item = &str> {
    owners::references(object).map(|owner| owner.str_at(&["uid"]))
}
