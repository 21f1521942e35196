//! Generates a cluster with one namespace, its backup, and what has happened to it since.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use coracle_api_meta::fnv;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

use crate::fixtures::{object, volume};
use crate::item::{CLAIMS, Key, NODES, PODS, VOLUMES};
use crate::local_volume::move_to;
use crate::namespace::Present;
use crate::volumes::Contents;
use crate::{Disk, Item, Storage};

pub type Objects = BTreeMap<Key, Item>;

/// The kinds from the topmost owner down to the one that controls the pods.
const SHAPES: [&[&str]; 5] =
    [&["StatefulSet"], &["Cluster"], &["Cluster", "StatefulSet"], &["Deployment", "ReplicaSet"], &[]];

#[derive(Default)]
pub struct World {
    pub backup: Contents,
    pub present: Objects,
    /// The names of the PVs whose directories exist.
    data: BTreeSet<String>,
    /// The workload `wINDEX` has the PVCs `d-wINDEX-ORDINAL`.
    workloads: Vec<Workload>,
    random: u64,
    last_uid: u32,
}

#[derive(Clone)]
struct Workload {
    shape: &'static [&'static str],
    application: String,
    /// The labels and annotations by which it belongs to that application.
    metadata: Value,
    /// Whether its controller deletes the PVCs beyond its replicas.
    deletes_claims: bool,
    owns_claims: bool,
    replicas: usize,
    revision: usize,
}

pub fn of<'a>(objects: &'a Objects, collection: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.values().filter(move |item| item.collection == collection).map(|item| &item.value)
}

impl World {
    pub fn generate(seed: u64) -> Self {
        let mut world = Self { random: seed, ..Self::default() };
        world.apply("Namespace shop", None, json!({}));
        world.apply("Node one", None, json!({"status": {"allocatable": {"pods": "99"}}}));
        let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "clusters.example.com", "uid": "crd"}});
        world.insert(Item::new("apiextensions.k8s.io/customresourcedefinitions", crd));
        for _ in 0..=world.below(4) {
            world.add_workload();
        }

        let mut saved = world.present.clone();
        if let ([kind, ..], 0) = (world.workloads[0].shape, seed % 4) {
            // The backup has a scale-down that its user took back before the controller acted.
            saved.get_mut(&key(&format!("{kind} w0"))).expect("the workload").value["spec"]["replicas"] = json!(0);
        }
        world.backup.items = saved.into_values().collect();
        world.backup.volumes = world.data.clone();
        for _ in 0..=world.below(8) {
            world.change();
        }
        world
    }

    pub fn has_data(&self, volume: &Value) -> bool {
        self.data.contains(volume.name())
    }

    pub fn application_of(&self, claim: &str) -> &str {
        &self.workloads[parse(claim).0].application
    }

    /// Returns whether the garbage collector or the PVC's own controller deletes it, given these objects.
    pub fn is_deleted_by_controller(&self, claim: &Value, objects: &Objects) -> bool {
        let (index, ordinal) = parse(claim.name());
        let workload = &self.workloads[index];
        let root = workload.shape.first().and_then(|kind| objects.get(&key(&format!("{kind} w{index}"))));
        let is_surplus = root.is_some_and(|root| root.value["spec"]["replicas"].as_u64() <= Some(ordinal));

        let owner = claim["metadata"]["ownerReferences"][0]["uid"].as_str();
        (is_surplus && workload.deletes_claims)
            || owner.is_some_and(|uid| objects.values().all(|it| it.value.uid() != uid))
    }

    /// Returns what a restore reads from the running cluster.
    pub fn observe(&self) -> Present {
        let all = |collection| Vec::from_iter(of(&self.present, collection).cloned());
        let dirs = self.data.iter().map(|name| (format!("{name}_"), None)).collect();
        let storage = Storage {
            claims: all(CLAIMS).into_iter().map(|claim| (format!("shop/{}", claim.name()), claim)).collect(),
            volumes: all(VOLUMES),
            disks: [("one".to_owned(), Ok(Disk { dirs, ..Disk::default() }))].into(),
            nodes: all(NODES),
            pods: all(PODS),
            workloads: ["apps/statefulsets", "apps/deployments", "apps/replicasets", "example.com/clusters"]
                .map(all)
                .concat(),
            ..Storage::default()
        };
        let objects = self.present.iter().map(|(key, item)| (key.clone(), Ok(item.value.clone()))).collect();
        Present { objects, storage, ..Present::default() }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = fnv::hash64(&[&self.random.to_le_bytes(), b"next"]);
        (self.random >> 32) as usize % end
    }

    fn add_workload(&mut self) {
        let index = self.workloads.len();
        let release = format!("release-{}", self.below(2));
        let shape = SHAPES[self.below(SHAPES.len())];
        let (application, metadata) = match self.below(4) {
            0 => (release.clone(), json!({"annotations": {"meta.helm.sh/release-name": release}})),
            1 => (release.clone(), json!({"labels": {"app.kubernetes.io/instance": release}})),
            2 => (
                "own".to_owned(),
                json!({"labels": {"app.kubernetes.io/instance": release, "coracle.local/application": "own"}}),
            ),
            _ => (format!("w{index}"), json!({})),
        };

        let is_stateful = matches!(shape, ["StatefulSet" | "Cluster", ..]);
        let deletes_claims = is_stateful && self.below(2) == 0;
        let owns_claims = is_stateful && self.below(2) == 0;
        let replicas = if is_stateful { 1 + self.below(3) } else { 1 };
        self.workloads.push(Workload {
            shape,
            application,
            metadata,
            deletes_claims,
            owns_claims,
            replicas,
            revision: 0,
        });
        self.reconcile(index);
    }

    fn change(&mut self) {
        let index = self.below(self.workloads.len());
        let ordinal = self.below(2);
        let claim = key(&format!("PersistentVolumeClaim d-w{index}-{ordinal}"));
        let volume = self.present.get(&claim).map_or("", |it| it.value.str_at(&["spec", "volumeName"])).to_owned();
        let prefix = format!("w{index}");

        match self.below(10) {
            0 => self.add_workload(),
            1 | 2 if matches!(self.workloads[index].shape, ["StatefulSet" | "Cluster", ..]) => {
                self.workloads[index].replicas = self.below(5);
                self.reconcile(index);
            }
            1..=3 => {
                self.workloads[index].revision += 1;
                self.present.retain(|key, it| key.collection != PODS || !it.value.name().starts_with(&prefix));
                self.reconcile(index);
            }
            4 => {
                self.present.retain(|_, item| !item.value.name().starts_with(&prefix));
                for item in self.present.values_mut().filter(|item| item.value.name().contains(&prefix)) {
                    item.value.remove_meta("ownerReferences");
                }
            }
            choice @ 5..=7 => {
                if let (6 | 7, Some(volume)) = (choice, self.present.get_mut(&Key::new(VOLUMES, &volume))) {
                    volume.value["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
                }
                self.present.remove(&key(&format!("Pod w{index}-{ordinal}")));
                self.delete_claim(&claim);
                if self.below(2) == 0 {
                    self.reconcile(index);
                }
            }
            _ => _ = self.data.remove(&volume),
        }
    }

    /// Does what the user and the controllers of a workload would.
    fn reconcile(&mut self, index: usize) {
        let Workload { shape, metadata, replicas, revision, deletes_claims, owns_claims, .. } =
            self.workloads[index].clone();
        let data = json!({"pod": format!("w{index}-0"), "revision": revision.to_string()});
        self.apply(&format!("ConfigMap w{index}"), None, json!({"data": data}));

        let mut owner = None;
        for kind in shape {
            let mut spec = json!({"replicas": replicas, "template": {"metadata": {"name": revision.to_string()}}});
            if *kind == "StatefulSet" {
                spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "d"}}]);
                spec["persistentVolumeClaimRetentionPolicy"] =
                    json!({"whenScaled": deletes_claims.then_some("Delete")});
            }
            let id =
                if *kind == "ReplicaSet" { format!("{kind} w{index}-r{revision}") } else { format!("{kind} w{index}") };
            let own = if owner.is_none() { metadata.clone() } else { json!({}) };
            owner = Some(self.apply(&id, owner.as_ref(), json!({"metadata": own, "spec": spec})));
        }

        for ordinal in 0..5 {
            let pod = format!("Pod w{index}-{ordinal}");
            let claim = format!("d-w{index}-{ordinal}");
            if ordinal < replicas {
                let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": claim}}]);
                let own = if owner.is_none() { metadata.clone() } else { json!({}) };
                self.apply(
                    &pod,
                    owner.as_ref(),
                    json!({"metadata": own, "spec": {"nodeName": "one", "containers": [], "volumes": volumes}}),
                );
                self.provision(index, &claim, if owns_claims { owner.as_ref() } else { None });
            } else {
                self.present.remove(&key(&pod));
                if deletes_claims {
                    self.delete_claim(&key(&format!("PersistentVolumeClaim {claim}")));
                }
            }
        }
    }

    fn provision(&mut self, index: usize, name: &str, owner: Option<&Value>) {
        let id = format!("PersistentVolumeClaim {name}");
        if self.present.contains_key(&key(&id)) {
            return;
        }

        // A PVC that the backup lacks may outlive all that connects it, and then only its own labels can tell.
        let Workload { metadata, application, shape, .. } = &self.workloads[index];
        let mut own = if self.backup.items.is_empty() { json!({}) } else { metadata.clone() };
        if *shape == ["Cluster"] && application.starts_with('w') {
            own = json!({"labels": {"app.kubernetes.io/instance": application}});
        }

        let volume_name = format!("pvc-u{:07}", self.last_uid + 1);
        let claim = self.apply(&id, owner, json!({"metadata": own, "spec": {"volumeName": volume_name}}));
        let mut volume = volume(name, "one");
        volume.set_meta("name", volume_name.as_str());
        volume.set_meta("uid", volume_name.as_str());
        volume.set_meta("creationTimestamp", volume_name.as_str());
        volume["spec"]["claimRef"]["uid"] = claim["uid"].clone();
        volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
        move_to(&mut volume, Path::new(&format!("/volumes/{volume_name}_")), "one");
        self.insert(Item::new(VOLUMES, volume));
        self.data.insert(volume_name);
    }

    fn delete_claim(&mut self, key: &Key) {
        let Some(claim) = self.present.remove(key) else { return };
        let volume = Key::new(VOLUMES, claim.value.str_at(&["spec", "volumeName"]));
        if self.present[&volume].value["spec"]["persistentVolumeReclaimPolicy"] == "Delete" {
            self.present.remove(&volume);
            self.data.remove(&volume.name);
        }
    }

    /// Creates or updates the object `KIND NAME`. Returns an owner reference to it.
    fn apply(&mut self, id: &str, owner: Option<&Value>, content: Value) -> Value {
        let mut item = object(id, "", content);
        self.last_uid += 1;
        let existing = self.present.get(&item.key()).map(|it| it.value.uid().to_owned());
        item.value.set_meta("uid", existing.unwrap_or(format!("u{:07}", self.last_uid)));
        if let Some(owner) = owner {
            item.value.set_meta("ownerReferences", json!([owner]));
        }

        let reference =
            json!({"kind": item.value.kind(), "name": item.value.name(), "uid": item.value.uid(), "controller": true});
        self.insert(item);
        reference
    }

    fn insert(&mut self, item: Item) {
        self.present.insert(item.key(), item);
    }
}

fn key(id: &str) -> Key {
    object(id, "", json!({})).key()
}

/// Returns the index of a PVC's workload, and its ordinal.
fn parse(claim: &str) -> (usize, u64) {
    let (index, ordinal) = claim.trim_start_matches("d-w").split_once('-').expect("two numbers");
    (index.parse().expect("an index"), ordinal.parse().expect("an ordinal"))
}
