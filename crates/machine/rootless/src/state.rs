//! The directory through which a user's commands find the keeper.

use std::fs::File;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::read;

/// Exists only inside the namespaces.
pub(crate) const RUN_DIR: &str = "/run/coracle-rootless";
/// A symlink to the state directory.
pub(crate) const STATE_LINK: &str = "/run/coracle-rootless/state";
/// The network namespace.
pub(crate) const NETNS: &str = "/run/coracle-rootless/net";
/// The host's `/var/log`.
pub(crate) const HOST_LOGS: &str = "/run/coracle-rootless/host-logs";
const MACHINE_ID_CHARACTERS: usize = 8;

#[derive(Debug, Clone)]
pub(crate) struct StateDir(pub PathBuf);

impl StateDir {
    /// It is in the home directory, which unlike `$XDG_RUNTIME_DIR` is the same for every login and outlasts them. Machines
    /// may share that directory.
    pub fn of_user() -> Self {
        let is_writable = |home: &PathBuf| rustix::fs::access(home, rustix::fs::Access::WRITE_OK).is_ok();
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute()).filter(is_writable);
        let machine: String =
            read("/etc/machine-id").chars().filter(char::is_ascii_hexdigit).take(MACHINE_ID_CHARACTERS).collect();
        Self(match home {
            Some(home) => home.join(format!(".local/state/coracle-{machine}").trim_end_matches('-')),
            None => format!("/tmp/coracle-{}", rustix::process::geteuid().as_raw()).into(),
        })
    }

    pub fn socket(&self) -> PathBuf {
        self.0.join("keeper.sock")
    }

    /// What a keeper needs to take over from one that was killed.
    pub fn record(&self) -> PathBuf {
        self.0.join("keeper.json")
    }

    /// `/var/log` of the namespaces.
    pub fn logs(&self) -> PathBuf {
        self.0.join("log")
    }

    /// Creates the directory and waits for its lock, without which no keeper starts or ends.
    pub fn lock(&self) -> Result<File> {
        let path = self.0.join("lock");
        loop {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
            created.with_context(|| format!("create {}", self.0.display()))?;
            let is_foreign = |it: std::fs::Metadata| it.uid() != rustix::process::geteuid().as_raw();
            ensure!(!self.0.symlink_metadata().is_ok_and(is_foreign), "{} belongs to another user", self.0.display());
            // A keeper that ends removes the file and the directory.
            match File::create(&path).and_then(|file| file.lock().map(|()| file)) {
                Ok(file) if file.metadata()?.nlink() > 0 => return Ok(file),
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("lock {}", path.display()));
                }
                _ => {}
            }
        }
    }

    /// Removes all but the logs of pods, unless a command holds the lock. Returns whether the keeper may end.
    pub fn remove(&self) -> bool {
        let path = self.0.join("lock");
        let lock = File::options().write(true).open(&path);
        if lock.as_ref().is_ok_and(|lock| lock.try_lock().is_err()) {
            return false;
        }
        // What stays is replaced by the next keeper.
        let _ = std::fs::remove_dir(self.logs());
        for file in [self.socket(), self.record(), path] {
            let _ = std::fs::remove_file(file);
        }
        let _ = std::fs::remove_dir(&self.0);
        true
    }
}

/// Returns the directory of the user's sockets, if this login has one.
pub(crate) fn runtime_dir() -> Option<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let dirs = [std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from), Some(format!("/run/user/{uid}").into())];
    let is_own = |dir: &Path| dir.is_absolute() && dir.metadata().is_ok_and(|metadata| metadata.uid() == uid);
    dirs.into_iter().flatten().find(|dir| is_own(dir))
}
