//! A test cluster: the real binary in its own directory, driven by stock kubectl.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::registry::free_port;
use crate::{Kubectl, send_signal, try_wait_for, wait_for};

/// Longer than `up` waits for its node and DNS, so that a failed start shows its own error.
const READY_WAIT_MAX: Duration = Duration::from_secs(330);
const STOP_WAIT_MAX: Duration = Duration::from_secs(120);
const LOG_TAIL_LINES: usize = 200;

const DIR_PREFIX: &str = "coracle-test-";
/// File that holds the PID of the test that created the directory.
const OWNER_FILE: &str = "owner";

/// Removes clusters left behind by tests that were killed before cleanup.
fn sweep(binary: &Path) {
    for entry in std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with(DIR_PREFIX) {
            continue;
        }
        let owner = std::fs::read_to_string(entry.path().join(OWNER_FILE)).unwrap_or_default();
        if owner.is_empty() || Path::new("/proc").join(&owner).exists() {
            continue;
        }
        let data = entry.path().join("data");
        if data.exists() && !remove(binary, &data) {
            continue;
        }
        let _ = std::fs::remove_dir_all(entry.path());
    }
}

/// Stops a cluster that outlived its test, and resets it.
fn remove(binary: &Path, data: &Path) -> bool {
    if let Ok(pid) = std::fs::read_to_string(data.join("lock")) {
        let command = std::fs::read(Path::new("/proc").join(pid.trim()).join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&command).contains(&*data.to_string_lossy()) {
            let _ = pid.trim().parse().map(|pid| send_signal(pid, "KILL"));
        }
    }
    // Killed processes take a moment to exit.
    try_wait_for("the reset", Duration::from_secs(5), || {
        let mut reset = crate::isolated_command(binary);
        reset.args(["reset", "--yes", "--data-dir"]).arg(data).stdout(Stdio::null()).stderr(Stdio::null());
        reset.status().is_ok_and(|status| status.success())
    })
    .is_ok()
}

/// How to start a cluster.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The `coracle` program to run.
    pub binary: PathBuf,
    /// For example `10.200.0.0/24`. Must not overlap with that of another cluster on this host. If empty, `up`
    /// chooses its CIDRs and ports as it does for a user, which is for tests on a private host.
    pub pod_cidr: String,
    /// For example `10.201.0.0/24`.
    pub service_cidr: String,
    /// Extra arguments for `up`.
    pub arguments: Vec<String>,
    /// Extra environment variables for `up`.
    pub environment: Vec<(String, String)>,
}

/// A cluster that is torn down on drop, including all its pods.
pub struct Cluster {
    options: Options,
    dir: tempfile::TempDir,
    process: Option<Child>,
    output: Arc<Mutex<String>>,
    port: u16,
    /// `ADDRESS:PORT` of the service proxy's health and metrics endpoints. They differ per cluster, because clusters
    /// run in parallel.
    pub proxy_health: String,
    /// The metrics endpoint that goes with `proxy_health`.
    pub proxy_metrics: String,
}

impl Cluster {
    /// Starts a cluster and waits until it reports readiness.
    pub fn start(options: Options) -> Result<Self> {
        let mut cluster = Self::new(options)?;
        cluster.up()?;
        Ok(cluster)
    }

    /// Creates a cluster without starting it.
    pub fn new(options: Options) -> Result<Self> {
        sweep(&options.binary);
        let dir = tempfile::Builder::new().prefix(DIR_PREFIX).tempdir()?;
        std::fs::write(dir.path().join(OWNER_FILE), std::process::id().to_string())?;
        let port = free_port()?;
        let local = |port: u16| format!("127.0.0.1:{port}");
        let proxy_health = local(free_port()?);
        let proxy_metrics = local(free_port()?);
        Ok(Self { options, dir, process: None, output: Arc::default(), port, proxy_health, proxy_metrics })
    }

    /// Runs `coracle up` on the data directory, which may already exist, and waits until the cluster is ready.
    pub fn up(&mut self) -> Result<()> {
        self.begin()?;
        let ready = wait_for("the cluster", READY_WAIT_MAX, || {
            let ended = self.process.as_mut()?.try_wait().ok().flatten().is_some();
            if self.output().contains("Ready after") { Some(true) } else { ended.then_some(false) }
        });
        ensure!(ready, "`coracle up` ended:\n{}\n{}", self.output(), self.log());
        Ok(())
    }

    /// Replaces the extra arguments of the next `up`, which are separated by spaces.
    pub fn set_arguments(&mut self, arguments: &str) {
        self.options.arguments = arguments.split_whitespace().map(str::to_owned).collect();
    }

    /// Runs `coracle up` with a fault injected into one of its tasks, and returns its exit code.
    pub fn up_until_fault(&mut self, fault: &str) -> Result<Option<i32>> {
        self.options.environment.push(("CORACLE_TEST_FAULT".to_owned(), fault.to_owned()));
        let begun = self.begin();
        self.options.environment.pop();
        begun?;
        let status = wait_for(fault, READY_WAIT_MAX, || self.process.as_mut()?.try_wait().ok().flatten());
        self.process = None;
        Ok(status.code())
    }

    /// Runs `coracle up` and does not wait.
    pub fn begin(&mut self) -> Result<()> {
        let log = std::fs::File::create(self.dir.path().join("stderr.log"))?;
        let mut command = self.command(&["up", "--node-name", "node-1"]);
        command.arg("--kubeconfig").arg(self.kubeconfig());
        if !self.options.pod_cidr.is_empty() {
            command
                .args(["--listen", &format!("127.0.0.1:{}", self.port)])
                .args(["--healthz-bind-address", &self.proxy_health, "--metrics-bind-address", &self.proxy_metrics])
                .args(["--pod-cidr", &self.options.pod_cidr, "--service-cidr", &self.options.service_cidr]);
        }
        let mut process = command
            .args(&self.options.arguments)
            .envs(self.options.environment.iter().cloned())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", self.options.binary.display()))?;
        let stdout = process.stdout.take().context("no output of `up`")?;
        self.process = Some(process);
        self.output = Arc::default();
        let shared = self.output.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(std::result::Result::ok) {
                let mut text = shared.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                text.push_str(&line);
                text.push('\n');
            }
        });
        Ok(())
    }

    /// Returns the standard output of `up`.
    #[must_use]
    pub fn output(&self) -> String {
        self.output.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Returns the log of `up`.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("stderr.log")).unwrap_or_default()
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the directory of pod logs, which is `/var/log/pods` for only one cluster of a host.
    ///
    /// # Panics
    /// If the cluster has not started a node.
    #[must_use]
    pub fn pod_logs_dir(&self) -> PathBuf {
        let output = self.output();
        let dir = output.lines().find_map(|line| line.split_once(" ms  ")?.1.split_once(", links in "));
        dir.expect("`up` prints the log directories").0.into()
    }

    /// Returns the path of the administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("kubeconfig")
    }

    /// Returns a directory for the test's own files, which is removed with the cluster.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the ID of the `up` process, or 0 while it is stopped.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Child::id)
    }

    /// Sends SIGKILL, to simulate a crash.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else { bail!("not running") };
        process.kill()?;
        process.wait()?;
        Ok(())
    }

    /// Sends SIGINT, like Ctrl-C, and waits for the process to exit.
    pub fn interrupt(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else { bail!("not running") };
        send_signal(process.id(), "INT")?;
        wait_for("the end of `up`", STOP_WAIT_MAX, || process.try_wait().ok().flatten());
        Ok(())
    }

    /// Builds a command for this cluster's binary with `arguments` and `--data-dir`.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = crate::isolated_command(&self.options.binary);
        command.args(arguments).arg("--data-dir").arg(self.data_dir()).stdin(Stdio::null());
        command
    }

    /// Runs [`Self::command`] and returns its output.
    pub fn coracle(&self, arguments: &[&str]) -> Result<Output> {
        self.command(arguments).output().with_context(|| format!("run coracle {arguments:?}"))
    }

    /// Loads an OCI layout into the node.
    pub fn load_image(&self, layout: &Path) -> Result<()> {
        let output = self.coracle(&["image", "load", &layout.to_string_lossy()])?;
        ensure!(output.status.success(), "image load: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Returns a stock kubectl runner for a namespace of this cluster.
    #[must_use]
    pub fn kubectl(&self, namespace: &str) -> Kubectl {
        Kubectl { kubeconfig: self.kubeconfig(), namespace: namespace.to_owned() }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("log of the cluster:\n{}", lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"));
        }
        if self.process.is_some() {
            let _ = self.kill();
        }
        if !self.data_dir().exists() {
            return;
        }
        match self.coracle(&["reset", "--yes"]) {
            Ok(output) if output.status.success() => {}
            Ok(output) => eprintln!(
                "reset: {}{}",
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            ),
            Err(error) => eprintln!("reset: {error:#}"),
        }
    }
}
