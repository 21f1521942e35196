//! Puts the objects of a backup in place of those of its own cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_host::fs::{remove_all, sync_dir};
use coracle_plan_restore::item::Key;
use coracle_plan_restore::replace::{self, Change, Replacement};
use coracle_storage::StorageOptions;
use coracle_storage::objects::{
    Import, Keys, Object, Snapshot, import_to_etcd, last_known_revision, replace_in_etcd, write_store,
};
use jiff::Timestamp;

use super::journal::create_dir;
use super::{items_of, roles, set_value};
use crate::contents::Setup;
use crate::{Backup, Report, wait};

/// The cluster whose objects are replaced.
#[derive(Clone, Copy)]
struct Place<'a> {
    data_dir: &'a DataDir,
    /// Whether the objects go to the store that the cluster has used so far.
    has_store: bool,
}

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

    /// Writes the objects to an etcd that does not hold the present objects of the cluster in `data_dir`, and returns their
    /// number. Without `replace`, its prefix must be empty.
    pub fn import_to_etcd(
        mut self,
        data_dir: &DataDir,
        storage: &StorageOptions,
        replace: bool,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<usize> {
        let (_, objects) = self.merge(Place { data_dir, has_store: false }, encryption_config, report)?;
        let count = objects.len();

        let cluster_key = self.summary.setup.cluster_key()?;
        let import = Import { cluster_key, revision: self.summary.revision, objects, encryption_config, replace };
        wait(import_to_etcd(data_dir, storage, import))?;
        Ok(count)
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
        let (keys, objects) = self.merge(Place { data_dir, has_store: true }, encryption_config, report)?;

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

    /// Replaces the objects in the etcd of the backup's own cluster, which may be running. Returns their number.
    pub fn replace_etcd(
        mut self,
        data_dir: &DataDir,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<usize> {
        self.check_origin(data_dir)?;
        let (keys, saved) = self.take_objects(encryption_config)?;
        let earlier = self.plan_replacement(&saved, Place { data_dir, has_store: true }, &keys, report);

        // A database can fail over until etcd takes no more writes, so the earlier plan is only a fallback.
        let mut count = 0;
        let merge = |last: Option<Vec<Object>>| {
            let plan_from =
                |last: Vec<Object>| (replace::plan(&items_of(&saved), &items_of(&last), Timestamp::now()), last);
            let (plan, present) = last.map_or(earlier, plan_from);
            report.append(plan.report);

            let objects = apply(&plan.changes, saved, present);
            count = objects.len();
            objects
        };
        wait(replace_in_etcd(data_dir, encryption_config, self.summary.revision, Box::new(merge)))?;
        Ok(count)
    }

    /// Returns a line for each object that a restore in place of the cluster in `data_dir` would change or keep. Without
    /// `has_store`, the objects would go to another store than the cluster's present store.
    pub fn describe_replacement(
        mut self,
        data_dir: &DataDir,
        has_store: bool,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<Vec<String>> {
        let (keys, saved) = self.take_objects(encryption_config)?;
        let (plan, present) = self.plan_replacement(&saved, Place { data_dir, has_store }, &keys, report);

        let lines = plan.describe(&items_of(&saved), &items_of(&present));
        report.append(plan.report);
        Ok(lines)
    }

    /// Returns the objects of the new store.
    fn merge(
        &mut self,
        place: Place<'_>,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<(Keys, Vec<Object>)> {
        let (keys, saved) = self.take_objects(encryption_config)?;
        let (plan, present) = self.plan_replacement(&saved, place, &keys, report);

        report.append(plan.report);
        Ok((keys, apply(&plan.changes, saved, present)))
    }

    /// Returns the plan, and the present objects from which it was made.
    fn plan_replacement(
        &mut self,
        saved: &[Object],
        place: Place<'_>,
        keys: &Keys,
        report: &mut Report,
    ) -> (Replacement, Vec<Object>) {
        self.summary.revision = self.summary.revision.max(last_known_revision(place.data_dir));

        let saved = items_of(saved);
        match place.has_store.then(|| read_store(place.data_dir, keys)) {
            Some(Ok((revision, present))) => {
                self.summary.revision = self.summary.revision.max(revision);
                return (replace::plan(&saved, &items_of(&present), Timestamp::now()), present);
            }
            // A damaged store is the usual reason for this restore.
            Some(Err(error)) => report.note(format!(
                "Restart Coracle on nodes that joined after the backup: their Nodes cannot be read from the present store ({error:#})"
            )),
            None => {}
        }

        let roles = roles::read(&self.summary.setup, &saved, place.data_dir, &BTreeSet::new(), report);
        (replace::plan_without_present(&saved, &BTreeSet::new(), &roles, Timestamp::now()), Vec::new())
    }
}

/// Returns the backup's objects with the changes of a plan.
pub(super) fn apply(changes: &BTreeMap<Key, Change>, mut saved: Vec<Object>, present: Vec<Object>) -> Vec<Object> {
    let change_of = |object: &Object| changes.get(&Key::new(&object.collection, &object.name));
    saved.retain(|object| !matches!(change_of(object), Some(Change::Keep | Change::Amend(_) | Change::Drop)));
    saved.extend(
        present.into_iter().filter(|object| matches!(change_of(object), Some(Change::Keep | Change::Amend(_)))),
    );

    for object in &mut saved {
        if let Some(Change::Edit(value) | Change::Amend(value)) = change_of(object) {
            set_value(object, value);
        }
    }
    saved
}

/// Returns the revision of the store, and its objects.
fn read_store(data_dir: &DataDir, keys: &Keys) -> Result<(u64, Vec<Object>)> {
    let snapshot = wait(Snapshot::read(data_dir))?;
    let mut objects = Vec::new();
    for object in snapshot.objects() {
        let mut object = object?;
        match keys.decrypt(&mut object) {
            Ok(()) => objects.push(object),
            // The loss of a newer key is a reason for this restore, and no decision depends on a Secret.
            Err(_) if object.collection == "secrets" => {}
            Err(error) => return Err(error),
        }
    }
    Ok((snapshot.revision(), objects))
}
