//! Writes to each disk of the node, and reads the files without which the next start would fail.

use std::fs::DirEntry;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use coracle_bootstrap::DataDir;
use coracle_host::mount::MountInfo;
use coracle_problems::{Code, Problem};
use coracle_well_known::volume_dirs::DISKS_DIR;
use rustix::fs::Access;
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::{CHECK_TIME_MAX, Config};

const DISKS_MAX: usize = 32;
/// In the data directory.
const KUBELET_DIR: &str = "node/kubelet";
/// `ENFILE` and `EMFILE`, which have no `ErrorKind`.
const NO_FILE_DESCRIPTORS: [i32; 2] = [23, 24];

#[derive(Clone)]
pub(super) struct Probe {
    data_dir: DataDir,
    pod_logs: PathBuf,
    /// Of a control plane in this process, which keeps it for the life of the cluster.
    encryption_key: Option<Arc<str>>,
    /// Held by the thread of the probe, so that a disk which hangs costs only one.
    thread: Arc<Semaphore>,
}

impl Probe {
    pub fn new(config: &Config<'_>) -> Self {
        let key = config.has_control_plane.then(|| std::fs::read_to_string(config.data_dir.pki("encryption.key")));
        Self {
            data_dir: config.data_dir.clone(),
            pod_logs: config.pod_logs.to_owned(),
            encryption_key: key.and_then(Result::ok).map(Arc::from),
            thread: Arc::new(Semaphore::new(1)),
        }
    }

    pub async fn problems(&self) -> Vec<Problem> {
        let probe = self.clone();
        let run = async {
            let permit = self.thread.clone().acquire_owned().await?;
            let run = move || {
                let _permit = permit;
                probe.run()
            };
            anyhow::Ok(coracle_tasks::spawn_blocking(run).await?)
        };

        match tokio::time::timeout(CHECK_TIME_MAX, run).await {
            Ok(Ok(problems)) => problems,
            Ok(Err(error)) => {
                vec![Code::DiskFailing.because(format!("the disks were not checked: {error}")).undecided()]
            }
            Err(_) => vec![Code::DiskFailing.because(format!("the disk takes no write within {CHECK_TIME_MAX:?}"))],
        }
    }

    fn run(&self) -> Vec<Problem> {
        let disks = std::fs::read_dir(self.data_dir.root().join(DISKS_DIR)).into_iter().flatten().flatten();
        let mut dirs = vec![self.data_dir.node(), self.data_dir.volumes(), self.pod_logs.clone()];
        dirs.extend(disks.map(|disk| disk.path()).filter(|path| path.is_dir()).take(DISKS_MAX));

        let existing = dirs.iter().filter(|dir| dir.try_exists().unwrap_or(true));
        let mut problems = Vec::new();
        for (dir, error) in existing.filter_map(|dir| Some((dir, write_to(dir).err()?))) {
            // Then no file can be read either.
            if error.raw_os_error().is_some_and(|number| NO_FILE_DESCRIPTORS.contains(&number)) {
                let problem = Code::PodsFailing.because(format!("Coracle cannot open a file: {error}"));
                return vec![problem.with_remedy("raise its limit of open files, or the host's fs.file-max")];
            }
            problems.push(disk_problem(dir, &error));
        }

        let missing_disk = coracle_volumes::probe_disk(&self.data_dir.volumes()).err();
        problems.extend(missing_disk.map(|error| Code::DiskFailing.because(error.to_string())));

        let risk = |error: anyhow::Error| Code::DataAtRisk.because(format!("the next start would fail: {error:#}"));
        problems.extend(self.read_for_start().err().map(risk));
        if let Ok(root) = self.data_dir.root().canonicalize() {
            problems.extend(check_write_access(&root).err().map(|error| risk(error).with_remedy("make it writable")));
            problems.extend(deleted_volumes(&root));
        }
        problems
    }

    fn read_for_start(&self) -> Result<()> {
        coracle_bootstrap::load_settings(&self.data_dir)?;
        if let Some(in_use) = &self.encryption_key {
            let stored = coracle_bootstrap::check_keys(&self.data_dir)?;
            ensure!(stored.trim() == in_use.trim(), "pki/encryption.key is no longer the key of the stored data");
        }
        Ok(())
    }
}

/// A start opens again what this process has open for writing, and prepares the directories of the kubelet. It goes on
/// without the history.
fn check_write_access(root: &Path) -> Result<()> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    // The link of a descriptor has the permissions with which it was opened.
    let is_for_writing = |link: &DirEntry| link.metadata().is_ok_and(|metadata| !metadata.permissions().readonly());
    let open =
        entries(Path::new("/proc/self/fd")).filter(is_for_writing).filter_map(|link| link.path().read_link().ok());
    let prepared = entries(&root.join(KUBELET_DIR)).map(|entry| entry.path()).filter(|path| path.is_dir());

    let history = DataDir::new(root).history();
    let needed = open.filter(|path| path.starts_with(root) && !path.starts_with(&history));

    // Opening a file and closing it again would release this process's locks on it.
    for path in needed.chain(prepared) {
        if let Err(error @ (Errno::ROFS | Errno::PERM)) = rustix::fs::access(&path, Access::WRITE_OK) {
            bail!("{}: {error}", path.display());
        }
    }
    Ok(())
}

/// The kernel marks the mounts of a deleted directory. Only the pods of that volume fail, so this is a warning.
fn deleted_volumes(root: &Path) -> Vec<Problem> {
    let kubelet_dir = root.join(KUBELET_DIR);
    let mounts = coracle_host::mount::mounts().into_iter().flatten();
    let is_deleted = |mount: &MountInfo| {
        mount.root.to_string_lossy().ends_with("//deleted")
            && mount.target.starts_with(&kubelet_dir)
            && mount.target.parent().is_some_and(|plugin| plugin.ends_with("kubernetes.io~local-volume"))
    };
    let problem = |mount: MountInfo| {
        let name = mount.target.file_name().unwrap_or_default().to_string_lossy();
        let cause = format!("the directory of PersistentVolume {name} was deleted while a pod uses it");
        Code::DataAtRisk.because(cause).about(name).with_remedy("").warning_unless(false)
    };
    mounts.filter(is_deleted).take(DISKS_MAX).map(problem).collect()
}

/// A file without a name leaves nothing behind.
fn write_to(dir: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(&[1; 4096])?;
    file.sync_data()
}

fn disk_problem(dir: &Path, error: &io::Error) -> Problem {
    let problem = Code::DiskFailing.because(format!("the disk takes no write: {}: {error}", dir.display()));
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => problem.with_remedy("free some space there"),
        _ => problem,
    }
}
