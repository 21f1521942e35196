//! Named and anonymous volumes: directories that outlive containers.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use coracle_host::{Context as _, fs as host_fs, info};
use coracle_runtime::standalone::new_id;
use coracle_volumes::{Hidden, VolumeId, Volumes};
use serde::{Deserialize, Serialize};

use crate::mounts::{FileSystem, SharedMount};
use crate::store::{entry_names, read_json};
use crate::{Engine, Error, Event, Record, Result, names};

const VOLUME_FILE: &str = "volume.json";
/// Source: Docker's `volume/service` `AnonymousLabel`.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
/// How long after a container of an earlier release one of its own volumes can have been created.
const CREATION_NANOS_MAX: i64 = 60 * 1_000_000_000;

/// A volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Chosen by the user, or a random ID for an anonymous volume.
    pub name: String,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// Given at creation. One of them marks an anonymous volume.
    pub labels: BTreeMap<String, String>,
    /// None, or the `type`, `device` and options `o` of mount(8), which make it a name for that file system.
    pub options: BTreeMap<String, String>,
}

impl Volume {
    /// Returns whether the volume was created without a name.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        // A named volume gets the label too when a tool copies the labels of another.
        let is_id = self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id && self.labels.contains_key(ANONYMOUS_LABEL)
    }

    /// Returns whether the volume was created for this container, rather than mounted by its name.
    fn belongs_to(&self, container: &Record) -> bool {
        if let Some(own) = &container.config.own_volumes {
            return own.contains(&self.name);
        }

        // A volume that was mounted by its name is older than the container.
        self.is_anonymous() && (0..CREATION_NANOS_MAX).contains(&self.created_at.saturating_sub(container.created_at))
    }

    /// Returns what must be mounted on the host before a container can use the volume.
    pub(crate) fn file_system(&self) -> Option<FileSystem> {
        Some(self.parse_options()).filter(|parsed| !self.options.is_empty() && !parsed.is_plain_bind())
    }

    fn option(&self, key: &str) -> &str {
        self.options.get(key).map_or("", String::as_str)
    }

    fn parse_options(&self) -> FileSystem {
        FileSystem::new(self.option("type"), self.option("device"), self.option("o"))
    }

    fn validate_options(&self) -> Result<()> {
        let is_bind = self.parse_options().is_bind();
        let problem = match self.options.keys().find(|key| !["type", "o", "device"].contains(&key.as_str())) {
            Some(key) => format!("the volume option {key:?} is not supported: use type, device and o"),
            None if is_bind && !self.option("device").starts_with('/') => "o=bind needs device=/PATH".to_owned(),
            None if is_bind || self.options.is_empty() => return Ok(()),
            None if [self.option("type"), self.option("device")].contains(&"") => {
                "a volume's options need both type and device".to_owned()
            }
            None => return Ok(()),
        };
        Err(Error::Invalid(problem))
    }
}

impl Engine {
    fn volume_dir(&self, name: &str) -> PathBuf {
        self.dir().join("volumes").join(name)
    }

    /// Returns the directory that holds a volume's files.
    #[must_use]
    pub fn volume_path(&self, name: &str) -> PathBuf {
        self.volume_dir(name).join("_data")
    }

    /// Returns the directory that is mounted for a volume. That of the host is never removed with the volume.
    pub(crate) fn volume_source(&self, name: &str) -> PathBuf {
        match self.volume(name) {
            Ok(volume) if volume.file_system().is_some() => SharedMount::of_volume(self, name).path(),
            Ok(volume) if !volume.options.is_empty() => crate::mounts::host_path(volume.option("device").as_ref()),
            _ => self.volume_path(name),
        }
    }

    /// Finds a volume by its name.
    pub fn volume(&self, name: &str) -> Result<Volume> {
        let dir = self.volume_dir(name);
        let found = if names::is_valid(name) && !dir.is_file() { read_json(&dir.join(VOLUME_FILE))? } else { None };
        found.ok_or_else(|| Error::NoSuchVolume(name.to_owned()))
    }

    /// Returns all volumes, sorted by name.
    pub fn volumes(&self) -> Result<Vec<Volume>> {
        let volumes = entry_names(&self.dir().join("volumes"))?.into_iter().map(|name| self.volume(&name));
        volumes.filter(|volume| !matches!(volume, Err(Error::NoSuchVolume(_)))).collect()
    }

    /// Creates a volume, or returns the existing one of that name. An empty name creates an anonymous volume.
    pub fn create_volume(&self, name: &str, labels: BTreeMap<String, String>) -> Result<Volume> {
        self.create_volume_from(Volume { name: name.to_owned(), labels, ..Volume::default() })
    }

    /// Like [`Self::create_volume`], with options.
    pub fn create_volume_from(&self, volume: Volume) -> Result<Volume> {
        volume.validate_options()?;
        let _lock = self.lock()?;
        self.ensure_volume(volume)
    }

    /// Like [`Self::create_volume`], with the engine locked.
    pub(crate) fn ensure_volume(&self, Volume { name, mut labels, options, .. }: Volume) -> Result<Volume> {
        let disk = Volumes::in_data_dir(&self.data_dir).check_containers_disk();
        disk.map_err(|error| Error::Failed(error.to_string()))?;

        let name = if name.is_empty() {
            labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
            new_id()?
        } else {
            names::validate("volume", &name)?;
            name
        };
        match self.volume(&name) {
            Err(Error::NoSuchVolume(_)) => {}
            existing => return existing,
        }

        // Removing the volume would take the directory's other files along. Docker's volumes have `opts.json`.
        let dir = self.volume_dir(&name);
        let is_part = |entry: &String| entry == "_data" || entry == "opts.json" || entry.contains(VOLUME_FILE);
        if !entry_names(&dir)?.iter().all(is_part) {
            let dir = dir.display();
            return Err(Error::Conflict(format!("{dir} exists and is not a volume: move it, or choose another name")));
        }

        let path = self.volume_path(&name);
        std::fs::create_dir_all(&path)
            .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)))
            .context(|| format!("create {}", path.display()))?;
        let volume = Volume { name, created_at: info::now_nanos(), labels, options };
        host_fs::replace(&self.volume_dir(&volume.name).join(VOLUME_FILE), &coracle_json::to_vec(&volume)?, true)?;
        self.record(Event::new("volume", "create", &volume.name, &[("driver", "local")]));
        Ok(volume)
    }

    /// Returns the IDs of the containers that mount each volume, running or not. Unused volumes have no entry.
    pub fn volume_users(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let mut users = BTreeMap::<_, BTreeSet<_>>::new();
        for record in self.records()? {
            for name in record.config.volume_names() {
                users.entry(name.to_owned()).or_default().insert(record.id.clone());
            }
        }
        Ok(users)
    }

    /// Removes a volume and its files. Fails if a container mounts it, or if a backup keeps reading it.
    pub fn remove_volume(&self, name: &str) -> Result<()> {
        self.volume(name)?;
        self.wait_for_readers(name).map_err(|error| Error::Conflict(format!("remove {name}: {error}")))?;

        let lock = self.lock()?;
        if let Some(ids) = self.volume_users()?.remove(name) {
            let ids = Vec::from_iter(ids).join(", ");
            return Err(Error::Conflict(format!("remove {name}: volume is in use - [{ids}]")));
        }
        let hidden = self.hide_volume(name)?;
        drop(lock);
        delete_hidden(vec![hidden])
    }

    /// Removes those of the volumes that no container mounts and no backup keeps reading. Returns their names and the
    /// bytes freed.
    pub(crate) fn remove_unused_volumes(&self, volumes: Vec<Volume>) -> Result<(Vec<String>, u64)> {
        let unread = volumes.into_iter().filter(|volume| self.wait_for_readers(&volume.name).is_ok());
        let measured = Vec::from_iter(unread.map(|it| (host_fs::disk_usage(&self.volume_path(&it.name)).0, it.name)));
        if measured.is_empty() {
            return Ok((Vec::new(), 0));
        }

        // With one lock for all volumes, the containers are read only once.
        let lock = self.lock()?;
        let users = self.volume_users()?;
        let mut unused =
            measured.into_iter().filter(|(_, name)| !users.contains_key(name) && self.volume(name).is_ok());
        let mut hidden = Vec::new();
        let mut names = Vec::new();
        let mut freed = 0;
        let outcome = unused.try_for_each(|(bytes, name)| {
            hidden.push(self.hide_volume(&name)?);
            names.push(name);
            freed += bytes;
            Result::Ok(())
        });
        drop(lock);

        outcome.and(delete_hidden(hidden))?;
        Ok((names, freed))
    }

    /// Gives a backup time to finish reading the volumes that were created for a container.
    pub(crate) fn wait_for_anonymous_volumes(&self, container: &Record) {
        for name in self.anonymous_volumes(container) {
            // The container must go even so, and the backup then reports the volume as missing.
            let _ = self.wait_for_readers(name);
        }
    }

    /// Removes the volumes that were created for a container and that no other mounts. The engine must be locked.
    /// Returns their files, for [`delete_hidden`].
    pub(crate) fn remove_anonymous_volumes(&self, container: &Record) -> Result<Vec<Hidden>> {
        let names = BTreeSet::from_iter(self.anonymous_volumes(container));
        if names.is_empty() {
            return Ok(Vec::new());
        }

        let users = self.volume_users()?;
        names.into_iter().filter(|name| !users.contains_key(*name)).map(|name| self.hide_volume(name)).collect()
    }

    fn anonymous_volumes<'a>(&'a self, container: &'a Record) -> impl Iterator<Item = &'a str> {
        container.config.volume_names().filter(|name| self.volume(name).is_ok_and(|it| it.belongs_to(container)))
    }

    fn wait_for_readers(&self, name: &str) -> std::io::Result<()> {
        Volumes::in_data_dir(&self.data_dir).wait_for_readers(&VolumeId::Container(name.to_owned()))
    }

    fn hide_volume(&self, name: &str) -> Result<Hidden> {
        SharedMount::of_volume(self, name).remove()?;
        let hidden = Volumes::in_data_dir(&self.data_dir).hide(&VolumeId::Container(name.to_owned()));
        let hidden = hidden.map_err(|error| Error::Failed(format!("remove {name}: {error}")))?;
        self.record(Event::new("volume", "destroy", name, &[("driver", "local")]));
        Ok(hidden)
    }
}

/// Deletes the files of removed volumes. That can take long, so the engine should not be locked.
pub(crate) fn delete_hidden(hidden: Vec<Hidden>) -> Result<()> {
    hidden.into_iter().try_for_each(Hidden::delete).map_err(|error| Error::Failed(error.to_string()))
}
