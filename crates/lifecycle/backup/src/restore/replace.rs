//! Puts the objects of a backup in place of those of its own cluster. The machines do not go back in time, so the
//! objects that describe them stay.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_host::fs::{remove_all, sync_dir};
use coracle_json::Value;
use coracle_storage::objects::{Keys, Object, Snapshot, write_store};

use super::journal::create_dir;
use super::relocate::node_of;
use super::succession::addresses;
use super::{NODES, PODS, Report, VOLUMES, elements, has_finished, is_managed, parse, parse_all};
use crate::contents::Setup;
use crate::volumes::{LocalVolume, claims_of, has_move};
use crate::{Backup, wait};

impl Backup {
    /// Fails unless the backup is of the cluster in `data_dir`.
    pub fn check_origin(&self, data_dir: &DataDir) -> Result<()> {
        ensure!(
            Setup::read(data_dir)?.cluster_key()?.trim() == self.summary.setup.cluster_key()?.trim(),
            "{} is a backup of another cluster: start it with `coracle up --from`, or restore a --namespace of it",
            self.location
        );
        Ok(())
    }

    /// Writes the settings, keys and objects to an empty directory, as `coracle backup DIR` would have. If they are to
    /// replace those of the cluster in `replaced`, its newer Nodes are among them.
    pub fn write_directory(
        mut self,
        dir: &DataDir,
        replaced: Option<&DataDir>,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<()> {
        let (keys, mut objects) = self.take_objects(encryption_config)?;
        if let Some(data_dir) = replaced {
            self.keep_machines(data_dir, &keys, &mut objects, report)?;
        }

        self.write_dir(dir.root(), &keys, objects)?;
        Ok(coracle_bootstrap::save_settings(dir, &self.unstarted_settings())?)
    }

    /// Replaces the embedded store of the backup's own cluster, whose data directory must be locked. Volumes and images
    /// stay as they are. Returns where the old store is kept, if there was one.
    pub fn replace_store(
        mut self,
        data_dir: &DataDir,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<Option<PathBuf>> {
        self.check_origin(data_dir)?;
        let (keys, mut objects) = self.take_objects(encryption_config)?;
        self.keep_machines(data_dir, &keys, &mut objects, report)?;

        // It is written where the old one is kept, and then both change places.
        let mut places = (1..).map(|number| data_dir.backups().join(format!("replaced-store-{number}")));
        let kept = places
            .find(|path| !path.exists() && !path.with_extension("importing").exists())
            .context("no name is free")?;
        create_dir(&data_dir.backups())?;
        if let Err(error) = wait(write_store(&kept, &keys, self.summary.revision, objects)) {
            remove_all(&kept)?;
            return Err(error);
        }
        let had_store = data_dir.store().exists();
        let rename = if had_store { coracle_files::disk::exchange } else { coracle_files::disk::rename_new };
        rename(&kept, &data_dir.store()).with_context(|| format!("replace {}", data_dir.store().display()))?;
        sync_dir(&data_dir.backups())?;
        sync_dir(data_dir.root())?;
        Ok(had_store.then_some(kept))
    }

    fn keep_machines(
        &mut self,
        data_dir: &DataDir,
        keys: &Keys,
        objects: &mut Vec<Object>,
        report: &mut Report,
    ) -> Result<()> {
        match read_store(data_dir, keys) {
            Ok((revision, present)) => {
                self.summary.revision = self.summary.revision.max(revision);
                let left = merge_volumes(objects, &present, report)?;
drop_stranded_pods(objects, &left, report)?;
                merge_nodes(objects, present, report)?;
            }
            // A damaged store is the usual reason for this restore.
            Err(error) => report.note(format!(
                "Restart Coracle on nodes that joined after the backup: their Nodes cannot be read from the present store ({error:#})"
            )),
        }
        Ok(())
    }
}

/// Returns the revision of the store, and the objects that may describe machines.
fn read_store(data_dir: &DataDir, keys: &Keys) -> Result<(u64, Vec<Object>)> {
    let snapshot = wait(Snapshot::read(data_dir))?;
    let mut objects = Vec::new();
    for object in snapshot.objects() {
        let mut object = object?;
        if !object.name.contains('/') || object.name.starts_with("kube-node-lease/") {
            keys.decrypt(&mut object)?;
            objects.push(object);
        }
    }
    Ok((snapshot.revision(), objects))
}

/// Keeps the Nodes that joined after the backup, in place of those whose name, pod CIDR or address they have taken.
fn merge_nodes(objects: &mut Vec<Object>, present: Vec<Object>, report: &mut Report) -> Result<()> {
    let saved = parse_all(objects, NODES)?;
    let (same, later): (Vec<_>, Vec<_>) =
        parse_all(&present, NODES)?.into_iter().partition(|node| saved.iter().any(|old| old.uid() == node.uid()));
    for node in &later {
        report.note(format!("Node {} joined after the backup, and stays", node.name()));
    }

    let mut displaced = Vec::new();
    for old in saved.iter().filter(|old| same.iter().all(|node| node.uid() != old.uid())) {
        let Some(successor) = later.iter().find(|node| collide(old, node)) else { continue };
        displaced.push(old.name());
        if successor.name() != old.name() {
            report.note(format!("Node {} stays deleted: {} has its pod CIDR or address", old.name(), successor.name()));
        }
    }

    let is_later = |name: &str| later.iter().any(|node| node.name() == name);
    for object in std::mem::take(objects) {
        if !node_of(&object)?.is_some_and(|name| is_later(&name) || displaced.contains(&name.as_str())) {
            objects.push(object);
        }
    }
    for object in present {
        if node_of(&object)?.is_some_and(|name| is_later(&name)) {
            objects.push(object);
        }
    }
    Ok(())
}

fn collide(one: &Value, other: &Value) -> bool {
    one.name() == other.name()
        || addresses(one).any(|address| addresses(other).any(|taken| taken == address))
        || elements(&one["spec"]["podCIDRs"])
            .any(|cidr| elements(&other["spec"]["podCIDRs"]).any(|taken| taken == cidr))
}

/// Keeps the PVs whose data has moved or is moving, and names the volumes that only one side has. Returns the
/// backup's volumes that have left their node.
fn merge_volumes(objects: &mut [Object], present: &[Object], report: &mut Report) -> Result<Vec<LocalVolume>> {
    let mut current = BTreeMap::new();
    for object in present.iter().filter(|object| object.collection == VOLUMES) {
        current.extend(LocalVolume::of(&parse(object)?).map(|volume| (object.name.clone(), (volume, object))));
    }

    let mut left = Vec::new();
    for object in objects.iter_mut().filter(|object| object.collection == VOLUMES) {
        let Some(saved) = LocalVolume::of(&parse(object)?) else { continue };
        match current.remove(&saved.name) {
            Some((volume, moved)) => {
                let is_moving = has_move(&parse(moved)?) || has_move(&parse(object)?);
                if is_moving || volume.node != saved.node || volume.dir != saved.dir {
                    object.clone_from(moved);
                }
                left.extend((volume.node != saved.node).then_some(saved));
            }
            None => {
                report.note(format!("PVC {} was deleted after the backup, and is back without its data", saved.claim))
            }
        }
    }
    for (LocalVolume { claim, dir, node, .. }, _) in current.into_values() {
        report.note(format!(
            "PVC {claim} is newer than the backup, and is gone: its data stays in volumes/{dir} on {node}"
        ));
    }
    Ok(left)
}

/// A pod on a node that its volume has left would never start, and would keep its controller from making another.
fn drop_stranded_pods(objects: &mut Vec<Object>, left: &[LocalVolume], report: &mut Report) -> Result<()> {
    for object in std::mem::take(objects) {
        if object.collection == PODS && !left.is_empty() {
            let pod = parse(&object)?;
            let claims = claims_of(&pod);
            let node = pod.str_at(&["spec", "nodeName"]);
            if !has_finished(&pod) && left.iter().any(|volume| volume.node == node && claims.contains(&volume.claim)) {
                if is_managed(&pod) {
                    continue;
                }
                report.note(format!("Pod {} must be created again: its volume has left node {node}", object.name));
            }
        }
        objects.push(object);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::restore::item::tests::stored;
    use crate::volumes::tests::volume;

    #[test]
    fn nodes_that_joined_later_stay() -> Result<()> {
        let node = |(name, uid, cidr): (&str, &str, &str)| {
            stored(NODES, &json!({"metadata": {"name": name, "uid": uid}, "spec": {"podCIDRs": [cidr]}}))
        };
        let saved = [("same", "1", "a"), ("rejoined", "2", "b"), ("retired", "3", "c"), ("deleted", "4", "d")];
        let present = [("same", "1", "a"), ("rejoined", "5", "e"), ("later", "6", "c")];
        let mut objects = saved.map(node).to_vec();
        let mut report = Report::default();

        merge_nodes(&mut objects, present.map(node).to_vec(), &mut report)?;

        assert_eq!(objects, [saved[0], saved[3], present[1], present[2]].map(node));
        assert_eq!(report.notes[2], "Node retired stays deleted: later has its pod CIDR or address");
        Ok(())
    }

    #[test]
    fn a_move_is_not_taken_back_and_strands_no_pod() -> Result<()> {
        let pod = |claim: &str, has_controller: bool| {
            let metadata =
                json!({"namespace": "shop", "name": claim, "ownerReferences": [{"controller": has_controller}]});
            let spec = json!({"nodeName": "old", "volumes": [{"persistentVolumeClaim": {"claimName": claim}}]});
            stored(PODS, &json!({"metadata": metadata, "spec": spec}))
        };
        let mut returned = volume("back", "old");
        crate::move_to(&mut returned, Path::new("/old/volumes/pv-back_shop_back+1"), "old");
        let present = [stored(VOLUMES, &returned), stored(VOLUMES, &volume("away", "new"))];
        let mut objects = ["back", "away"].map(|claim| stored(VOLUMES, &volume(claim, "old"))).to_vec();
        objects.extend([pod("back", true), pod("away", true), pod("away", false)]);
        let mut report = Report::default();

        let left = merge_volumes(&mut objects, &present, &mut report)?;
        drop_stranded_pods(&mut objects, &left, &mut report)?;

        assert_eq!(objects, [present, [pod("back", true), pod("away", false)]].concat());
        assert!(report.notes[0].contains("must be created again"));
        Ok(())
    }

    #[test]
    fn a_pv_stays_with_its_data() -> Result<()> {
        let on = |claim, node| stored(VOLUMES, &volume(claim, node));
        let mut objects = [on("moved", "old"), on("deleted", "old")];
        let mut report = Report::default();

        merge_volumes(&mut objects, &[on("moved", "new"), on("created", "new")], &mut report)?;

        assert_eq!(objects, [on("moved", "new"), on("deleted", "old")]);
        assert!(
            report.notes[0].starts_with("PVC shop/deleted was") && report.notes[1].starts_with("PVC shop/created is")
        );
        Ok(())
    }
}
