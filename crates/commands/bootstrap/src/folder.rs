//! The folder of a cluster.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::before::Before;
use crate::files::{failed, make_folder};
use crate::{Error, Result};

/// How long a process that has been killed may take to be gone.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(10);
const ENDING_LOOK_EVERY: Duration = Duration::from_millis(20);
/// `PF_EXITING` of the kernel's `include/linux/sched.h`.
const FLAG_EXITING: u64 = 0x4;
/// SIGKILL, as a bit of a set of signals.
const KILLED: u64 = 1 << 8;

const SETTINGS: &str = "cluster.json";

/// Whether a process has been killed and is only being torn down.
fn is_ending(pid: &str) -> bool {
    let read = |file: &str| std::fs::read_to_string(Path::new("/proc").join(pid).join(file)).unwrap_or_default();
    let (stat, status) = (read("stat"), read("status"));
    // The name may hold anything, also parentheses: what follows the last one is fields.
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let state = fields.next().unwrap_or("X");
    let flags: u64 = fields.nth(5).and_then(|field| field.parse().ok()).unwrap_or_default();
    let pending = |line: &str| {
        let set = line.strip_prefix("SigPnd:").or_else(|| line.strip_prefix("ShdPnd:"));
        set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).is_some_and(|set| set & KILLED != 0)
    };
    matches!(state, "Z" | "X") || flags & FLAG_EXITING != 0 || status.lines().any(pending)
}

/// Names of everything a cluster keeps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterFolder(PathBuf);

/// Held by the one process that runs the cluster; ends with the process.
#[derive(Debug)]
pub struct FolderLock {
    _file: File,
    before: Before,
}

impl FolderLock {
    /// After a start that failed: leaves the folder as it was, unless there is a cluster in it that has kept data.
    pub fn undo_first_start(self) -> Result<()> {
        self.before.restore()
    }
}

impl ClusterFolder {
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self(root.to_owned())
    }

    /// `/var/lib/coracle` for root, else a folder of the user's own.
    #[must_use]
    pub fn default_path(is_root: bool) -> PathBuf {
        if is_root {
            return PathBuf::from("/var/lib/coracle");
        }
        let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("/tmp"), PathBuf::from);
        home.join(".local/share/coracle")
    }

    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0
    }

    #[must_use]
    pub fn settings(&self) -> PathBuf {
        self.0.join(SETTINGS)
    }

    #[must_use]
    pub fn pki(&self, file: &str) -> PathBuf {
        self.0.join("pki").join(file)
    }

    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// State of the node: volumes, logs, containers, images.
    #[must_use]
    pub fn node(&self) -> PathBuf {
        self.0.join("node")
    }

    /// Volumes of claims: what the users of the cluster keep.
    #[must_use]
    pub fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }

    /// The host ports and paths that the node has claimed.
    #[must_use]
    pub fn claims(&self) -> PathBuf {
        self.0.join("host.json")
    }

    /// Static pods.
    #[must_use]
    pub fn manifests(&self) -> PathBuf {
        self.0.join("manifests")
    }

    #[must_use]
    pub fn audit_log(&self) -> PathBuf {
        self.0.join("audit/audit.log")
    }

    #[must_use]
    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.0.join("admin.kubeconfig")
    }

    #[must_use]
    pub fn exists(&self) -> bool {
        self.settings().exists()
    }

    /// What of a cluster is there, the settings last.
    #[must_use]
    pub fn entries(&self) -> Vec<PathBuf> {
        let names = [
            "node",
            "volumes",
            "store",
            "pki",
            "audit",
            "manifests",
            "admin.kubeconfig",
            "kubeconfigs.json",
            "host.json",
            "lock",
        ];
        let found = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let cut_off = found.map(|entry| entry.path()).filter(|path| {
            crate::files::written_as(path).is_some_and(|name| names.contains(&name) || name == SETTINGS)
        });
        let all = names.iter().map(|name| self.0.join(name)).filter(|path| path.exists());
        all.chain(cut_off).chain(Some(self.settings()).filter(|path| path.exists())).collect()
    }

    /// Makes the folder when it is missing, and takes it for this process.
    pub fn lock(&self) -> Result<FolderLock> {
        if let Some(file) = self.0.ancestors().find(|path| path.exists()).filter(|path| !path.is_dir()) {
            return Err(Error::NotAFolder(file.to_owned()));
        }
        let before = Before::of(self);
        let path = self.0.join("lock");
        let mut file = self.open_lock(&path)?;
        let end = Instant::now() + ENDING_WAIT_MAX;
        loop {
            match file.try_lock() {
                Ok(()) if is_at(&file, &path) => break,
                // Who held it has removed the cluster with it.
                Ok(()) => file = self.open_lock(&path)?,
                Err(TryLockError::WouldBlock) => {
                    let mut pid = String::new();
                    let _ = file.rewind().and_then(|()| file.read_to_string(&mut pid));
                    let pid = pid.trim().to_owned();
                    if !is_ending(&pid) || Instant::now() > end {
                        return Err(Error::InUse { path: self.0.clone(), pid });
                    }
                    std::thread::sleep(ENDING_LOOK_EVERY);
                }
                Err(TryLockError::Error(error)) => return Err(failed("lock", &path)(error)),
            }
        }
        let written = file
            .set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| write!(file, "{}", std::process::id()))
            .and_then(|()| file.flush());
        written.map_err(failed("write", &path))?;
        Ok(FolderLock { _file: file, before })
    }

    /// Returns the ID of the process that holds the lock, without taking it.
    #[must_use]
    pub fn lock_holder(&self) -> Option<u32> {
        let path = self.0.join("lock");
        let pid = std::fs::read_to_string(&path).ok()?.trim().parse().ok()?;
        // The file outlives its holder, whose ID may have been reused.
        let mut descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let lock = File::open(&path).ok()?;
        descriptors.any(|descriptor| is_at(&lock, &descriptor.path())).then_some(pid)
    }

    fn open_lock(&self, path: &Path) -> Result<File> {
        make_folder(&self.0)?;
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        options.open(path).map_err(failed("open", path))
    }
}

/// Whether the open file is still the one of that name.
fn is_at(file: &File, path: &Path) -> bool {
    let number = |metadata: std::io::Result<std::fs::Metadata>| metadata.map(|found| (found.dev(), found.ino())).ok();
    number(file.metadata()) == number(std::fs::metadata(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_that_were_cut_off_are_of_the_cluster() {
        let temporary = tempfile::tempdir().expect("folder");
        let folder = ClusterFolder::new(temporary.path());
        for name in ["cluster.json", ".cluster.json.12.new", ".admin.kubeconfig.7.new", ".mine.12.new", ".x", "mine"] {
            std::fs::write(temporary.path().join(name), "").expect("written");
        }
        let mut entries = folder.entries();
        assert_eq!(entries.pop(), Some(folder.settings()), "the settings last");
        entries.sort();
        assert_eq!(
            entries,
            [".admin.kubeconfig.7.new", ".cluster.json.12.new"].map(|name| temporary.path().join(name))
        );
    }

    #[test]
    fn who_has_been_killed_is_ending() {
        assert!(!is_ending(&std::process::id().to_string()));
        let mut child = std::process::Command::new("sleep").arg("100").spawn().expect("run");
        let pid = child.id().to_string();
        assert!(!is_ending(&pid));
        child.kill().expect("killed");
        assert!(is_ending(&pid), "until somebody waits for it");
        child.wait().expect("waited");
        assert!(is_ending(&pid));
    }
}
