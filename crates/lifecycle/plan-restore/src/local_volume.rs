//! Recognizes the PersistentVolumes of `local-path`, and changes their place.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::{LOCAL_PATH_PROVISIONER, VOLUME_MOVE};

/// The label by which a PV selects its node.
pub const HOST_NAME: &str = "kubernetes.io/hostname";

/// A PersistentVolume of `local-path`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVolume {
    /// The PV's name.
    pub name: String,
    /// The node that has its files.
    pub node: String,
    /// The name of its directory, which is all that is believed of its path.
    pub dir: String,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// In bytes.
    pub capacity: u64,
}

impl LocalVolume {
    /// Returns `None` for any other PV.
    pub fn of(volume: &Value) -> Option<Self> {
        let name = volume.name();
        let spec = &volume["spec"];
        let provisioner = volume.str_at(&["metadata", "annotations", "pv.kubernetes.io/provisioned-by"]);
        let dir = Path::new(spec["local"]["path"].as_str()?).file_name()?.to_str()?;
        let term = spec.pointer("/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0")?;
        let is_ours = provisioner == LOCAL_PATH_PROVISIONER && dir.starts_with(&format!("{name}_"));
        let capacity = coracle_api_meta::Quantity::parse(spec.str_at(&["capacity", "storage"])).ok();
        let local = Self {
            name: name.to_owned(),
            node: term["values"][0].as_str()?.to_owned(),
            dir: dir.to_owned(),
            claim: format!("{}/{}", spec.str_at(&["claimRef", "namespace"]), spec.str_at(&["claimRef", "name"])),
            capacity: capacity.and_then(|size| size.value().try_into().ok()).unwrap_or(0),
        };
        let is_node = coracle_api_meta::names::is_dns1123_subdomain(&local.node).is_empty();
        (is_ours && is_node && term["key"] == HOST_NAME).then_some(local)
    }

    /// Returns whether a directory belongs to this PV. Each move gives the directory a new name.
    pub fn owns(&self, dir: &str) -> bool {
        dir.strip_prefix(&self.name).is_some_and(|rest| rest.starts_with('_'))
    }
}

/// Returns whether a PV has the record of a move.
pub fn has_move(volume: &Value) -> bool {
    !volume["metadata"]["annotations"][VOLUME_MOVE].is_null()
}

/// Returns the node to which each PV was about to follow another of its pods. The PVs of a move switch one after the
/// other, so a backup can find them on two nodes, where no pod could use both.
pub(crate) fn destinations<'a>(volumes: impl Iterator<Item = &'a Value>) -> BTreeMap<String, String> {
    let mut nodes = BTreeMap::new();
    for volume in volumes {
        let record = coracle_json::from_str::<Value>(volume.str_at(&["metadata", "annotations", VOLUME_MOVE]));
        let (Ok(record), Some(local)) = (record, LocalVolume::of(volume)) else { continue };
        if record["phase"] == "Switched" {
            let others = record["with"].as_array().into_iter().flatten().filter_map(Value::as_str);
            nodes.extend(others.map(|name| (name.to_owned(), local.node.clone())));
        }
    }
    nodes
}

/// Ends the move of a PV that gets a backup's data. It would remove its other copy, which may be the newest.
pub fn forget_move(volume: &mut Value) {
    let Some(local) = LocalVolume::of(volume).filter(|_| has_move(volume)) else { return };
    // While its pods are stopped, the PV matches no node.
    let path = PathBuf::from(volume.str_at(&["spec", "local", "path"]));
    move_to(volume, &path, &local.node);

    if let Some(annotations) = volume["metadata"]["annotations"].as_object_mut() {
        annotations.remove(VOLUME_MOVE);
    }
    if let Some(finalizers) = volume.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
        finalizers.retain(|name| *name != VOLUME_MOVE);
    }
}

/// Points a PersistentVolume of `local-path` at another directory and node.
pub fn move_to(volume: &mut Value, path: &Path, node: &str) {
    let term = json!({"matchExpressions": [{"key": HOST_NAME, "operator": "In", "values": [node]}]});
    volume["spec"]["local"]["path"] = json!(path.to_string_lossy());
    volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
}

/// Returns the PVCs of a pod as `NAMESPACE/NAME`, with those of its ephemeral volumes.
pub fn claims_of(pod: &Value) -> BTreeSet<String> {
    let claim = |volume: &Value| {
        let named = volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
        let name = named
            .or_else(|| volume.get("ephemeral").map(|_| format!("{}-{}", pod.name(), volume.str_at(&["name"]))))?;
        Some(format!("{}/{name}", pod.namespace()))
    };
    pod["spec"]["volumes"].as_array().into_iter().flatten().filter_map(claim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::volume;

    #[test]
    fn a_volume_names_no_directory_but_its_own() {
        assert_eq!(
            LocalVolume::of(&volume("a", "one")).map(|it| (it.dir, it.capacity)),
            Some(("pv-a_shop_a".into(), 1024))
        );
        for path in ["/etc", "/old/volumes/pv-b_shop_b", "/old/volumes/pv-a_shop_a/..", "/", ""] {
            let mut volume = volume("a", "one");
            move_to(&mut volume, Path::new(path), "one");
            assert_eq!(LocalVolume::of(&volume), None, "{path}");
        }
        assert_eq!(LocalVolume::of(&volume("a", "one/../../other")), None);
    }

    #[test]
    fn a_volume_follows_one_of_its_move_that_has_switched() {
        let moving = |claim: &str, node: &str, phase: &str, other: &str| {
            let mut volume = volume(claim, node);
            volume["metadata"]["annotations"][VOLUME_MOVE] =
                json!({"phase": phase, "with": [other]}).to_string().into();
            volume
        };
        let volumes =
            [moving("a", "new", "Switched", "pv-b"), moving("b", "old", "Stopping", "pv-a"), volume("c", "old")];
        assert_eq!(destinations(volumes.iter()), [("pv-b".to_owned(), "new".to_owned())].into());
    }
}
