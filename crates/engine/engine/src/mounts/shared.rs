//! File systems that several containers use, which are mounted on the host for as long as any of them runs.
//!
//! They are mounted in `/run`, so nothing that removes or copies the data directory can reach their files. Each user holds a
//! shared lock on the directory, and the process that gets the exclusive lock unmounts.

use std::fs::File;
use std::path::PathBuf;

use coracle_host::{Context as _, fs as host_fs, mount};

use super::FileSystem;
use crate::store::create_private_dir;
use crate::{Container, Engine, IpcMode, Result};

/// The directory of one file system.
#[derive(Debug, Clone)]
pub(crate) struct SharedMount(PathBuf);

/// Keeps a file system mounted.
pub(crate) struct Hold {
    mount: SharedMount,
    lock: File,
}

impl SharedMount {
    pub fn of_volume(engine: &Engine, name: &str) -> Self {
        Self(engine.names.run_dir().join("volumes").join(name))
    }

    /// Returns the `/dev/shm` of the container with this ID, whose IPC namespace others may join.
    pub fn of_shm(engine: &Engine, id: &str) -> Self {
        Self(engine.names.run_dir().join("shm").join(id))
    }

    /// Unmounts what only this container has used, after its monitor was killed.
    pub fn release_abandoned(engine: &Engine, container: &Container) -> Result<()> {
        if container.config().security.ipc == IpcMode::Shareable {
            Self::of_shm(engine, container.id()).release()?;
        }
        container.config().volume_names().try_for_each(|name| Self::of_volume(engine, name).release())
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.0.join("mount")
    }

    /// Mounts the file system unless another container has.
    pub fn hold(&self, file_system: &FileSystem) -> Result<Hold> {
        let operation = || format!("lock {}", self.0.display());
        create_private_dir(&self.0)?;
        let hold = Hold { mount: self.clone(), lock: File::open(&self.0).context(operation)? };
        hold.lock.lock_shared().context(operation)?;

        let _lock = self.lock()?;
        if !mount::is_mountpoint(&self.path())? {
            create_private_dir(&self.path())?;
            file_system.mount(&self.path())?;
        }
        Ok(hold)
    }

    /// Keeps other holders from mounting or filling it.
    pub fn lock(&self) -> Result<File> {
        let operation = || format!("lock {}", self.0.display());
        let file = File::create(self.0.join("lock")).context(operation)?;
        file.lock().context(operation)?;
        Ok(file)
    }

    /// Removes the directory, once no container can ask for it any more.
    pub fn remove(&self) -> Result<()> {
        self.release()?;
        Ok(host_fs::remove_all(&self.0)?)
    }

    fn release(&self) -> Result<()> {
        if let Ok(dir) = File::open(&self.0)
            && dir.try_lock().is_ok()
        {
            mount::umount_detach(&self.path())?;
        }
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // What stays mounted is unmounted by its next user, or when it is removed.
        self.lock.unlock().ok();
        self.mount.release().ok();
    }
}
