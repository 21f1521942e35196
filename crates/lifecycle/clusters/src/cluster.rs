//! The directory of a named cluster, and what stops and removes it.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{DataDir, named};
use coracle_host::process;
use coracle_instance::host_resources::released_marker;
use rustix::process::Signal;
use tokio::io::unix::AsyncFd;

use crate::plan::{Name, State};

/// How long the process of a cluster gets to end after each signal.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(60);
/// Another command may remove the directory or its parent while this one creates them.
const LOCK_ATTEMPTS_MAX: usize = 10;
/// `up` and `reset` lock the directory of a kubeconfig, so it must not be the one that their parent has locked.
const KUBECONFIG_DIR: &str = "kube";

/// A named cluster of this user, which need not exist.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) name: Name,
    dir: PathBuf,
    /// What `up` and `reset` are given.
    pub data_dir: DataDir,
}

/// A cluster that no other command is starting, stopping or removing.
pub(crate) struct Locked<'a> {
    pub cluster: &'a Cluster,
    _lock: File,
}

/// What happens to containers and images that are stored in the cluster's own directory.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Removal {
    All,
    KeepEngine,
}

fn home() -> PathBuf {
    named::home(coracle_instance::is_root())
}

impl Cluster {
    /// Names a cluster, and creates nothing.
    #[must_use]
    pub fn new(name: Name) -> Self {
        Self { dir: home().join(name.to_string()), data_dir: named::data_dir(&home(), &name.to_string()), name }
    }

    pub(crate) fn find(name: Name) -> Result<Self> {
        let cluster = Self::new(name);
        ensure!(
            cluster.dir.is_dir(),
            "there is no cluster {} in {}: see `coracle cluster ls`; root and each user have their own",
            cluster.name,
            home().display()
        );
        Ok(cluster)
    }

    pub(crate) fn all() -> Vec<Self> {
        let names = named::names(&home()).into_iter().filter_map(|name| name.parse().ok());
        names.map(Self::new).filter(|cluster| cluster.record().exists() || cluster.data_dir.exists()).collect()
    }

    pub(crate) fn state(&self) -> State {
        State::of(self.data_dir.lock_holder().is_some(), self.data_dir.exists())
    }

    /// The link to this binary that the command of `run` finds on its PATH.
    pub(crate) fn kubectl(&self) -> PathBuf {
        self.kubeconfig().with_file_name("kubectl")
    }

    pub(crate) fn record(&self) -> PathBuf {
        crate::record::path(&self.data_dir)
    }

    /// Only the cluster of `run` has one here.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.dir.join(KUBECONFIG_DIR).join("config")
    }

    /// Creates the directory if needed, and locks it.
    pub(crate) fn lock(&self) -> Result<Locked<'_>> {
        for _ in 0..LOCK_ATTEMPTS_MAX {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
            let dir = match created.and_then(|()| File::open(&self.dir)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                dir => dir.with_context(|| format!("create {}", self.dir.display()))?,
            };
            match dir.try_lock() {
                Ok(()) if dir.metadata()?.nlink() > 0 => return Ok(Locked { cluster: self, _lock: dir }),
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => break,
                Err(error) => return Err(error).with_context(|| format!("lock {}", self.dir.display())),
            }
        }
        bail!("the cluster {} is in use by another command, which is starting, stopping or removing it", self.name)
    }
}

impl Locked<'_> {
    /// Ends the cluster's process and its pods. With `now`, the pods are killed.
    pub async fn stop(&self, now: bool) -> Result<()> {
        let data_dir = &self.cluster.data_dir;
        self.end_process().await?;
        if !data_dir.exists() || !data_dir.claims().exists() {
            return Ok(());
        }

        // The marker protects the volumes for a copy of the cluster, and a stop makes none.
        let marker = released_marker(data_dir);
        let was_released = marker.exists();
        let flags: &[&str] = if now { &["--keep-data", "--now"] } else { &["--keep-data"] };
        self.reset(flags, Stdio::inherit()).await?;
        if was_released { Ok(()) } else { remove_file(marker) }
    }

    /// Returns what `reset` has printed.
    pub async fn remove(&self, removal: Removal) -> Result<String> {
        let Cluster { name, dir, data_dir } = self.cluster;
        self.end_process().await?;

        // Pods outlive a data directory that was deleted by hand.
        let has_data = data_dir.exists() || data_dir.is_recognized();
        let flags: &[&str] = match removal {
            Removal::All => &["--yes", "--keep-engine=false"],
            Removal::KeepEngine => &["--yes"],
        };
        let report = match self.reset(flags, Stdio::piped()).await {
            Err(_) if !has_data => format!("Removed the cluster {name}, which had no data.\n"),
            report => report?,
        };

        let mut own = crate::log::files(data_dir).into_iter().chain([
            self.cluster.kubeconfig(),
            self.cluster.kubectl(),
            crate::ingress::path(data_dir),
            self.cluster.record(),
        ]);
        own.try_for_each(remove_file)?;
        // These stay if they hold anything else.
        let _ = std::fs::remove_dir(dir.join(KUBECONFIG_DIR));
        let _ = std::fs::remove_dir(dir).and_then(|()| std::fs::remove_dir(home()));
        Ok(report)
    }

    async fn end_process(&self) -> Result<()> {
        let data_dir = &self.cluster.data_dir;
        let Some(pid) = data_dir.lock_holder() else { return Ok(()) };
        let pidfd = process::pidfd(pid.cast_signed());
        // The ID may have passed to another process before it was opened.
        if data_dir.lock_holder() != Some(pid) {
            return Ok(());
        }

        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        let pidfd = AsyncFd::new(pidfd?)?;
        for signal in [Signal::TERM, Signal::KILL] {
            process::pidfd_kill(pidfd.get_ref(), signal.as_raw())?;
            if tokio::time::timeout(STOP_TIME_MAX, pidfd.readable()).await.is_ok() {
                return Ok(());
            }
        }
        bail!("process {pid} of the cluster {} does not end: is its disk hung?", self.cluster.name)
    }

    /// `stderr` gets its progress and its error.
    async fn reset(&self, flags: &[&str], stderr: Stdio) -> Result<String> {
        let mut reset = crate::coracle()?;
        reset.arg("reset").args(flags).arg("--data-dir").arg(self.cluster.data_dir.root()).stdin(Stdio::null());
        let child = reset.stdout(Stdio::piped()).stderr(stderr).spawn().context("run coracle reset")?;
        let output = child.wait_with_output().await?;

        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success() || !text.is_empty(), "`coracle reset` failed ({})", output.status);
        ensure!(output.status.success(), "{}", text.trim().trim_start_matches("coracle: "));
        Ok(text)
    }
}

fn remove_file(path: PathBuf) -> Result<()> {
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("remove {}", path.display())),
    }
}
