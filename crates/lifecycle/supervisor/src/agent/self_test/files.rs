//! Writes to each disk of the node, and reads the files without which the next start would fail.

use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_problems::{Code, Problem};
use coracle_well_known::volume_dirs::DISKS_DIR;
use tokio::sync::Semaphore;

use super::CHECK_TIME_MAX;
use crate::agent::AgentConfig;

const DISKS_MAX: usize = 32;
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
    pub fn new(config: &AgentConfig, pod_logs: &Path) -> Self {
        let key = config.api.and_then(|_| std::fs::read_to_string(config.data_dir.pki("encryption.key")).ok());
        Self {
            data_dir: config.data_dir.clone(),
            pod_logs: pod_logs.to_owned(),
            encryption_key: key.map(Arc::from),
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

        let risk = self.read_for_start().err().map(|error| format!("the next start would fail: {error:#}"));
        problems.extend(risk.map(|cause| Code::DataAtRisk.because(cause)));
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
