//! Decides which volumes belong to one application, for backups, restores and moves.
//!
//! An application is what owner references and shared PVCs connect: a StatefulSet with its pods, or a custom resource with
//! the workloads, pods and PVCs that its operator has created. A backup captures its volumes at one moment. Where no pod
//! says how they must be placed, they stay together if they shared a node, and apart if they did not.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use crate::item::has_finished;
use crate::local_volume::{LocalVolume, claims_of};
use crate::placement::pod_of;

const CLAIM: &str = "PersistentVolumeClaim";

/// Identifies an application.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Application {
    /// The namespace of its PVCs.
    pub namespace: String,
    /// Its topmost owner, such as `StatefulSet shop/db`. `None` stands for all PVCs of the namespace that have neither an
    /// owner nor a user, because nothing tells which of those belong together.
    pub owner: Option<String>,
}

/// The applications of some volumes.
#[derive(Debug, Default)]
pub struct Applications {
    /// The topmost owner of each object.
    owners: BTreeMap<Id, String>,
}

/// A kind, and `NAMESPACE/NAME`. UIDs would not do, because a restore changes them.
type Id = (String, String);

impl Applications {
    /// The group and the name of each resource, of version `v1`, whose objects [`Self::find`] needs.
    pub const RESOURCES: [(&str, &str); 9] = [
        ("", "pods"),
        ("", "persistentvolumeclaims"),
        ("apps", "deployments"),
        ("apps", "replicasets"),
        ("apps", "statefulsets"),
        ("apps", "daemonsets"),
        ("batch", "jobs"),
        ("batch", "cronjobs"),
        ("", "replicationcontrollers"),
    ];

    /// Finds the applications of `volumes`. A custom resource is known only from the references to it in `objects`.
    #[must_use]
    pub fn find(volumes: &[&LocalVolume], objects: &[Value]) -> Self {
        let known = BTreeSet::from_iter(volumes.iter().map(|volume| volume.claim.clone()));
        let mut graph = Graph::default();
        for object in objects.iter().filter(|object| !has_finished(object)) {
            let id = |kind: &str, name: &str| (kind.to_owned(), format!("{}/{name}", object.namespace()));
            let own = id(object.kind(), object.name());
            if let Some(owner) = owner_of(object) {
                graph.link(&id(owner.kind(), owner.str_at(&["name"])), &own);
            }

            // Other volumes, such as a share on NFS that many applications mount, connect nothing.
            for claim in claims_used_by(object, &known).intersection(&known) {
                graph.link(&own, &(CLAIM.to_owned(), claim.clone()));
            }
        }
        Self { owners: graph.topmost_owners() }
    }

    /// Returns the application of a volume.
    #[must_use]
    pub fn of(&self, volume: &LocalVolume) -> Application {
        let (namespace, _) = volume.claim.split_once('/').unwrap_or_default();
        let owner = self.owners.get(&(CLAIM.to_owned(), volume.claim.clone()));
        Application { namespace: namespace.to_owned(), owner: owner.cloned() }
    }

    /// Returns whether two volumes without a pod may be the data and the log of one future pod.
    #[must_use]
    pub fn stay_together(&self, one: &LocalVolume, other: &LocalVolume) -> bool {
        one.node == other.node && self.of(one) == self.of(other)
    }

    /// Returns whether two volumes may be replicas of each other, which one node should not both get.
    #[must_use]
    pub fn stay_apart(&self, one: &LocalVolume, other: &LocalVolume) -> bool {
        one.node != other.node && self.of(one) == self.of(other)
    }
}

#[derive(Default)]
struct Graph {
    neighbors: BTreeMap<Id, Vec<Id>>,
    owned: BTreeSet<Id>,
}

impl Graph {
    fn link(&mut self, owner: &Id, owned: &Id) {
        self.neighbors.entry(owner.clone()).or_default().push(owned.clone());
        self.neighbors.entry(owned.clone()).or_default().push(owner.clone());
        self.owned.insert(owned.clone());
    }

    /// Names each connected set after one of its objects: of those without an owner, the one that owns most.
    fn topmost_owners(&self) -> BTreeMap<Id, String> {
        let mut starts = Vec::from_iter(&self.neighbors);
        starts.sort_by_key(|(id, neighbors)| (self.owned.contains(*id), std::cmp::Reverse(neighbors.len())));

        let mut owners = BTreeMap::new();
        for (start @ (kind, name), _) in starts {
            let mut unvisited = vec![start];
            while let Some(id) = unvisited.pop() {
                if !owners.contains_key(id) {
                    owners.insert(id.clone(), format!("{kind} {name}"));
                    unvisited.extend(&self.neighbors[id]);
                }
            }
        }
        owners
    }
}

/// Some operators do not mark their reference as the controller's.
fn owner_of(object: &Value) -> Option<&Value> {
    let owners = object["metadata"]["ownerReferences"].as_array()?;
    owners.iter().find(|owner| owner["controller"] == true).or(owners.first())
}

/// Returns the PVCs of a pod or a workload, with those among `known` that a StatefulSet has left by scaling down.
fn claims_used_by(object: &Value, known: &BTreeSet<String>) -> BTreeSet<String> {
    let pods = ordinals(object, known).into_iter().filter_map(|ordinal| pod_of(object, ordinal));
    pods.flat_map(|pod| claims_of(&pod)).chain(claims_of(object)).collect()
}

/// Returns `0`, and the ordinals of a StatefulSet for which `claims` has a PVC, as `NAMESPACE/NAME`.
#[must_use]
pub fn ordinals<'a>(workload: &Value, claims: &'a BTreeSet<String>) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::from(["0"]);
    for template in workload["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten() {
        let prefix = format!("{}/{}-{}-", workload.namespace(), template.name(), workload.name());
        let suffixes = claims.range(prefix.clone()..).map_while(|claim| claim.strip_prefix(&prefix));
        found.extend(suffixes.filter(|suffix| suffix.parse::<u32>().is_ok()));
    }
    found
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::fixtures::volume;

    /// `id` and `owner` are `KIND NAME`.
    fn object(id: &str, owner: &str, claim: &str) -> Value {
        let (kind, name) = id.split_once(' ').expect("a kind and a name");
        let owners = Vec::from_iter(owner.split_once(' ').map(|(kind, name)| json!({"kind": kind, "name": name})));
        let metadata = json!({"namespace": "shop", "name": name, "ownerReferences": owners});
        json!({"kind": kind, "metadata": metadata, "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": claim}}]}})
    }

    #[test]
    fn a_volume_belongs_to_the_topmost_owner_of_its_pod_or_pvc() {
        let mut scaled_down = object("StatefulSet db", "", "");
        scaled_down["spec"] = json!({"template": {}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        let objects = [
            object("Pod pg-1", "Cluster pg", "direct"),
            object("Pod pg-2-0", "StatefulSet pg-2", "indirect"),
            object("StatefulSet pg-2", "Cluster pg", ""),
            object("PersistentVolumeClaim hibernated", "Cluster pg", ""),
            object("Pod dump", "", "direct"),
            object("Pod loop", "Pod loop", "cycle"),
            scaled_down,
        ];
        let expected = [
            ("direct", Some("Cluster shop/pg")),
            ("indirect", Some("Cluster shop/pg")),
            ("hibernated", Some("Cluster shop/pg")),
            ("data-db-7", Some("StatefulSet shop/db")),
            ("cycle", Some("Pod shop/loop")),
            ("unowned", None),
        ];
        let volumes = expected.map(|(claim, _)| LocalVolume::of(&volume(claim, "one")).expect("local"));

        let applications = Applications::find(&volumes.each_ref(), &objects);

        for (volume, (claim, owner)) in volumes.iter().zip(expected) {
            assert_eq!(applications.of(volume).owner.as_deref(), owner, "{claim}");
        }
    }
}
