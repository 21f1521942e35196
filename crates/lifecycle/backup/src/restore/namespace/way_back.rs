//! The backup that leads back from a replacement. Before each stage, it gets what has been written since it was taken.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_api_meta::object::ObjectExt as _;
use coracle_host::fs::{remove_all, sync_dir};
use coracle_plan_restore::{Item, item};
use coracle_storage::objects::{Keys, Object};
use jiff::Timestamp;

use super::{NamespaceTarget, related_items};
use crate::location::Reserve;
use crate::restore::set_value;
use crate::{Backup, Key, Location, Summary, archive, envelope};

/// A backup of objects in the data directory, which is open for additions.
pub(super) struct WayBack<'a> {
    target: NamespaceTarget<'a>,
    path: PathBuf,
    pub key: Option<&'a Key>,
    keys: Keys,
    backup: Backup,
}

impl<'a> WayBack<'a> {
    pub fn open(target: NamespaceTarget<'a>, path: PathBuf, key: Option<&'a Key>) -> Result<Self> {
        let backup = Backup::open_once(&Location::on_disk(path.clone()), key)?;
        let keys = Keys::load(backup.summary.setup.cluster_key()?, target.encryption_config)?;
        Ok(Self { target, path, key, keys, backup })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn taken(&self) -> Timestamp {
        self.backup.summary.created
    }

    /// Returns the objects that the replacement of the namespace may change.
    pub fn items(&self) -> Result<Vec<Item>> {
        related_items(&mut self.backup.objects.iter().cloned().map(Ok), &self.keys, self.target.name)
    }

    /// Adds objects, in place of those with the same names. The file changes in one step.
    pub fn add(&mut self, items: &[Item]) -> Result<()> {
        if items.is_empty() {
            return Ok(());
        }

        let Backup { objects, summary, .. } = &mut self.backup;
        let replaced = BTreeSet::from_iter(items.iter().map(Item::key));
        objects.retain(|object| !replaced.contains(&item::Key::new(&object.collection, &object.name)));
        for item in items {
            let item::Key { collection, name } = item.key();
            let revision = item.value.resource_version().parse().with_context(|| format!("read {}", item.label()))?;
            let mut object = Object { collection, name, value: Vec::new(), revision, revision_at: Some(0) };
            set_value(&mut object, &item.value);
            self.keys.encrypt(&mut object)?;

            summary.revision = summary.revision.max(revision);
            objects.push(object);
        }
        objects.sort_by_key(|object| object.revision);

        self.write().with_context(|| format!("add the latest changes to {}", self.path.display()))
    }

    fn write(&self) -> Result<()> {
        // A killed attempt may have left it.
        let next = self.path.with_extension("next");
        remove_all(&next)?;

        let Backup { objects, summary, .. } = &self.backup;
        let mut draft = Location::on_disk(next.clone()).create(Reserve::for_node(self.target.data_dir.root())?)?;
        let mut out = archive::Writer::new(&mut draft, self.key, envelope::OBJECTS_ONLY_VERSION)?;
        summary.setup.write_objects(
            summary.revision,
            &mut objects.iter().cloned().map(Ok),
            summary.created,
            &mut out,
        )?;
        out.finish(archive::Gaps::default())?;
        draft.finish(&mut |input, _| Summary::read(input, self.key, &mut drop).map(drop))?;

        std::fs::rename(&next, &self.path)?;
        self.path.parent().map(sync_dir).transpose()?;
        Ok(())
    }
}
