//! Decides where the data of a PVC comes from when it is restored into a running cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use coracle_api_meta::fnv;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use jiff::Timestamp;

use crate::item::full_name;
use crate::local_volume::{LocalVolume, claims_of};

/// A bound PVC of the backup.
pub(crate) struct Saved {
    pub claim: Value,
    pub volume: Value,
    /// Whether the backup has the files.
    pub has_data: bool,
    /// When the backup was begun.
    pub taken: Timestamp,
}

impl Saved {
    pub fn key(&self) -> String {
        full_name(&self.claim["metadata"])
    }

    /// Returns how the names of the PVs begin that are filled from this backup, so that a later attempt knows them.
    pub fn copy_prefix(&self) -> String {
        format!("pvc-{:08x}-", fnv::hash32(&[&self.taken.as_nanosecond().to_le_bytes(), self.claim.uid().as_bytes()]))
    }

    /// Returns the name of such a PV. Nodes recognize a volume's directory by the form `pvc-UUID`.
    pub fn copy_name(&self, seed: u64) -> String {
        let seed = seed.to_le_bytes();
        let parts = [&seed, self.claim.uid().as_bytes()];
        let digits = format!("{:016x}{:08x}", fnv::hash64(&parts), fnv::hash32(&parts));
        format!("{}{}-{}-{}-{}", self.copy_prefix(), &digits[..4], &digits[4..8], &digits[8..12], &digits[12..])
    }

    /// Returns the name of the PV that the PVC gets when its namespace is replaced.
    pub fn replacement_name(&self, seed: u64) -> String {
        if self.has_data { self.copy_name(seed) } else { self.volume.name().to_owned() }
    }
}

/// The volumes that a node has.
#[derive(Debug, Default)]
pub struct Disk {
    /// The directory that holds those of PVCs.
    pub claims_dir: PathBuf,
    /// Their names, each with the time of its last write if the node was asked for that.
    pub dirs: BTreeMap<String, Option<Timestamp>>,
    /// The names of the volumes of containers.
    pub container_volumes: BTreeSet<String>,
}

impl Disk {
    /// Returns the copies of a PV on this disk of `node`, other than the one that the PV names.
    #[must_use]
    pub fn leftovers(&self, node: &str, volume: &LocalVolume) -> Vec<Leftover> {
        let copies = self.dirs.range(format!("{}_", volume.name)..).take_while(|(dir, _)| volume.owns(dir));
        let others = copies.filter(|(dir, _)| node != volume.node || **dir != volume.dir);
        others.map(|(dir, time)| Leftover { node: node.to_owned(), dir: dir.clone(), written: *time }).collect()
    }
}

/// A copy of a volume that a move has left.
#[derive(Debug)]
pub struct Leftover {
    /// The node that has it.
    pub node: String,
    /// The name of its directory.
    pub dir: String,
    /// Its last write, by that node's clock. `None` if it cannot be read.
    pub written: Option<Timestamp>,
}

impl Leftover {
    /// Returns the latest of some copies, unless the backup has the volume's data from a later time, `saved`.
    #[must_use]
    pub fn choose(copies: Vec<Self>, saved: Option<Timestamp>) -> Option<Self> {
        let candidates = copies.into_iter().filter(|copy| !saved.is_some_and(|taken| copy.is_older_than(taken)));
        candidates.max_by_key(|copy| copy.written)
    }

    /// Leaves the choice to the user: the node's clock may be wrong, and the copy may be a worker's invention.
    #[must_use]
    pub fn advice(&self, volume: &LocalVolume, taken: Timestamp) -> String {
        let (namespace, name) = volume.claim.split_once('/').unwrap_or_default();
        let command = format!("coracle volume move {name} -n {namespace} --to {}", self.node);
        format!(
            "its directory is missing, but a move has left {}: take it with `{command}`, or move it away and restore --volumes",
            self.describe(taken)
        )
    }

    /// Says where it is, and how it compares with a backup from the time `taken`.
    #[must_use]
    pub fn describe(&self, taken: Timestamp) -> String {
        let age = if self.is_older_than(taken) { "is older" } else { "may be newer" };
        let written = self.written.map_or_else(|| "an unknown time".to_owned(), |time| format!("{time:.0}"));
        let Self { dir, node, .. } = self;
        format!("{dir} on node {node}, which {age} than the backup of {taken:.0} (last written at {written})")
    }

    fn is_older_than(&self, taken: Timestamp) -> bool {
        self.written.is_some_and(|written| written < taken)
    }
}

/// The storage of the running cluster, and what decides where a volume can go.
#[derive(Debug, Default)]
pub struct Storage {
    /// The PVCs, by `NAMESPACE/NAME`.
    pub claims: BTreeMap<String, Value>,
    /// The PVs.
    pub volumes: Vec<Value>,
    /// For each Node, its volumes or why they are not known.
    pub disks: BTreeMap<String, Result<Disk, String>>,
    /// The Nodes.
    pub nodes: Vec<Value>,
    /// The Namespaces.
    pub namespaces: Vec<Value>,
    /// The pods of all namespaces.
    pub pods: Vec<Value>,
    /// The workloads of all namespaces, with the custom resources that may own them.
    pub workloads: Vec<Value>,
}

/// Where the data of a PVC comes from.
#[derive(Debug, PartialEq)]
pub(crate) enum Origin<'a> {
    /// The PVC exists, and the backup has nothing for it.
    Nothing,
    /// The PVC exists with this PV. It gets the backup's data only if its directory is missing.
    Keep(&'a Value),
    /// The PVC exists, but its PV or that one's Node does not.
    Move { claim: &'a Value, volume: Option<&'a Value> },
    /// Another PVC of that name was created since, with a volume of its own.
    Superseded,
    /// The new PVC gets this PV, which has outlived the old one.
    Rebind(&'a Value),
    /// The PV is created as it was, for data that has outlived it.
    Adopt,
    /// A new PV gets the backup's data.
    Unpack,
    /// The data is nowhere.
    Empty,
}

/// A [`Storage`] with indexes, so that no decision about one PVC looks at all the others.
pub(crate) struct Indexed<'s> {
    storage: &'s Storage,
    volumes_by_name: BTreeMap<&'s str, &'s Value>,
    volumes_by_claim: BTreeMap<String, Vec<&'s Value>>,
    pods_by_claim: BTreeMap<String, Vec<&'s Value>>,
}

impl std::ops::Deref for Indexed<'_> {
    type Target = Storage;

    fn deref(&self) -> &Storage {
        self.storage
    }
}

impl<'s> Indexed<'s> {
    pub(crate) fn new(storage: &'s Storage) -> Self {
        let mut volumes_by_claim = BTreeMap::<_, Vec<_>>::new();
        for volume in &storage.volumes {
            volumes_by_claim.entry(full_name(&volume["spec"]["claimRef"])).or_default().push(volume);
        }

        let mut pods_by_claim = BTreeMap::<_, Vec<_>>::new();
        for pod in &storage.pods {
            claims_of(pod).into_iter().for_each(|claim| pods_by_claim.entry(claim).or_default().push(pod));
        }

        let volumes_by_name = storage.volumes.iter().map(|volume| (volume.name(), volume)).collect();
        Self { storage, volumes_by_name, volumes_by_claim, pods_by_claim }
    }

    /// Returns the pods that use the PVC `NAMESPACE/NAME`.
    pub(crate) fn pods_of(&self, claim: &str) -> &[&'s Value] {
        self.pods_by_claim.get(claim).map_or(&[], Vec::as_slice)
    }

    /// Returns the PVs that are or were reserved for a PVC.
    fn volumes_of(&self, saved: &Saved) -> impl Iterator<Item = &Value> + use<'_, 's> {
        let reserved = self.volumes_by_claim.get(&saved.key()).into_iter().flatten().map(|volume| &**volume);
        reserved.chain(self.volume(saved.volume.name()))
    }

    /// With `prefer_backup`, a missing PVC gets the backup's data even if newer data has survived.
    pub(crate) fn decide(&self, saved: &Saved, prefer_backup: bool) -> Origin<'_> {
        match self.claims.get(&full_name(&saved.claim["metadata"])) {
            Some(_) if !saved.has_data => Origin::Nothing,
            Some(claim) => self.decide_existing(saved, claim),
            None if prefer_backup && saved.has_data => {
                let is_left = |volume: &&Value| self.is_unused_copy(saved, volume) && !self.has_lost_node(volume);
                self.volumes_of(saved).find(is_left).map_or(Origin::Unpack, Origin::Rebind)
            }
            None => self.decide_missing(saved),
        }
    }

    /// Like [`Self::decide`], for a PVC that must not get the data that it had until its namespace was replaced.
    pub(crate) fn decide_replaced(&self, saved: &Saved, seed: u64) -> Origin<'_> {
        match self.replacement(saved, seed) {
            _ if self.claims.contains_key(&saved.key()) => self.decide(saved, false),
            Some(volume) => Origin::Rebind(volume),
            None if saved.has_data => Origin::Unpack,
            None => self.decide_missing(saved),
        }
    }

    /// Returns the PV of [`Saved::replacement_name`], if it waits for its PVC.
    pub(crate) fn replacement(&self, saved: &Saved, seed: u64) -> Option<&Value> {
        let volume = self.volume(&saved.replacement_name(seed))?;
        let is_waiting = is_retained(volume) || volume["spec"]["claimRef"]["uid"].is_null();
        let has_data = saved.has_data || !(self.has_lost_directory(volume) || self.has_lost_node(volume));
        (is_waiting && has_data && is_reserved_for(volume, &saved.claim) && !volume.is_deleting()).then_some(volume)
    }

    pub(crate) fn disk(&self, node: &str) -> Result<&Disk, &str> {
        self.disks.get(node).ok_or("it is not in the cluster")?.as_ref().map_err(String::as_str)
    }

    /// Returns whether the volume's node has reported its directory.
    pub(crate) fn has_directory(&self, volume: &LocalVolume) -> bool {
        self.disk(&volume.node).is_ok_and(|disk| disk.dirs.contains_key(&volume.dir))
    }

    /// Returns the `local-path` volume that the cluster's PVC `NAMESPACE/NAME` is bound to.
    pub(crate) fn local_volume_of(&self, name: &str) -> Option<LocalVolume> {
        let claim = self.claims.get(name)?;
        let volume = self.volume(claim.str_at(&["spec", "volumeName"]))?;
        LocalVolume::of(volume).filter(|local| local.claim == name)
    }

    /// Returns whether a PVC has no data unless it gets the backup's.
    pub(crate) fn needs_data(&self, saved: &Saved, origin: &Origin<'_>) -> bool {
        match origin {
            Origin::Keep(volume) | Origin::Rebind(volume) => saved.has_data && self.has_lost_data(saved, volume),
            Origin::Move { .. } | Origin::Unpack => true,
            Origin::Nothing | Origin::Superseded | Origin::Adopt | Origin::Empty => false,
        }
    }

    /// Returns whether a PVC has data that may have been written since the backup.
    pub(crate) fn has_newer_data(&self, saved: &Saved, origin: &Origin<'_>) -> bool {
        match origin {
            Origin::Keep(volume) | Origin::Rebind(volume) => {
                !self.has_lost_data(saved, volume) && !self.is_unused_copy(saved, volume)
            }
            Origin::Nothing | Origin::Superseded => {
                self.claims.get(&saved.key()).is_some_and(|it| self.may_have_data(it))
            }
            Origin::Adopt => true,
            Origin::Move { .. } | Origin::Unpack | Origin::Empty => false,
        }
    }

    /// Returns a retained PV of a later PVC with the same name, as `--replace` leaves one beside the backup's PVC.
    pub(crate) fn newer_retained_volume(&self, saved: &Saved) -> Option<&Value> {
        let bound = self.claims.get(&saved.key())?.str_at(&["spec", "volumeName"]);
        self.volumes_of(saved).find(|volume| {
            let is_newer =
                volume.meta_str("creationTimestamp").parse().is_ok_and(|time: Timestamp| time >= saved.taken);
            let has_data = !self.has_lost_directory(volume) && !self.has_lost_node(volume);
            volume.name() != bound && is_newer && is_retained(volume) && has_data
        })
    }

    pub(crate) fn leftovers(&self, volume: &LocalVolume) -> Vec<Leftover> {
        let disks = self.disks.iter().filter_map(|(node, disk)| Some((node, disk.as_ref().ok()?)));
        disks.flat_map(|(node, disk)| disk.leftovers(node, volume)).collect()
    }

    /// Returns a copy that may be better than the backup's, unless the PV's own node may still have the right one.
    pub(crate) fn find_copy(&self, saved: &Saved, volume: &LocalVolume) -> Option<Leftover> {
        if matches!(self.disks.get(&volume.node), Some(Err(_))) {
            return None;
        }
        Leftover::choose(self.leftovers(volume), saved.has_data.then_some(saved.taken))
    }

    /// Returns whether a PVC of the cluster has a volume that is not known to be lost.
    pub(crate) fn may_have_data(&self, claim: &Value) -> bool {
        let volume = self.volume(claim.str_at(&["spec", "volumeName"]));
        volume.is_some_and(|volume| !self.has_lost_directory(volume) && !self.has_lost_node(volume))
    }

    fn has_lost_data(&self, saved: &Saved, volume: &Value) -> bool {
        self.has_lost_directory(volume) && LocalVolume::of(volume).and_then(|it| self.find_copy(saved, &it)).is_none()
    }

    fn has_lost_directory(&self, volume: &Value) -> bool {
        LocalVolume::of(volume).is_some_and(|volume| self.disk(&volume.node).is_ok() && !self.has_directory(&volume))
    }

    /// Returns whether an earlier attempt has created the PV, and has ended before any pod used it.
    fn is_unused_copy(&self, saved: &Saved, volume: &Value) -> bool {
        if !volume.name().starts_with(&saved.copy_prefix()) || volume.is_deleting() {
            return false;
        }

        let key = saved.key();
        match self.claims.contains_key(&key) {
            true => self.pods_of(&key).is_empty(),
            false => is_reserved_for(volume, &saved.claim) && volume["spec"]["claimRef"]["uid"].is_null(),
        }
    }

    fn decide_existing<'a>(&'a self, saved: &Saved, claim: &'a Value) -> Origin<'a> {
        let name = claim.str_at(&["spec", "volumeName"]);
        // A provisioner names a PV after its PVC's UID, and a restore does not.
        let is_provisioned = name.is_empty() || name.strip_prefix("pvc-") == Some(claim.uid());
        if is_provisioned && claim.uid() != saved.claim.uid() {
            return Origin::Superseded;
        }

        match self.volume(name) {
            Some(volume) if !is_reserved_for(volume, claim) => Origin::Superseded,
            Some(volume) if !self.has_lost_node(volume) => Origin::Keep(volume),
            volume => Origin::Move { claim, volume },
        }
    }

    fn decide_missing(&self, saved: &Saved) -> Origin<'_> {
        let survivors = self.volumes_of(saved).filter(|volume| has_survived(volume, saved));
        let usable = survivors.filter(|volume| !saved.has_data || !self.has_lost_node(volume));
        if let Some(volume) = usable.max_by_key(|volume| volume.meta_str("creationTimestamp")) {
            return Origin::Rebind(volume);
        }

        let has_directory = LocalVolume::of(&saved.volume)
            .is_some_and(|volume| self.has_directory(&volume) || self.find_copy(saved, &volume).is_some());
        let is_adoptable = has_directory || (!saved.has_data && is_retained(&saved.volume));
        if is_adoptable && self.volume(saved.volume.name()).is_none() {
            Origin::Adopt
        } else if saved.has_data {
            Origin::Unpack
        } else {
            Origin::Empty
        }
    }

    fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes_by_name.get(name).copied()
    }

    fn has_lost_node(&self, volume: &Value) -> bool {
        LocalVolume::of(volume).is_some_and(|volume| !self.disks.contains_key(&volume.node))
    }
}

/// Returns whether a PV is that of the backup or a later one of the same PVC, and is not about to be reclaimed.
fn has_survived(volume: &Value, saved: &Saved) -> bool {
    let owner = &volume["spec"]["claimRef"];
    let is_same = volume.name() == saved.volume.name();
    let is_later = volume.meta_str("creationTimestamp") > saved.volume.meta_str("creationTimestamp");
    let is_own = if owner.is_null() { is_same } else { is_reserved_for(volume, &saved.claim) && (is_same || is_later) };
    is_own && !volume.is_deleting() && (is_retained(volume) || owner["uid"].is_null())
}

fn is_reserved_for(volume: &Value, claim: &Value) -> bool {
    full_name(&volume["spec"]["claimRef"]) == full_name(&claim["metadata"])
}

fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::fixtures::volume;

    /// `facts` are words that say what the cluster and the backup have.
    fn decide(facts: &str) -> String {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let claim = |uid: &str, volume: &str| json!({"metadata": {"namespace": "shop", "name": "a", "uid": uid}, "spec": {"volumeName": volume}});
        let saved = Saved {
            claim: claim("old", "pv-a"),
            volume: volume("a", "one"),
            has_data: has("data"),
            taken: Timestamp::UNIX_EPOCH,
        };

        let mut current = saved.volume.clone();
        current["spec"]["persistentVolumeReclaimPolicy"] = json!(if has("retain") { "Retain" } else { "Delete" });
        current["spec"]["claimRef"]["namespace"] = json!(if has("taken") { "other" } else { "shop" });
        current["spec"]["claimRef"]["uid"] = json!((!has("unbound")).then_some("old"));
        if has("copy") {
            current.set_meta("name", saved.copy_prefix());
        }

        let mut dirs = BTreeMap::from_iter(has("directory").then(|| ("pv-a_shop_a".to_owned(), None)));
        for (fact, time) in [("older", Some(Timestamp::MIN)), ("newer", Some(Timestamp::MAX)), ("undated", None)] {
            dirs.extend(has(fact).then(|| (format!("pv-a_shop_a+{fact}"), time)));
        }
        let mut storage = Storage::default();
        storage.volumes.extend(has("pv").then_some(current));
        storage.disks.extend(has("node").then(|| ("one".to_owned(), Ok(Disk { dirs, ..Disk::default() }))));
        storage.disks.extend(has("down").then(|| ("one".to_owned(), Err(String::new()))));
        storage.claims.extend(has("pvc").then(|| ("shop/a".to_owned(), saved.claim.clone())));
        storage.claims.extend(has("new-pvc").then(|| ("shop/a".to_owned(), claim("new", "pvc-new"))));

        format!("{:?}", Indexed::new(&storage).decide(&saved, has("prefer")))
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect()
    }

    #[test]
    fn data_that_has_survived_wins_unless_the_user_asks() {
        for (facts, expected) in [
            ("data node", "Unpack"),
            ("node", "Empty"),
            ("data node directory pv", "Unpack"),
            ("data node directory pv retain", "Rebind"),
            ("data down pv retain", "Rebind"),
            ("data node pv unbound", "Rebind"),
            ("data node directory pv retain prefer", "Unpack"),
            ("node directory pv retain prefer", "Rebind"),
            ("data node directory pv retain taken", "Unpack"),
            ("data pv retain", "Unpack"),
            ("data node directory", "Adopt"),
            ("data node directory pv pvc prefer", "Keep"),
            ("data down pv pvc", "Keep"),
            ("data pv pvc", "Move"),
            ("data pvc", "Move"),
            ("data node older", "Unpack"),
            ("node older", "Adopt"),
            ("data node older newer", "Adopt"),
            ("data node undated", "Adopt"),
            ("data node pv copy unbound prefer", "Rebind"),
            ("data node pv copy retain prefer", "Unpack"),
            ("data pv pvc taken", "Superseded"),
            ("pv pvc", "Nothing"),
            ("data node new-pvc", "Superseded"),
        ] {
            assert_eq!(decide(facts), expected, "{facts}");
        }
    }
}
