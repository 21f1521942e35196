//! Decides where the data of a PVC comes from when it is restored into a running cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_volumes::VolumeId;

use super::{full_name, is_deleting};
use crate::volumes::LocalVolume;

/// A bound PVC of the backup.
pub(super) struct Saved {
    pub claim: Value,
    pub volume: Value,
    /// Whether the backup has the files.
    pub has_data: bool,
}

/// The volumes that a node has.
pub(super) struct Disk {
    pub claims_dir: PathBuf,
    pub volumes: BTreeSet<VolumeId>,
}

/// The storage of the running cluster.
#[derive(Default)]
pub(super) struct Storage {
    /// By `NAMESPACE/NAME`.
    pub claims: BTreeMap<String, Value>,
    pub volumes: Vec<Value>,
    /// For each Node, its volumes or why they are not known.
    pub disks: BTreeMap<String, Result<Disk, String>>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action<'a> {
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

impl Storage {
    /// With `prefer_backup`, a missing PVC gets the backup's data even if newer data has survived.
    pub fn decide(&self, saved: &Saved, prefer_backup: bool) -> Action<'_> {
        match self.claims.get(&full_name(&saved.claim["metadata"])) {
            Some(_) if !saved.has_data => Action::Nothing,
            Some(claim) => self.decide_existing(saved, claim),
            None if prefer_backup && saved.has_data => Action::Unpack,
            None => self.decide_missing(saved),
        }
    }

    /// Returns whether the volume's node has reported its directory.
    pub fn has_directory(&self, volume: &LocalVolume) -> bool {
        matches!(self.disks.get(&volume.node), Some(Ok(disk)) if disk.volumes.contains(&VolumeId::Claim(volume.dir.clone())))
    }

    /// Returns the node and the name of any directory of the PV, unless its own node may still have the right one.
    pub fn find_copy(&self, volume: &LocalVolume) -> Option<(&str, &str)> {
        if matches!(self.disks.get(&volume.node), Some(Err(_))) {
            return None;
        }
        self.disks
            .iter()
            .find_map(|(node, disk)| Some((node.as_str(), volume.copies_among(&disk.as_ref().ok()?.volumes).pop()?)))
    }

    fn decide_existing<'a>(&'a self, saved: &Saved, claim: &'a Value) -> Action<'a> {
        let name = claim.str_at(&["spec", "volumeName"]);
        // A provisioner names a PV after its PVC's UID, and a restore does not.
        let is_provisioned = name.is_empty() || name.strip_prefix("pvc-") == Some(claim.uid());
        if is_provisioned && claim.uid() != saved.claim.uid() {
            return Action::Superseded;
        }

        match self.volume(name) {
            Some(volume) if !is_reserved_for(volume, claim) => Action::Superseded,
            Some(volume) if !self.has_lost_node(volume) => Action::Keep(volume),
            volume => Action::Move { claim, volume },
        }
    }

    fn decide_missing(&self, saved: &Saved) -> Action<'_> {
        let survivors = self.volumes.iter().filter(|volume| has_survived(volume, saved));
        let usable = survivors.filter(|volume| !saved.has_data || !self.has_lost_node(volume));
        if let Some(volume) = usable.max_by_key(|volume| volume.meta_str("creationTimestamp")) {
            return Action::Rebind(volume);
        }

        let has_directory = LocalVolume::of(&saved.volume).is_some_and(|volume| self.find_copy(&volume).is_some());
        let is_adoptable = has_directory || (!saved.has_data && is_retained(&saved.volume));
        if is_adoptable && self.volume(saved.volume.name()).is_none() {
            Action::Adopt
        } else if saved.has_data {
            Action::Unpack
        } else {
            Action::Empty
        }
    }

    fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.iter().find(|volume| volume.name() == name)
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
    is_own && !is_deleting(volume) && (is_retained(volume) || owner["uid"].is_null())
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
    use crate::volumes::tests::volume;

    /// `facts` are words that say what the cluster and the backup have.
    fn decide(facts: &str) -> String {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let claim = |uid: &str, volume: &str| json!({"metadata": {"namespace": "shop", "name": "a", "uid": uid}, "spec": {"volumeName": volume}});
        let saved = Saved { claim: claim("old", "pv-a"), volume: volume("a", "one"), has_data: has("data") };

        let mut current = saved.volume.clone();
        current["spec"]["persistentVolumeReclaimPolicy"] = json!(if has("retain") { "Retain" } else { "Delete" });
        current["spec"]["claimRef"]["namespace"] = json!(if has("taken") { "other" } else { "shop" });
        current["spec"]["claimRef"]["uid"] = json!((!has("unbound")).then_some("old"));
        let volumes = has("directory").then(|| VolumeId::Claim("pv-a_shop_a".to_owned())).into_iter().collect();
        let mut storage = Storage::default();
        storage.volumes.extend(has("pv").then_some(current));
        storage.disks.extend(has("node").then(|| ("one".to_owned(), Ok(Disk { claims_dir: PathBuf::new(), volumes }))));
        storage.disks.extend(has("down").then(|| ("one".to_owned(), Err(String::new()))));
        storage.claims.extend(has("pvc").then(|| ("shop/a".to_owned(), saved.claim.clone())));
        storage.claims.extend(has("new-pvc").then(|| ("shop/a".to_owned(), claim("new", "pvc-new"))));

        format!("{:?}", storage.decide(&saved, has("prefer"))).chars().take_while(char::is_ascii_alphabetic).collect()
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
            ("data pv pvc taken", "Superseded"),
            ("pv pvc", "Nothing"),
            ("data node new-pvc", "Superseded"),
        ] {
            assert_eq!(decide(facts), expected, "{facts}");
        }
    }
}
