//! Decides which volumes belong to one application, for backups, restores and moves.
//!
//! An application is what owner references, shared PVCs, a Helm release or the label `app.kubernetes.io/instance` connect.
//! PVCs of no release or instance are also connected, as a guess, if their containers run images of the same repository.
//! Coracle's own label takes the place of all but the PVCs, for an object and for what that owns.
//!
//! The placement of volumes looks only at owners and PVCs, because the other parts of a release are no replicas. Where no
//! pod says how volumes must be placed, they stay together if they shared a node, and apart if they did not.

mod images;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::owners;
use coracle_well_known::names::APPLICATION;

use crate::item::{full_name, has_finished};
use crate::local_volume::{LocalVolume, claims_of};

const CLAIM: &str = "PersistentVolumeClaim";
const IMAGE: &str = "image";
const RELEASE: &str = "release";
const NAME_BYTES_MAX: usize = 253;

/// Identifies an application.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Application {
    /// The namespace of its PVCs.
    pub namespace: String,
    /// Its topmost owner, such as `StatefulSet shop/db` or `release shop/blog`. `None` stands for all PVCs of the namespace that have neither an
    /// owner nor a user, because nothing tells which of those belong together.
    pub owner: Option<String>,
}

/// The applications of some volumes.
#[derive(Debug, Default)]
pub struct Applications {
    /// The topmost owner of each object.
    owners: BTreeMap<Id, String>,
    /// The same before images have connected any PVCs.
    certain_owners: BTreeMap<Id, String>,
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

    /// Groups `volumes` by owners and shared PVCs alone, for their placement.
    #[must_use]
    pub fn find(volumes: &[&LocalVolume], objects: &[Value]) -> Self {
        let known = BTreeSet::from_iter(volumes.iter().map(|volume| volume.claim.clone()));
        let mut graph = Graph::default();
        for object in objects.iter().filter(|object| !has_finished(object)) {
            graph.link_owners(object, &|_| true);
            graph.link_claims(object, &known);
        }
        Self { owners: graph.topmost_owners(), certain_owners: BTreeMap::new() }
    }

    /// Finds the applications among pods, PVCs, PVs, workloads and custom resources. An object may be given in two versions.
    #[must_use]
    pub fn connect(objects: &[&Value]) -> Self {
        // A share on NFS that many applications mount connects nothing.
        let is_shared = |claim: &Value| {
            claim["spec"]["accessModes"].items().iter().any(|mode| *mode == "ReadWriteMany" || *mode == "ReadOnlyMany")
        };
        let exclusive = objects.iter().filter(|it| it.kind() == CLAIM && !is_shared(it));
        let local = objects.iter().filter_map(|it| Some(LocalVolume::of(it)?.claim));
        let known = BTreeSet::from_iter(exclusive.map(|claim| full_name(&claim["metadata"])).chain(local));

        let is_over = |object: &Value| object.kind() == "Pod" && has_finished(object);
        let objects = Vec::from_iter(objects.iter().copied().filter(|it| !it.namespace().is_empty() && !is_over(it)));
        let labelled =
            BTreeSet::from_iter(objects.iter().copied().filter(|it| label(it, APPLICATION).is_some()).map(id_of));
        let chosen = with_dependents(&labelled, &objects, &known);

        let mut graph = Graph::default();
        let mut claims_by_image = BTreeMap::<Id, BTreeSet<Id>>::new();
        for object in objects {
            let own = id_of(object);
            graph.link_claims(object, &known);
            if let Some(name) = label(object, APPLICATION) {
                graph.link(&id_beside(object, "application", name), &own);
            }

            if chosen.contains(&own) {
                graph.link_owners(object, &|owner| chosen.contains(owner) && !labelled.contains(&own));
            } else {
                graph.link_owners(object, &|_| true);
                releases_of(object).for_each(|name| graph.link(&id_beside(object, RELEASE, name), &own));
                for (repository, claim) in images::mounted_claims(object, &known) {
                    let image = (IMAGE.to_owned(), format!("{repository} in namespace {}", object.namespace()));
                    claims_by_image.entry(image).or_default().insert((CLAIM.to_owned(), claim));
                }
            }
        }

        // Two releases of one chart run the same image, so an image counts only where no release says what a PVC belongs to.
        let certain_owners = graph.topmost_owners();
        let releases = certain_owners.iter().filter(|((kind, _), _)| kind == RELEASE);
        let released = BTreeSet::from_iter(releases.map(|(_, owner)| owner));
        let is_released = |claim: &Id| certain_owners.get(claim).is_some_and(|owner| released.contains(owner));
        for (image, mut claims) in claims_by_image {
            claims.retain(|claim| !chosen.contains(claim) && !is_released(claim));
            // An image names an application only if nothing else connects its PVCs.
            if BTreeSet::from_iter(claims.iter().map(|claim| certain_owners.get(claim))).len() > 1 {
                claims.iter().for_each(|claim| graph.link(&image, claim));
            }
        }
        Self { owners: graph.topmost_owners(), certain_owners }
    }

    /// Returns the application of a volume.
    #[must_use]
    pub fn of(&self, volume: &LocalVolume) -> Application {
        let (namespace, _) = volume.claim.split_once('/').unwrap_or_default();
        Application { namespace: namespace.to_owned(), owner: self.of_claim(&volume.claim).map(str::to_owned) }
    }

    /// Returns the application of a pod or a workload.
    #[must_use]
    pub fn of_object(&self, object: &Value) -> Application {
        Application { namespace: object.namespace().to_owned(), owner: self.owners.get(&id_of(object)).cloned() }
    }

    /// Returns the topmost owner of the PVC `NAMESPACE/NAME`.
    pub(crate) fn of_claim(&self, claim: &str) -> Option<&str> {
        self.owners.get(&(CLAIM.to_owned(), claim.to_owned())).map(String::as_str)
    }

    /// Like [`Self::of_claim`], without the guess that an image connects PVCs.
    pub(crate) fn certain_owner(&self, claim: &str) -> Option<&str> {
        self.certain_owners.get(&(CLAIM.to_owned(), claim.to_owned())).map(String::as_str)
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
    dependents: BTreeMap<Id, Vec<Id>>,
    owned: BTreeSet<Id>,
}

impl Graph {
    fn link(&mut self, owner: &Id, owned: &Id) {
        self.neighbors.entry(owner.clone()).or_default().push(owned.clone());
        self.neighbors.entry(owned.clone()).or_default().push(owner.clone());
        self.dependents.entry(owner.clone()).or_default().push(owned.clone());
        self.owned.insert(owned.clone());
    }

    fn link_owners(&mut self, object: &Value, counts: &dyn Fn(&Id) -> bool) {
        let owners = owners::references(object).map(|owner| id_beside(object, owner.kind(), owner.str_at(&["name"])));
        owners.filter(counts).for_each(|owner| self.link(&owner, &id_of(object)));
    }

    fn link_claims(&mut self, object: &Value, known: &BTreeSet<String>) {
        for claim in claims_used_by(object, known) {
            self.link(&id_of(object), &(CLAIM.to_owned(), claim));
        }
    }

    /// Names each connected set after one of its objects: an image, or else of those without an owner the one that owns
    /// most.
    fn topmost_owners(&self) -> BTreeMap<Id, String> {
        let mut starts = Vec::from_iter(&self.neighbors);
        starts.sort_by_key(|(id, neighbors)| {
            (id.0 != IMAGE, self.owned.contains(*id), std::cmp::Reverse(neighbors.len()))
        });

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

fn id_of(object: &Value) -> Id {
    id_beside(object, object.kind(), object.name())
}

/// An owner reference can hold text of any length, and each object of an application gets a copy of its name.
fn id_beside(object: &Value, kind: &str, name: &str) -> Id {
    let [kind, name] = [kind, name].map(|text| &text[..text.floor_char_boundary(NAME_BYTES_MAX)]);
    (kind.to_owned(), format!("{}/{name}", object.namespace()))
}

/// Returns a label of an object, or of the pods that it creates.
fn label<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    let values = [object, template_of(object)].map(|it| it.str_at(&["metadata", "labels", name]));
    values.into_iter().find(|value| !value.is_empty())
}

/// Charts put the release's name into the label `app.kubernetes.io/instance`, and older charts into `release`.
fn releases_of(object: &Value) -> impl Iterator<Item = &str> {
    let annotated = object["metadata"]["annotations"]["meta.helm.sh/release-name"].as_str();
    let older = if label(object, "heritage") == Some("Helm") { label(object, "release") } else { None };
    [annotated, label(object, "app.kubernetes.io/instance"), older].into_iter().flatten()
}

/// Returns `starts` with all that they own or mount, directly or not.
fn with_dependents(starts: &BTreeSet<Id>, objects: &[&Value], known: &BTreeSet<String>) -> BTreeSet<Id> {
    let mut found = BTreeSet::new();
    if starts.is_empty() {
        return found;
    }

    let mut graph = Graph::default();
    for object in objects {
        graph.link_owners(object, &|_| true);
        graph.link_claims(object, known);
    }

    let mut unvisited = Vec::from_iter(starts);
    while let Some(id) = unvisited.pop() {
        if found.insert(id.clone()) {
            unvisited.extend(graph.dependents.get(id).into_iter().flatten());
        }
    }
    found
}

/// Returns the template of a workload's pods, or null.
pub(crate) fn template_of(workload: &Value) -> &Value {
    workload["spec"].get("template").unwrap_or(&workload["spec"]["jobTemplate"]["spec"]["template"])
}

/// Returns those of the `known` PVCs that a pod or a workload uses, or that a StatefulSet has left by scaling down.
pub(crate) fn claims_used_by(object: &Value, known: &BTreeSet<String>) -> BTreeSet<String> {
    let volumes = template_of(object)["spec"]["volumes"].items().iter();
    let named = volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());

    let mut claims = claims_of(object);
    claims.extend(named.map(|name| format!("{}/{name}", object.namespace())));
    claims.retain(|claim| known.contains(claim));
    claims.extend(numbered_claims(object, known).into_iter().map(|(claim, _)| claim.clone()));
    claims
}

/// Returns `0`, and the ordinals of a StatefulSet for which `claims` has a PVC, as `NAMESPACE/NAME`.
#[must_use]
pub fn ordinals<'a>(workload: &Value, claims: &'a BTreeSet<String>) -> BTreeSet<&'a str> {
    numbered_claims(workload, claims).into_iter().map(|(_, ordinal)| ordinal).chain(["0"]).collect()
}

/// Returns the PVCs that come from the templates of a StatefulSet, each with its ordinal.
fn numbered_claims<'a>(workload: &Value, claims: &'a BTreeSet<String>) -> Vec<(&'a String, &'a str)> {
    let templates = BTreeSet::from_iter(workload["spec"]["volumeClaimTemplates"].items().iter().map(Value::name));
    templates.into_iter().flat_map(|template| numbered_claims_of(workload, template, claims)).collect()
}

fn numbered_claims_of<'a>(
    workload: &Value,
    template: &str,
    claims: &'a BTreeSet<String>,
) -> impl Iterator<Item = (&'a String, &'a str)> + use<'a> {
    let prefix = format!("{}/{template}-{}-", workload.namespace(), workload.name());
    let similar = claims.range(prefix.clone()..).map_while(move |claim| Some((claim, claim.strip_prefix(&prefix)?)));
    similar.filter(|(_, suffix)| suffix.parse::<u32>().is_ok())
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

    #[test]
    fn the_containers_that_mount_volumes_connect_them_by_their_repository() {
        let redis = "image redis in namespace shop";
        let workloads = [
            ("leader", "containers", "redis:7", "data", redis),
            ("follower", "containers", "docker.io/library/redis:8", "data", redis),
            ("uploads", "containers", "nginx", "data", "StatefulSet shop/uploads"),
            ("prepared", "initContainers", "redis", "data", "StatefulSet shop/prepared"),
            ("client", "containers", "redis", "config", "StatefulSet shop/client"),
            ("apart", "containers", "redis", "data", "application shop/cache"),
            ("wiki", "containers", "redis", "data", "release shop/wiki"),
            ("payroll", "containers", "redis", "data", "release shop/payroll"),
        ];

        let mut objects = Vec::new();
        for (name, list, image, mount, _) in workloads {
            let mut workload = object(&format!("StatefulSet {name}"), "", "");
            workload["spec"] = json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
            workload["spec"]["template"]["spec"][list] = json!([{"image": image, "volumeMounts": [{"name": mount}]}]);
            match name {
                "apart" => workload.set_meta("labels", json!({APPLICATION: "cache"})),
                "wiki" => workload.set_meta("annotations", json!({"meta.helm.sh/release-name": name})),
                "payroll" => workload.set_meta("labels", json!({"app.kubernetes.io/instance": name})),
                _ => {}
            }
            objects.push(workload);
            objects.extend([0, 1].map(|ordinal| object(&format!("{CLAIM} data-{name}-{ordinal}"), "", "")));
        }

        let mut pod = object("Pod bare", "", "named");
        pod["spec"]["volumes"][0]["name"] = json!("disk");
        pod["spec"]["containers"] = json!([{"image": "redis", "volumeMounts": [{"name": "disk"}]}]);
        objects.extend([pod, object(&format!("{CLAIM} named"), "", "")]);

        let applications = Applications::connect(&Vec::from_iter(&objects));
        assert_eq!(applications.of_claim("shop/named"), Some(redis));
        for (name, .., expected) in workloads {
            assert_eq!(applications.of_claim(&format!("shop/data-{name}-1")), Some(expected));
        }
    }

    #[test]
    fn a_release_connects_workloads_unless_the_user_labels_them() {
        let helm = json!({"annotations": {"meta.helm.sh/release-name": "blog"}});
        let instance = json!({"labels": {"app.kubernetes.io/instance": "blog"}});
        let apart = json!({"labels": {"app.kubernetes.io/instance": "blog", APPLICATION: "cache"}});
        let workloads = [
            ("helm", &helm, &Value::Null, "release shop/blog"),
            ("labelled", &Value::Null, &instance, "release shop/blog"),
            ("apart", &apart, &instance, "application shop/cache"),
            ("joined", &json!({"labels": {APPLICATION: "cache"}}), &Value::Null, "application shop/cache"),
            ("alone", &Value::Null, &Value::Null, "Job shop/alone"),
        ];

        let mut objects = Vec::new();
        for (name, own, of_parts, _) in workloads {
            let job = format!("Job {name}");
            let pod = object(&format!("Pod {name}"), &job, name);
            let claim = object(&format!("{CLAIM} {name}"), "", "");
            for (mut object, metadata) in [(object(&job, "", ""), own), (pod, of_parts), (claim, of_parts)] {
                object.set_meta("labels", metadata["labels"].clone());
                object.set_meta("annotations", metadata["annotations"].clone());
                objects.push(object);
            }
        }

        let applications = Applications::connect(&Vec::from_iter(&objects));
        for (name, .., expected) in workloads {
            assert_eq!(applications.of_claim(&format!("shop/{name}")), Some(expected));
        }
    }
}
