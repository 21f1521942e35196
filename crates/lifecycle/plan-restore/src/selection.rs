//! Selects the objects of a backup that the restore of a namespace creates, and their order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::{has_ended, is_custom, service};

use crate::item::{CLAIMS, Key, NAMESPACES, PODS, SERVICES, has_finished, is_managed, owner_uids};
use crate::operators::{Index, Workload};
use crate::snapshots::{CONTENTS, GROUP_SNAPSHOTS, SNAPSHOTS};
use crate::volumes::Contents;
use crate::{Item, needs, rules};

pub(crate) const QUOTAS: &str = "resourcequotas";
/// Stands for the built-in collections that [`ORDER`] does not name.
const OTHERS: &str = "*";
/// What others depend on comes first, and what an owner would otherwise create anew comes before that owner. Limits come
/// after what was admitted before, and ahead of everything that creates pods. Custom resources are last.
const ORDER: [&str; 19] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "networking.k8s.io/networkpolicies",
    CLAIMS,
    "services",
    OTHERS,
    PODS,
    "limitranges",
    "apps/controllerrevisions",
    QUOTAS,
    "apps/replicasets",
    "batch/jobs",
    "replicationcontrollers",
    "apps/deployments",
    "apps/statefulsets",
    "apps/daemonsets",
    "batch/cronjobs",
    "autoscaling/horizontalpodautoscalers",
];

/// The part of a backup that belongs with one namespace.
pub struct Selection<'a> {
    pub(crate) contents: &'a Contents,
    pub(crate) namespace: &'a Item,
    /// All cluster-wide objects of the backup.
    pub(crate) global: Vec<Item>,
    /// Those that the namespace needs.
    pub(crate) needed: Vec<Item>,
    /// Those that make the API server call its Services.
    pub(crate) served: Vec<Item>,
    /// Its own objects, in the order of creation.
    pub(crate) items: Vec<&'a Item>,
    /// Those that are not restored, and will not come back by themselves either.
    pub(crate) missed: Vec<&'a Item>,
    pub(crate) applications: Vec<Workload<'a>>,
}

impl<'a> Selection<'a> {
    /// Returns `None` if the backup has no namespace of this name.
    #[must_use]
    pub fn new(contents: &'a Contents, name: &str) -> Option<Self> {
        let index = Index::new(&contents.items);
        let namespace = index.get(NAMESPACES, name)?;
        let applications = index.operated().into_values().filter(|it| it.root.value.namespace() == name).collect();

        let own = contents.items.iter().filter(|item| item.value.namespace() == name);
        let (mut items, mut missed): (Vec<_>, Vec<_>) =
            own.partition(|item| is_restored(&item.collection, &item.value));
        missed.retain(|item| is_missed(&item.collection, &item.value));

        // A Service without an address could be given that of a later one. Custom resources can own each other.
        let order = |item: &&Item| {
            (rank(&item.collection), !service::has_own_address(&item.value), Reverse(index.ancestors(item).count()))
        };
        items.sort_by_cached_key(order);

        let global = Vec::from_iter(contents.items.iter().filter(|item| item.value.namespace().is_empty()).cloned());
        let served = Vec::from_iter(global.iter().filter(|item| needs::is_served_by(name, item)).cloned());
        let needed = needs::needed(name, &Vec::from_iter(items.iter().copied().chain(&served)), &global);
        Some(Self { contents, namespace, global, needed, served, items, missed, applications })
    }

    /// Returns the objects whose counterparts in the cluster the plan depends on.
    #[must_use]
    pub fn lookups(&self) -> Vec<&Item> {
        let owner_uids = BTreeSet::from_iter(self.restored().flat_map(|item| owner_uids(&item.value)));
        let owners = self.contents.items.iter().filter(|item| owner_uids.contains(item.value.uid()));

        let all = self.restored().chain(self.missed.iter().copied()).chain(owners);
        BTreeMap::from_iter(all.map(|item| (item.key(), item))).into_values().collect()
    }

    /// Returns the collections of which the plan needs all objects, each with its resource.
    #[must_use]
    pub fn listings(&self) -> BTreeMap<String, Gvr> {
        let listing = |item: &Item| match item.collection.as_str() {
            SNAPSHOTS => Some((CONTENTS.to_owned(), Item::new(CONTENTS, item.value.clone()).gvr())),
            SERVICES if service::has_own_address(&item.value) => Some((SERVICES.to_owned(), item.gvr())),
            _ => needs::is_default(&item.value).then(|| (item.collection.clone(), item.gvr())),
        };
        self.restored().filter_map(listing).collect()
    }

    /// Returns the objects in which operators keep state about volumes.
    #[must_use]
    pub fn state(&self) -> Vec<&Item> {
        self.applications.iter().flat_map(|application| application.state()).collect()
    }

    /// Returns whether the namespace had PVCs, or objects that may lead to the deletion of newer PVCs.
    #[must_use]
    pub fn needs_storage(&self) -> bool {
        self.items.iter().any(|item| item.collection == CLAIMS || rules::may_delete_claims(item))
    }

    pub(crate) fn restored(&self) -> impl Iterator<Item = &Item> {
        std::iter::once(self.namespace).chain(&self.needed).chain(self.items.iter().copied()).chain(&self.served)
    }
}

/// Returns the position of a collection in the order of creation.
pub(crate) fn rank(collection: &str) -> usize {
    let position = |name: &str| ORDER.iter().position(|known| *known == name);
    position(collection).or(position(OTHERS)).filter(|_| !is_custom(collection)).unwrap_or(ORDER.len())
}

/// Returns whether an object that is not restored will not come back by itself either.
fn is_missed(collection: &str, object: &Value) -> bool {
    match collection {
        CLAIMS => true,
        _ if object.is_deleting() => false,
        GROUP_SNAPSHOTS => true,
        PODS | "batch/jobs" => !is_managed(object),
        "resource.k8s.io/resourceclaims" | "coordination.k8s.io/leases" => false,
        _ => is_for_pod(object),
    }
}

/// Returns whether an object goes with a pod, as the PVC of an ephemeral volume does.
pub(crate) fn is_for_pod(object: &Value) -> bool {
    object["metadata"]["ownerReferences"].items().iter().any(|owner| owner["kind"] == "Pod")
}

/// Returns whether `current` only stands in for the object of the backup: it came with a new namespace, and has no
/// content of its own.
pub(crate) fn is_placeholder(collection: &str, saved: &Value, current: &Value) -> bool {
    let is_bare = match collection {
        "namespaces" => current.labels().is_none_or(|labels| labels.len() <= 1),
        "serviceaccounts" => {
            let fields = ["secrets", "imagePullSecrets", "automountServiceAccountToken"];
            current.name() == "default"
                && current.labels().is_none()
                && fields.iter().all(|field| current[*field].is_null())
        }
        _ => false,
    };
    is_bare && current.annotations().is_none() && current.uid() != saved.uid()
}

/// Returns whether an object is restored. Those that controllers make, and finished work, are not.
fn is_restored(collection: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let labels = &object["metadata"]["labels"];
    let is_skipped = match collection {
        "pods" => is_managed(object) || has_finished(object),
        "batch/jobs" => has_ended(object),
        // Its name depends on the UID of its Gateway, whose controller creates another with the same address.
        SERVICES => labels["service.kubernetes.io/service-proxy-name"] == "coracle-gateway",
        // It would take new snapshots. Its members come back on their own.
        GROUP_SNAPSHOTS => true,
        "configmaps" => object.name() == "kube-root-ca.crt",
        "endpoints" => labels.get("endpoints.kubernetes.io/managed-by").is_some(),
        "discovery.k8s.io/endpointslices" => {
            labels.str_at(&["endpointslice.kubernetes.io/managed-by"]).ends_with("-controller.k8s.io")
        }
        _ => false,
    };
    // A deleted PVC stays in use for as long as its pods run.
    let is_gone = metadata.get("deletionTimestamp").is_some() && collection != "persistentvolumeclaims";
    !is_skipped && !is_for_pod(object) && !is_gone
}

/// Returns whether a PVC was filled from another PVC or a VolumeSnapshot of its namespace that is not among `items`.
pub(crate) fn has_lost_source(claim: &Value, items: &BTreeSet<Key>) -> bool {
    let source = &claim["spec"]["dataSource"];
    let collection = match (source.str_at(&["apiGroup"]), source.kind()) {
        ("", "PersistentVolumeClaim") => CLAIMS,
        ("snapshot.storage.k8s.io", "VolumeSnapshot") => SNAPSHOTS,
        _ => return false,
    };
    !items.contains(&Key::new(collection, &format!("{}/{}", claim.namespace(), source.str_at(&["name"]))))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn work_that_has_ended_does_not_run_again() {
        let job = |status: &str| json!({"status": {"conditions": [{"type": "Complete", "status": status}]}});
        let owned = |kind: &str| json!({"metadata": {"ownerReferences": [{"kind": kind, "controller": true}]}});
        for (collection, object, expected) in [
            ("batch/jobs", job("True"), false),
            ("batch/jobs", job("False"), true),
            ("pods", json!({"status": {"phase": "Succeeded"}}), false),
            ("pods", json!({"status": {"phase": "Running"}}), true),
            ("pods", owned("ReplicaSet"), false),
            ("persistentvolumeclaims", owned("Pod"), false),
            ("persistentvolumeclaims", owned("StatefulSet"), true),
            ("persistentvolumeclaims", json!({"metadata": {"deletionTimestamp": "now"}}), true),
            ("endpoints", json!({}), true),
            ("secrets", json!({"metadata": {"deletionTimestamp": "now"}}), false),
        ] {
            assert_eq!(is_restored(collection, &object), expected, "{collection} {object}");
        }
    }

    #[test]
    fn a_quota_is_in_place_before_anything_creates_pods() {
        let order = [
            "secrets",
            CLAIMS,
            "rbac.authorization.k8s.io/roles",
            PODS,
            QUOTAS,
            "apps/replicasets",
            "apps/deployments",
        ];
        assert!(order.map(rank).is_sorted_by(|one, next| one < next));
        assert!(rank("example.com/databases") > rank(QUOTAS));
    }

    #[test]
    fn only_a_new_and_unedited_account_is_overwritten() {
        let account = |uid: &str, secrets: Value| json!({"metadata": {"name": "default", "uid": uid}, "imagePullSecrets": secrets});
        let saved = account("old", json!(["a"]));
        assert!(is_placeholder("serviceaccounts", &saved, &account("new", Value::Null)));
        assert!(!is_placeholder("serviceaccounts", &saved, &account("new", json!(["b"]))));
        assert!(!is_placeholder("serviceaccounts", &saved, &account("old", Value::Null)));
    }

    #[test]
    fn what_belonged_to_a_pod_is_missed_unless_it_comes_back() {
        let object = json!({"metadata": {"ownerReferences": [{"kind": "Pod"}]}});
        assert!(is_missed("secrets", &object) && is_missed(CLAIMS, &object));
        assert!(!is_missed("resource.k8s.io/resourceclaims", &object) && !is_missed("configmaps", &json!({})));
    }
}
