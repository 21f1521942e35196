//! The Coracle that a suite tests: a cluster of three nodes, the control plane of an emulated worker, or the runtime alone.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::Suite;
use super::process::{Interrupt, Process};
use crate::dist::output;

const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The runtime has no kubelet that would send a range.
const POD_CIDR: &str = "10.199.0.0/24";

/// A Coracle process with a temporary directory. The caller must call [`Server::remove`].
pub struct Server {
    suite: Suite,
    binary: PathBuf,
    dir: PathBuf,
    process: Option<Process>,
}

impl Server {
    /// Starts what `suite` tests, with further `flags`, and its output in the file `log`.
    pub fn start(suite: Suite, binary: &Path, flags: &[String], log: &Path) -> Result<Self> {
        // /tmp may be in memory. Pods in user namespaces must be able to pass through the directory.
        let dir = tempfile::TempDir::with_prefix_in("coracle-suite-", "/var/tmp")?;
        fs::set_permissions(&dir, Permissions::from_mode(0o711))?;
        let mut server = Self { suite, binary: binary.to_owned(), dir: dir.path().to_owned(), process: None };

        let mut command = server.coracle();
        match suite {
            Suite::Conformance | Suite::Further => command.args(["up", "--nodes", &NODES.to_string()]),
            Suite::Worker => command.arg("up").args(coracle_guest::worker::UP_FLAGS),
            Suite::Critest => command.args(["runtime", "--pod-cidr", POD_CIDR, "--listen", &server.cri_endpoint()]),
        };
        command.arg("--data-dir").arg(server.data_dir());
        command.args(flags);
        server.process = Some(Process::start(&mut command, log)?);

        // From now on the directory may hold mounts of the host's files, so only a reset makes it safe to delete.
        server.dir = dir.keep();
        Ok(server)
    }

    /// Waits until all nodes are Ready, or the runtime accepts connections.
    pub fn wait_until_ready(&mut self, interrupt: &Interrupt) -> Result<()> {
        self.wait_for_nodes(if self.suite == Suite::Worker { 1 } else { NODES }, interrupt)
    }

    /// Like [`Self::wait_until_ready`], for a cluster of `count` nodes.
    pub fn wait_for_nodes(&mut self, count: usize, interrupt: &Interrupt) -> Result<()> {
        let start = Instant::now();
        interrupt.poll(|| {
            if let Some(process) = &mut self.process {
                ensure!(process.status()?.is_none(), "Coracle has exited: see coracle.log");
            }
            ensure!(start.elapsed() < START_TIMEOUT, "Coracle is not ready after {START_TIMEOUT:?}");
            Ok(self.is_ready(count)?.then_some(()))
        })
    }

    /// Stops Coracle, and removes its pods, networks and files.
    pub fn remove(mut self) -> Result<()> {
        drop(self.process.take());

        let data = self.data_dir();
        if data.exists() {
            // In its own process group, the reset outlasts a second Ctrl-C.
            output(self.coracle().process_group(0).args(["reset", "--yes", "--data-dir"]).arg(&data))
                .with_context(|| format!("cannot clean up {}", data.display()))?;
        }
        fs::remove_dir_all(&self.dir).with_context(|| format!("remove {}", self.dir.display()))
    }

    /// Keeps a command away from the user's clusters and the host's configuration.
    pub fn set_environment(&self, command: &mut Command) {
        command.env("HOME", &self.dir).env("KUBECONFIG", self.kubeconfig());
        command.env("CORACLE_CONFIG", "").env("CORACLE_ADMIN_CONF", "");
        for variable in ["SUDO_USER", "SUDO_UID", "SUDO_GID"] {
            command.env_remove(variable);
        }
    }

    /// Returns a command for the binary under test that uses this cluster.
    pub fn coracle(&self) -> Command {
        let mut command = Command::new(&self.binary);
        self.set_environment(&mut command);
        command
    }

    /// Returns the temporary directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the cluster's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// Returns the URL of the runtime's socket.
    pub fn cri_endpoint(&self) -> String {
        format!("unix://{}", self.cri_socket().display())
    }

    fn cri_socket(&self) -> PathBuf {
        self.dir.join("cri.sock")
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn is_ready(&self, count: usize) -> Result<bool> {
        if self.suite == Suite::Critest {
            return Ok(UnixStream::connect(self.cri_socket()).is_ok());
        }
        if !self.kubeconfig().exists() {
            return Ok(false);
        }

        let nodes = self.coracle().args(["kubectl", "get", "nodes", "--request-timeout=10s"]).output()?;
        Ok(nodes.status.success() && String::from_utf8_lossy(&nodes.stdout).matches(" Ready ").count() == count)
    }
}
