//! Selects the objects of a backup that the restore of a namespace creates, and their order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::{has_ended, is_custom, service};

use crate::item::{CLAIMS, JOBS, Key, NAMESPACES, PODS, SERVICES, has_finished, is_managed, of_collection, owner_uids};
use crate::needs::Needs;
use crate::operators::{Index, OWNER_DEPTH_MAX, Workload};
use crate::snapshots::{CONTENTS, GROUP_SNAPSHOTS, SNAPSHOTS};
use crate::volumes::Contents;
use crate::{Item, needs, rules};

pub(crate) const QUOTAS: &str = "resourcequotas";
/// The name of the ResourceQuota that keeps pods from starting while their namespace is replaced.
pub(crate) const FENCE: &str = "coracle-restore";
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

/// What a [`Selection`] takes beyond the usual.
#[derive(Debug, Default)]
pub struct Scope {
    /// The names of the CRDs that the cluster lacks, or whose objects an earlier attempt was about to create.
    pub absent_crds: BTreeSet<String>,
    /// Whether Jobs that have ended come back, with their status.
    pub has_ended_jobs: bool,
}

/// The part of a backup that belongs with one namespace.
pub struct Selection<'a> {
    pub(crate) contents: &'a Contents,
    pub(crate) namespace: &'a Item,
    pub(crate) needs: Needs<'a>,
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
        Self::with_scope(contents, name, &Scope::default())
    }

    /// Like [`Self::new`], with more objects.
    #[must_use]
    pub fn with_scope(contents: &'a Contents, name: &str, scope: &Scope) -> Option<Self> {
        let index = Index::new(&contents.items);
        let namespace = index.get(NAMESPACES, name)?;
        let applications = index.operated().into_values().filter(|it| it.root.value.namespace() == name).collect();

        let (mut items, mut missed) = partition(&contents.items, name, scope.has_ended_jobs);
        let restored = BTreeSet::from_iter(items.iter().map(|item| item.value.uid()));
        missed.retain(|item| is_missed(&item.collection, &item.value, &restored));

        // A Service without an address could be given that of a later one. Custom resources can own each other.
        let order = |item: &&Item| {
            (rank(&item.collection), !service::has_own_address(&item.value), Reverse(index.ancestors(item).count()))
        };
        items.sort_by_cached_key(order);

        let needs = needs::find(name, &items, &contents.items, &scope.absent_crds);
        Some(Self { contents, namespace, needs, items, missed, applications })
    }

    /// Returns the name of the namespace.
    #[must_use]
    pub fn name(&self) -> &'a str {
        self.namespace.value.name()
    }

    /// Returns the objects whose counterparts in the cluster the plan depends on.
    #[must_use]
    pub fn lookups(&self) -> Vec<&Item> {
        let owner_uids = BTreeSet::from_iter(self.restored().flat_map(|item| owner_uids(&item.value)));
        let owners = self.contents.items.iter().filter(|item| owner_uids.contains(item.value.uid()));

        let named = self.needs.named.iter().map(|(item, _)| *item);
        let names = BTreeSet::from_iter(self.restored().chain(named.clone()).map(|item| item.value.namespace()));
        let namespaces = of_collection(&self.contents.items, NAMESPACES).filter(|it| names.contains(it.value.name()));

        let all = self.restored().chain(self.missed.iter().copied()).chain(owners).chain(named).chain(namespaces);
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
        let Needs { before, after, .. } = &self.needs;
        std::iter::once(self.namespace).chain(before).chain(self.items.iter().copied()).chain(after)
    }
}

/// Returns the position of a collection in the order of creation.
pub(crate) fn rank(collection: &str) -> usize {
    let position = |name: &str| ORDER.iter().position(|known| *known == name);
    position(collection).or(position(OTHERS)).filter(|_| !is_custom(collection)).unwrap_or(ORDER.len())
}

/// Splits the objects of a namespace into those that a restore creates and the others.
pub(crate) fn partition<'a>(all: &'a [Item], namespace: &str, has_ended_jobs: bool) -> (Vec<&'a Item>, Vec<&'a Item>) {
    let is_wanted = |item: &&Item| match item.collection.as_str() {
        JOBS if has_ended_jobs => !item.value.is_deleting(),
        collection => is_restored(collection, &item.value),
    };
    let (mut items, mut skipped): (Vec<_>, Vec<_>) =
        all.iter().filter(|item| item.value.namespace() == namespace).partition(is_wanted);

    // A report about a pod or a finished Job goes with its subject. Data and passwords outlive an owner.
    for _ in 0..OWNER_DEPTH_MAX {
        let gone = BTreeSet::from_iter(skipped.iter().filter(|it| !it.value.is_deleting()).map(|it| it.value.uid()));
        let follows = |item: &mut &Item| {
            let mut owners = owner_uids(&item.value).peekable();
            let is_data = [CLAIMS, "secrets", "configmaps"].contains(&item.collection.as_str());
            !is_data && owners.peek().is_some() && owners.all(|uid| gone.contains(uid))
        };
        let count = skipped.len();
        skipped.extend(items.extract_if(.., follows));
        if skipped.len() == count {
            break;
        }
    }
    (items, skipped)
}

/// Returns whether an object that is not restored will not come back by itself either. `restored` are the UIDs of the others.
fn is_missed(collection: &str, object: &Value, restored: &BTreeSet<&str>) -> bool {
    match collection {
        _ if object.is_deleting() => false,
        GROUP_SNAPSHOTS => true,
        PODS | "batch/jobs" => !is_managed(object),
        "resource.k8s.io/resourceclaims" | "coordination.k8s.io/leases" => false,
        _ => is_for_pod(object) && owner_uids(object).any(|uid| restored.contains(uid)),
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
        QUOTAS => object.name() == FENCE,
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
    use crate::fixtures::object;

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
    fn what_belonged_to_a_pod_is_missed_only_if_the_pod_comes_back() {
        let items = vec![
            object("Namespace shop", "", json!({})),
            object("Pod bare", "", json!({})),
            object("Secret of-bare", "Pod bare", json!({})),
            object("Pod managed", "ReplicaSet web", json!({})),
            object("PersistentVolumeClaim scratch", "Pod managed", json!({})),
            object("Cluster report", "Pod managed", json!({})),
            object("Cluster summary", "Cluster report", json!({})),
        ];
        let contents = Contents { items, ..Contents::default() };

        let selection = Selection::new(&contents, "shop").expect("the namespace");

        let labels = |items: &[&Item]| Vec::from_iter(items.iter().map(|item| item.label()));
        assert_eq!(labels(&selection.items), ["Pod bare"]);
        assert_eq!(labels(&selection.missed), ["Secret of-bare"]);
    }
}
