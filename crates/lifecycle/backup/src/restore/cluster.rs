//! Makes a data directory from a backup, or replaces the store of one.
//!
//! All is unpacked into `restoring` and moved into place at the end, the settings last. The paths that are about to be
//! moved are recorded first, so that the next restore can take back those of an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_files::{Durability, Replace};
use coracle_host::fs::{remove_all, sync_dir};
use coracle_storage::objects::{Keys, Object, write_store};

use super::relocate::{self, Machine};
use super::staging::{Staging, Unfit, move_new};
use super::{Target, parse};
use crate::archive::Section;
use crate::contents::Setup;
use crate::volumes::LocalVolume;
use crate::wire::printable;
use crate::{Backup, wait};

const MOVES_FILE: &str = "moves";

impl Backup {
    /// Returns the settings of the backup's cluster.
    #[must_use]
    pub fn settings(&self) -> &ClusterSettings {
        &self.summary.setup.settings
    }

    /// Makes a cluster with one node, which has all volumes and images, in a data directory that is locked and has no
    /// cluster. The data of `excluded_volumes` is not unpacked. Returns what the user must know. After a failure there is
    /// still no cluster.
    pub fn restore_cluster(mut self, target: Target<'_>, excluded_volumes: &[String]) -> Result<Vec<String>> {
        if let Some(name) = excluded_volumes.iter().find(|name| !self.summary.volumes.contains_key(*name)) {
            anyhow::bail!("--exclude-volumes: the backup has no data of a PersistentVolume {name}");
        }
        self.summary.volumes.retain(|name, _| !excluded_volumes.contains(name));
        let data_dir = target.data_dir;
        ensure!(!data_dir.exists(), "{} has a cluster already", data_dir.root().display());
        take_back(data_dir)?;
        let restored = self.unpack_cluster(target).map_err(|error| match error.downcast_ref::<Unfit>() {
            Some(Unfit { name, .. }) => anyhow!("{error:#}: to continue without it, pass --exclude-volumes {name}"),
            None => error,
        });
        let cleaned =
            if restored.is_ok() { remove_all(&data_dir.restoring()).map_err(Into::into) } else { take_back(data_dir) };
        restored.and_then(|notes| cleaned.map(|()| notes))
    }

    fn unpack_cluster(&mut self, target: Target<'_>) -> Result<Vec<String>> {
        let Target { data_dir, node_name, encryption_config } = target;
        let mut moves = vec![PathBuf::from("store")];
        moves.extend(self.summary.setup.files.iter().map(|file| Path::new(&file.dir).join(&file.name)));
        for path in moves.iter().map(|path| data_dir.root().join(path)) {
            let remedy = "a restore overwrites nothing: choose another --data-dir";
            ensure!(path.symlink_metadata().is_err(), "{} exists, and {remedy}", path.display());
        }
        let ((keys, objects), mut notes) = (self.take_objects(encryption_config)?, Vec::new());
        let (wanted, volumes) = self.find_volumes(&objects, data_dir, &mut notes)?;
        for object in objects.iter().filter(|object| object.collection == "persistentvolumeclaims") {
            let note = || printable(&format!("PVC {} was being deleted, and is kept", object.name));
            notes.extend(parse(object)?["metadata"].get("deletionTimestamp").map(|_| note()));
        }
        let staging = Staging::begin(&data_dir.volumes(), wanted, &self.summary)?;
        let machine = Machine { node_name, volumes_dir: &data_dir.volumes(), volumes: &volumes };
        let objects =
            objects.into_iter().filter_map(|object| machine.adapt(object).transpose()).collect::<Result<_>>()?;
        self.write_dir(&data_dir.restoring(), &keys, objects)?;
        if !self.summary.volumes.is_empty() || !self.summary.images.is_empty() {
            self.read_again(&mut |section, body| match section {
                Section::Volume { name } => staging.unpack(&name, body, &mut notes),
                Section::Images { node, .. } => load_images(data_dir, &node, body).map(|note| notes.push(note)),
                _ => Ok(()),
            })?;
        }
        let paths = staging.paths().filter_map(|path| Some(path.strip_prefix(data_dir.root()).ok()?.to_owned()));
        let record: Vec<Vec<u8>> =
            paths.chain(moves.clone()).map(|path| path.as_os_str().as_bytes().to_vec()).collect();
        coracle_bootstrap::write_private(&data_dir.restoring().join(MOVES_FILE), &record.join(&0))?;
        staging.commit()?;
        for path in &moves {
            let to = data_dir.root().join(path);
            let dir = to.parent().unwrap_or(data_dir.root());
            create_dir(dir)?;
            move_new(&data_dir.restoring().join(path), &to)?;
            sync_dir(dir)?;
        }
        coracle_bootstrap::save_settings(data_dir, &relocate::settings(self.unstarted_settings(), node_name))?;
        Ok(notes)
    }

    /// Returns the volumes to unpack, and the names of all whose data this machine then has.
    fn find_volumes(
        &self,
        objects: &[Object],
        data_dir: &DataDir,
        notes: &mut Vec<String>,
    ) -> Result<(BTreeMap<String, LocalVolume>, BTreeSet<String>)> {
        let (mut wanted, mut present) = (BTreeMap::new(), BTreeSet::new());
        for object in objects.iter().filter(|object| object.collection == "persistentvolumes") {
            let Some(volume) = LocalVolume::of(&parse(object)?) else { continue };
            if self.summary.volumes.contains_key(&volume.name) {
                present.insert(volume.name.clone());
                wanted.insert(volume.name.clone(), volume);
            } else if data_dir.volumes().join(&volume.dir).is_dir() {
                present.insert(volume.name);
            } else {
                let LocalVolume { claim, node, .. } = volume;
                notes.push(printable(&format!(
                    "PVC {claim}: its data is not restored, so its pods wait for node {node}"
                )));
            }
        }
        Ok((wanted, present))
    }

    /// The settings of a copy that has data, and no resources on any host yet.
    fn unstarted_settings(&self) -> ClusterSettings {
        ClusterSettings { instance: String::new(), root: PathBuf::new(), begun: true, ..self.settings().clone() }
    }

    fn write_dir(&self, dir: &Path, keys: &Keys, objects: Vec<Object>) -> Result<()> {
        create_dir(dir)?;
        for file in &self.summary.setup.files {
            let path = dir.join(&file.dir).join(&file.name);
            create_dir(&dir.join(&file.dir))?;
            let replace = Replace::new(&path, Durability::Whole).via(dir.join("file")).mode(file.mode);
            replace.write(&file.content).with_context(|| format!("write {}", path.display()))?;
        }
        wait(write_store(&DataDir::new(dir).store(), keys, self.summary.revision, objects))
    }

    /// Writes the settings, keys and unchanged objects to an empty directory, as `coracle backup DIR` would have.
    pub fn write_directory(mut self, dir: &DataDir, encryption_config: Option<&Path>) -> Result<()> {
        let (keys, objects) = self.take_objects(encryption_config)?;
        self.write_dir(dir.root(), &keys, objects)?;
        Ok(coracle_bootstrap::save_settings(dir, &self.unstarted_settings())?)
    }

    /// Fails unless the backup is of the cluster in `data_dir`.
    pub fn check_origin(&self, data_dir: &DataDir) -> Result<()> {
        ensure!(
            Setup::read(data_dir)?.cluster_key()?.trim() == self.summary.setup.cluster_key()?.trim(),
            "{} is a backup of another cluster: start it with `coracle up --from`, or restore a --namespace of it",
            self.location
        );
        Ok(())
    }

    /// Replaces the embedded store of the backup's own cluster, whose data directory must be locked. Volumes and images
    /// stay as they are. Returns where the old store is kept, if there was one.
    pub fn replace_store(mut self, data_dir: &DataDir, encryption_config: Option<&Path>) -> Result<Option<PathBuf>> {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        self.check_origin(data_dir)?;
        let (keys, objects) = self.take_objects(encryption_config)?;
        // It is written where the old one is kept, and then both change places in one step.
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
        let flags = if had_store { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
        renameat_with(CWD, &kept, CWD, data_dir.store(), flags)
            .with_context(|| format!("replace {}", data_dir.store().display()))?;
        sync_dir(&data_dir.backups())?;
        sync_dir(data_dir.root())?;
        Ok(had_store.then_some(kept))
    }
}

fn create_dir(path: &Path) -> Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .with_context(|| format!("create {}", path.display()))
}

/// Removes what an unfinished restore has written.
fn take_back(data_dir: &DataDir) -> Result<()> {
    let record = std::fs::read(data_dir.restoring().join(MOVES_FILE)).unwrap_or_default();
    for path in record.split(|byte| *byte == 0).filter(|path| !path.is_empty()) {
        remove_all(&data_dir.root().join(OsStr::from_bytes(path)))?;
    }
    Ok(remove_all(&data_dir.restoring())?)
}

/// Returns a note. A node that sent a bad archive must not keep the cluster from coming back.
fn load_images(data_dir: &DataDir, node: &str, archive: &mut (dyn Read + Send)) -> Result<String> {
    let store = wait(coracle_instance::configs::open_images(data_dir, Default::default()))?;
    let note = match store.load_stream(archive, None) {
        Ok(images) => {
            images.iter().try_for_each(|image| store.pin(image.id.as_str()))?;
            let tags: BTreeSet<&str> = images.iter().flat_map(|image| &image.tags).map(String::as_str).collect();
            format!("images from node {node}: {}", Vec::from_iter(tags).join(", "))
        }
        Err(error) => format!("the images from node {node} were not restored: {:#}", anyhow::Error::from(error)),
    };
    Ok(printable(&note))
}
