//! The containers on disk: lookup, locks, removal, and recovery after a monitor died.
//!
//! A container exists while its `config.json` does. Its directory is locked while it starts, finishes or is removed. The
//! engine's directory is locked while names and volumes change, and may be locked second but never first.
//! The command that starts or pauses a container locks its `config.json`, and lookups by name wait for that lock.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use coracle_host::cgroup::Cgroups;
use coracle_host::{Context as _, fs as host_fs, info, unix};
use serde::de::DeserializeOwned;

use crate::mounts::SharedMount;
use crate::{Attachment, Container, Engine, Error, Phase, Record, Result, Status, names, network};

pub(crate) const CONFIG_FILE: &str = "config.json";
const STATUS_FILE: &str = "status.json";
/// The socket on which the monitor listens for as long as it lives.
pub(crate) const MONITOR_SOCKET: &str = "monitor.sock";
/// The exit code of a container whose exit was not observed, as after a reboot.
pub(crate) const UNKNOWN_EXIT_CODE: i32 = 255;
/// A build step that has not started after this long was abandoned.
const STEP_START_NANOS_MAX: i64 = 600 * 1_000_000_000;

impl Engine {
    pub(crate) fn dir(&self) -> PathBuf {
        self.data_dir.join("engine")
    }

    pub(crate) fn container_dir(&self, id: &str) -> PathBuf {
        self.dir().join("containers").join(id)
    }

    /// Returns the symlink from a container's name to its ID.
    pub(crate) fn name_link(&self, name: &str) -> PathBuf {
        self.dir().join("names").join(name)
    }

    /// Creates the engine's directories if needed, and locks its names and volumes.
    pub(crate) fn lock(&self) -> Result<File> {
        if !self.dir().join("containers").exists() {
            coracle_selinux::setting::initialize(&self.data_dir, None)?;
        }
        ["containers", "names", "volumes"].iter().try_for_each(|name| create_private_dir(&self.dir().join(name)))?;
        coracle_bootstrap::DataDir::new(&self.data_dir).close_to_other_users();
        lock_dir(&self.dir())
    }

    /// Locks a container and loads it.
    pub(crate) fn lock_container(&self, id: &str) -> Result<(File, Container)> {
        let lock = lock_part(&self.container_dir(id), id)?;
        let mut container = self.read(id)?;
        if is_abandoned(&container) {
            self.recover(&mut container)?;
        }
        Ok((lock, container))
    }

    /// Holds up [`Self::container`] in all processes. The directory's lock would begin only when the monitor runs.
    pub(crate) fn lock_transition(&self, id: &str) -> Result<File> {
        lock_part(&self.container_dir(id).join(CONFIG_FILE), id)
    }

    /// Finds a container by its ID, its name, or a unique prefix of its ID. Waits for a start that is in progress, as
    /// Docker does, so that clients which share a container agree on its state.
    pub fn container(&self, reference: &str) -> Result<Container> {
        let id = self.resolve(reference)?;
        let turn = self.lock_transition(&id).map(drop);
        turn.and_then(|()| self.load(&id)).map_err(|error| match error {
            Error::NoSuchContainer(_) => Error::NoSuchContainer(reference.to_owned()),
            other => other,
        })
    }

    /// Reads a container without recovering it, which a caller that holds another container's lock must not do.
    pub(crate) fn linked_container(&self, reference: &str) -> Result<Container> {
        self.read(&self.resolve(reference)?)
    }

    fn resolve(&self, reference: &str) -> Result<String> {
        let name = reference.strip_prefix('/').unwrap_or(reference);
        if !names::is_valid(name) {
            return self.id_of_link(name).ok_or_else(|| Error::NoSuchContainer(reference.to_owned()));
        }
        if self.container_dir(name).exists() {
            return Ok(name.to_owned());
        }
        if let Some(id) = self.id_named(name) {
            return Ok(id);
        }
        let mut matches = self.ids()?.into_iter().filter(|id| id.starts_with(name));
        match (matches.next(), matches.next()) {
            (Some(id), None) => Ok(id),
            (None, _) => Err(Error::NoSuchContainer(reference.to_owned())),
            _ => Err(Error::Invalid(format!("several container IDs start with {name}: use a longer prefix"))),
        }
    }

    pub(crate) fn id_named(&self, name: &str) -> Option<String> {
        let id = std::fs::read_link(self.name_link(name)).ok()?.to_string_lossy().into_owned();
        // An interrupted rename leaves a second link. A damaged record keeps its name.
        let record = self.read_record(&id).map(|record| record.is_some_and(|record| record.config.name == name));
        record.unwrap_or(true).then_some(id)
    }

    /// Returns all containers, the newest first, and an error for each that cannot be read.
    pub fn containers(&self) -> Result<(Vec<Container>, Vec<Error>)> {
        let mut containers = Vec::new();
        let mut errors = Vec::new();
        for id in self.ids()? {
            match self.load(&id) {
                Ok(container) if container.record.step.is_some() => {}
                Ok(container) => containers.push(container),
                Err(Error::NoSuchContainer(_)) => errors.extend(self.remove_incomplete(&id).err()),
                Err(error) => errors.push(error),
            }
        }
        containers.sort_by_key(|container| std::cmp::Reverse(container.record.created_at));
        Ok((containers, errors))
    }

    /// Returns the readable records of all containers, without locking any.
    pub(crate) fn records(&self) -> Result<Vec<Record>> {
        Ok(self.ids()?.iter().filter_map(|id| self.read_record(id).ok().flatten()).collect())
    }

    /// Fails if a container's record cannot be read, so that it is not known which volumes are in use.
    pub(crate) fn check_records(&self) -> Result<()> {
        self.ids()?.iter().try_for_each(|id| self.read_record(id).map(drop))
    }

    fn read_record(&self, id: &str) -> Result<Option<Record>> {
        Ok(read_json(&self.container_dir(id).join(CONFIG_FILE))?.map(Record::migrate))
    }

    fn ids(&self) -> Result<Vec<String>> {
        entry_names(&self.dir().join("containers"))
    }

    pub(crate) fn load(&self, id: &str) -> Result<Container> {
        let mut container = self.read(id)?;
        if is_abandoned(&container) {
            container = self.lock_container(id)?.1;
        }
        if container.status.phase == Phase::Running && self.cgroups()?.group(&self.cgroup_path(id))?.is_frozen() {
            container.status.phase = Phase::Paused;
        }
        Ok(container)
    }

    pub(crate) fn cgroups(&self) -> Result<&'static Cgroups> {
        static CGROUPS: std::sync::OnceLock<coracle_host::Result<Cgroups>> = std::sync::OnceLock::new();
        CGROUPS.get_or_init(Cgroups::discover).as_ref().map_err(|error| error.clone().into())
    }

    fn read(&self, id: &str) -> Result<Container> {
        let dir = self.container_dir(id);
        // The status is not synced, so a power failure may leave it empty.
        let lost = || Status { phase: Phase::Running, ..Status::default() };
        let spare = read_json::<Status>(&self.spare_status_path(id)).ok().flatten();
        let stored = || read_json(&dir.join(STATUS_FILE)).unwrap_or_else(|_| Some(lost()));
        let mut status: Status = spare.or_else(stored).unwrap_or_default();
        if status.attachments.is_empty() {
            status.attachments.extend(status.address.map(Attachment::of_default));
        }
        let record = self.read_record(id)?.ok_or_else(|| Error::NoSuchContainer(id.to_owned()))?;
        Ok(Container { record, status, dir })
    }

    /// Returns the file that holds a container's status while the data directory cannot, as on a full disk.
    fn spare_status_path(&self, id: &str) -> PathBuf {
        self.names.run_dir().join(format!("status-{id}.json"))
    }

    pub(crate) fn save_status(&self, container: &Container) -> Result<()> {
        let bytes = coracle_json::to_vec(&container.status)?;
        let spare = self.spare_status_path(container.id());
        match host_fs::replace(&container.dir.join(STATUS_FILE), &bytes, false) {
            Ok(()) => Ok(host_fs::remove_all(&spare)?),
            Err(error) => Ok(host_fs::replace(&spare, &bytes, false).map_err(|_| error)?),
        }
    }

    /// Does what the monitor of a locked container would have done at its exit.
    fn recover(&self, container: &mut Container) -> Result<()> {
        self.remove_cgroup(container.id())?;
        network::release_abandoned(&self.names)?;
        SharedMount::release_abandoned(self, container)?;
        if container.config().auto_remove {
            self.record_for(container, "die", &[("exitCode", &UNKNOWN_EXIT_CODE.to_string())]);
            self.delete(container, true)?;
            return Err(Error::NoSuchContainer(container.id().to_owned()));
        }
        container.status.end(Phase::Exited, UNKNOWN_EXIT_CODE);
        container.status.error = "the host restarted or the container's monitor was killed".to_owned();
        container.status.interrupted = true;
        // On a full disk the container must still be removable.
        if self.save_status(container).is_ok() {
            self.record_for(container, "die", &[("exitCode", &UNKNOWN_EXIT_CODE.to_string())]);
        }
        Ok(())
    }

    /// Kills a container if it runs, and removes it.
    pub fn force_remove(&self, container: &Container, volumes: bool) -> Result<()> {
        // On a full disk the monitor reports that it could not save the exit, which must not prevent the removal.
        let stopped = self.end(container, Some(libc::SIGKILL), None).map(drop);
        self.remove(container, volumes).or_else(|error| stopped.and(Err(error)))
    }

    /// Removes a container that is not running, and with `volumes` its anonymous volumes.
    pub fn remove(&self, container: &Container, volumes: bool) -> Result<()> {
        let (_lock, current) = match self.lock_container(container.id()) {
            Err(Error::NoSuchContainer(_)) => return Ok(()),
            other => other?,
        };
        if current.status.phase.is_active() {
            let state = container.status.phase.name();
            return Err(current.conflict(&format!("is {state}: stop it before removing it, or use --force")));
        }
        self.delete(&current, volumes)
    }

    /// Deletes a locked container without processes.
    pub(crate) fn delete(&self, container: &Container, volumes: bool) -> Result<()> {
        if volumes {
            self.wait_for_anonymous_volumes(&container.record);
        }

        let hidden = {
            let _lock = self.lock()?;
            host_fs::remove_all(&container.dir.join(CONFIG_FILE))?;
            if container.record.step.is_none() {
                host_fs::remove_all(&self.name_link(&container.config().name))?;
            }
            if volumes { self.remove_anonymous_volumes(&container.record)? } else { Vec::new() }
        };
        let deleted = self.delete_files(container.id()).and(crate::volumes::delete_hidden(hidden));
        self.record_for(container, "destroy", &[]);
        deleted
    }

    pub(crate) fn delete_files(&self, id: &str) -> Result<()> {
        // It exists only if a monitor was killed while it started the container.
        self.remove_cgroup(id)?;
        SharedMount::of_shm(self, id).remove()?;
        self.leased_images()?.remove_lease(id)?;
        host_fs::remove_all(&self.spare_status_path(id))?;
        Ok(host_fs::remove_all(&self.container_dir(id))?)
    }

    /// Removes what an interrupted creation or removal left behind.
    fn remove_incomplete(&self, id: &str) -> Result<()> {
        let _lock = self.lock()?;
        let dir = self.container_dir(id);
        let Ok(file) = File::open(&dir) else { return Ok(()) };
        if file.try_lock().is_ok() && !dir.join(CONFIG_FILE).exists() { self.delete_files(id) } else { Ok(()) }
    }
}

fn is_abandoned(container: &Container) -> bool {
    let is_overdue = container.record.step.is_some()
        && info::now_nanos().saturating_sub(container.record.created_at) > STEP_START_NANOS_MAX;
    let has_monitor = || match unix::connect(&container.dir.join(MONITOR_SOCKET)) {
        Ok(_) => true,
        Err(error) => ![libc::ENOENT, libc::ECONNREFUSED].contains(&error.errno()),
    };
    (container.status.phase.is_active() || is_overdue) && !has_monitor()
}

/// Locks the directory or a file of the container `id`.
fn lock_part(path: &Path, id: &str) -> Result<File> {
    lock_dir(path).map_err(|error| match error {
        Error::Host(error) if error.is_not_found() => Error::NoSuchContainer(id.to_owned()),
        other => other,
    })
}

pub(crate) fn lock_dir(dir: &Path) -> Result<File> {
    let operation = || format!("lock {}", dir.display());
    let file = File::open(dir).context(operation)?;
    file.lock().context(operation)?;
    Ok(file)
}

pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    Ok(created.context(|| format!("create {}", dir.display()))?)
}

/// Returns the sorted names in a directory, which may be missing.
pub(crate) fn entry_names(dir: &Path) -> Result<Vec<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.context(|| format!("read {}", dir.display()))?,
    };
    let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    Ok(names)
}

/// Returns `None` if the file does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.context(|| format!("read {}", path.display()))?,
    };
    let damaged = |error| Error::Failed(format!("{} is damaged ({error}): delete that file", path.display()));
    coracle_json::from_slice(&bytes).map(Some).map_err(damaged)
}

#[cfg(test)]
pub(crate) mod tests;
