//! Layout and lock of a cluster's data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_files::proc::Stat;

use crate::files::{create_dir, failed};
use crate::snapshot::DirSnapshot;
use crate::{Error, Ownership, Result};

/// How long to wait for a killed process to release the lock.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// SIGKILL's bit in a signal mask.
const SIGKILL_MASK: u64 = 1 << 8;

const SETTINGS: &str = "cluster.json";

/// Returns whether a process is exiting or has a pending SIGKILL.
fn is_exiting(pid: &str) -> bool {
    // The holder of the lock has not written its PID yet.
    if pid.is_empty() {
        return false;
    }
    let Some(stat) = Stat::of(pid) else { return true };
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = |line: &str| {
        let set = line.strip_prefix("SigPnd:").or_else(|| line.strip_prefix("ShdPnd:"));
        set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).is_some_and(|set| set & SIGKILL_MASK != 0)
    };
    matches!(stat.state, 'Z' | 'X') || stat.is_exiting || status.lines().any(pending)
}

/// A cluster's data directory and the paths in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDir(PathBuf);

/// Exclusive lock on a data directory. It is released when dropped or when the process exits.
#[derive(Debug)]
pub struct DataDirLock {
    _file: File,
    snapshot: DirSnapshot,
}

impl DataDirLock {
    /// Restores the directory after a failed start, unless its cluster has stored data.
    pub fn undo_first_start(self) -> Result<()> {
        self.snapshot.restore()
    }
}

impl DataDir {
    /// Names a data directory. It is neither created nor locked.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self(root.to_owned())
    }

    /// Returns `/var/lib/coracle` for root, and `~/.local/share/coracle` for other users.
    #[must_use]
    pub fn default_path(is_root: bool) -> PathBuf {
        if is_root {
            return PathBuf::from("/var/lib/coracle");
        }
        let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("/tmp"), PathBuf::from);
        home.join(".local/share/coracle")
    }

    /// Returns the directory itself.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// Returns the path of `cluster.json`.
    #[must_use]
    pub fn settings(&self) -> PathBuf {
        self.0.join(SETTINGS)
    }

    /// Returns the path of a key or certificate in `pki`.
    #[must_use]
    pub fn pki(&self, file: &str) -> PathBuf {
        self.0.join("pki").join(file)
    }

    /// Returns the directory of the store.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// The member of a stacked etcd: its record, data and log.
    #[must_use]
    pub fn etcd(&self) -> PathBuf {
        self.0.join("etcd")
    }

    /// The URLs of the cluster's API servers, one per line, if it has had several.
    #[must_use]
    pub fn api_servers(&self) -> PathBuf {
        self.0.join("api-servers")
    }

    /// State of the node: volumes, logs, containers, images.
    #[must_use]
    pub fn node(&self) -> PathBuf {
        self.0.join("node")
    }

    /// Data directories of the nodes that `up --nodes` adds.
    #[must_use]
    pub fn local_nodes(&self) -> PathBuf {
        self.0.join("local-nodes")
    }

    /// Directories of provisioned PVs, which hold user data.
    #[must_use]
    pub fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }

    /// The host ports and paths that the node has claimed.
    #[must_use]
    pub fn claims(&self) -> PathBuf {
        self.0.join("host.json")
    }

    /// What `--apply` could not apply.
    #[must_use]
    pub fn apply_status(&self) -> PathBuf {
        self.0.join("apply-status.json")
    }

    /// Static pod manifests.
    #[must_use]
    pub fn manifests(&self) -> PathBuf {
        self.0.join("manifests")
    }

    /// Returns the default path of the audit log.
    #[must_use]
    pub fn audit_log(&self) -> PathBuf {
        self.0.join("audit/audit.log")
    }

    /// The history of objects.
    #[must_use]
    pub fn history(&self) -> PathBuf {
        self.0.join("history")
    }

    /// The state of the automatic backups, and by default the backups themselves.
    #[must_use]
    pub fn backups(&self) -> PathBuf {
        self.0.join("backups")
    }

    /// What a restore has unpacked and not yet moved into place.
    #[must_use]
    pub fn restoring(&self) -> PathBuf {
        self.0.join("restoring")
    }

    /// Returns the path of the administrator's kubeconfig.
    #[must_use]
    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.0.join("admin.kubeconfig")
    }

    /// Returns whether a cluster or a worker was created here, judging by its settings file.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.settings().exists()
    }

    /// Returns whether it holds something that only Coracle writes. Other programs and people also have directories with
    /// `manifests`, `pki`, `etcd` or `volumes`.
    #[must_use]
    pub fn is_recognized(&self) -> bool {
        let marks = [
            "kubeconfigs.json",
            "pki/encryption.key",
            "pki/kubelet-client-current.pem",
            "store/mark",
            "etcd/member.json",
            "node/images/leases",
            "node/runtime",
            "engine/names",
            crate::ownership::FILE,
        ];
        let is_lock = |text: String| text.trim().bytes().all(|byte| byte.is_ascii_digit());
        marks.iter().any(|mark| self.0.join(mark).exists())
            || std::fs::read_to_string(self.0.join("lock")).is_ok_and(is_lock)
            || self.has_only_volumes()
    }

    /// Returns whether it is as `reset --keep-volumes` of release 0.3.0 leaves it.
    pub(crate) fn has_only_volumes(&self) -> bool {
        let is_volume = |entry: std::fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b"pvc-");
        self.entries() == [self.volumes()] && self.volumes().read_dir().into_iter().flatten().flatten().any(is_volume)
    }

    /// Returns the entries that exist and that a cluster uses, the settings last. They may hold files of the user, which
    /// [`Ownership`] tells apart.
    #[must_use]
    pub fn entries(&self) -> Vec<PathBuf> {
        let names = [
            "node",
            "local-nodes",
            "engine",
            "volumes",
            "store",
            "etcd",
            "api-servers",
            "pki",
            "audit",
            "history",
            "backups",
            "restored-settings",
            "restoring",
            "manifests",
            "admin.kubeconfig",
            "kubeconfigs.json",
            "host.json",
            crate::flags::FILE,
            crate::ownership::FILE,
            "lock",
        ];
        let found = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let interrupted_writes = found.map(|entry| entry.path()).filter(|path| {
            crate::files::temporary_file_target(path).is_some_and(|name| names.contains(&name) || name == SETTINGS)
        });
        let all = names.iter().map(|name| self.0.join(name)).filter(|path| path.exists());
        all.chain(interrupted_writes).chain(Some(self.settings()).filter(|path| path.exists())).collect()
    }

    /// Creates the directory if needed, locks it, and closes it to other users. Fails if another process holds the lock.
    pub fn lock(&self) -> Result<DataDirLock> {
        if let Some(file) = self.0.ancestors().find(|path| path.exists()).filter(|path| !path.is_dir()) {
            return Err(Error::NotADirectory(file.to_owned()));
        }
        Ownership::check(self)?;

        let snapshot = DirSnapshot::of(self);
        let path = self.0.join("lock");
        let mut file = self.open_lock(&path)?;
        let deadline = Instant::now() + EXIT_WAIT_MAX;
        loop {
            match file.try_lock() {
                Ok(()) if is_same_file(&file, &path) => break,
                // The previous holder deleted the lock file along with the cluster.
                Ok(()) => file = self.open_lock(&path)?,
                Err(TryLockError::WouldBlock) => {
                    let mut pid = String::new();
                    let _ = file.rewind().and_then(|()| file.read_to_string(&mut pid));
                    let pid = pid.trim().to_owned();
                    if !is_exiting(&pid) || Instant::now() > deadline {
                        return Err(Error::InUse { path: self.0.clone(), pid });
                    }
                    std::thread::sleep(EXIT_POLL_INTERVAL);
                }
                Err(TryLockError::Error(error)) => return Err(failed("lock", &path)(error)),
            }
        }

        // Before the process ID, which marks the directory as used.
        Ownership::claim(self)?;
        self.close_to_other_users();
        let written = file
            .set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| write!(file, "{}", std::process::id()))
            .and_then(|()| file.flush());
        written.map_err(failed("write", &path))?;
        Ok(DataDirLock { _file: file, snapshot })
    }

    /// Returns the ID of the process that holds the lock, without taking it.
    #[must_use]
    pub fn lock_holder(&self) -> Option<u32> {
        let path = self.0.join("lock");
        let pid = std::fs::read_to_string(&path).ok()?.trim().parse().ok()?;
        // The file outlives its holder, whose ID may have been reused.
        let mut descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        // Opening the file would make this process its holder, if the ID is its own.
        let lock = identity(std::fs::metadata(&path))?;
        descriptors.any(|descriptor| identity(std::fs::metadata(descriptor.path())) == Some(lock)).then_some(pid)
    }

    fn open_lock(&self, path: &Path) -> Result<File> {
        create_dir(&self.0)?;
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        options.open(path).map_err(failed("open", path))
    }
}

/// Returns whether `path` still refers to the open file.
fn is_same_file(file: &File, path: &Path) -> bool {
    identity(file.metadata()) == identity(std::fs::metadata(path))
}

fn identity(metadata: std::io::Result<std::fs::Metadata>) -> Option<(u64, u64)> {
    metadata.map(|found| (found.dev(), found.ino())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_holds_the_lock_only_until_it_releases_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = DataDir::new(&dir.path().join("data"));
        let lock = data_dir.lock().expect("the lock");
        assert_eq!(data_dir.lock_holder(), Some(std::process::id()));

        drop(lock);
        assert_eq!(data_dir.lock_holder(), None);
    }

    #[test]
    fn entries_include_interrupted_writes() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        for name in ["cluster.json", ".cluster.json.12.new", ".admin.kubeconfig.7.new", ".mine.12.new", ".x", "mine"] {
            std::fs::write(temporary.path().join(name), "").expect("written");
        }
        let mut entries = data_dir.entries();
        assert_eq!(entries.pop(), Some(data_dir.settings()), "the settings last");
        entries.sort();
        assert_eq!(
            entries,
            [".admin.kubeconfig.7.new", ".cluster.json.12.new"].map(|name| temporary.path().join(name))
        );
    }

    #[test]
    fn detects_killed_processes() {
        assert!(!is_exiting(&std::process::id().to_string()));
        let mut child = std::process::Command::new("sleep").arg("100").spawn().expect("run");
        let pid = child.id().to_string();
        assert!(!is_exiting(&pid));
        child.kill().expect("killed");
        assert!(is_exiting(&pid), "also before it is reaped");
        child.wait().expect("waited");
        assert!(is_exiting(&pid));
    }
}
