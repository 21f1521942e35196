//! The agent process of a local node: both how it is supervised and how it starts.
//!
//! It is `coracle local-node NETNS NAME FLAGS...`, which enters the namespace and continues as `coracle join`. The first
//! line of its standard input holds the arguments with the token, which other users could read on a command line. It stops
//! at the end of that input, and so also when the cluster's process is killed.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_client::Client;
use coracle_host::netns;
use coracle_host::process::{self, Namespace};
use coracle_join::tokens::{self, BootstrapToken};
use coracle_tasks::{Task, spawn_thread};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::NodeDir;

/// The hidden subcommand of the process.
pub const COMMAND: &str = "local-node";
/// A token is deleted once its node has started. This covers a start that is killed.
const TOKEN_TTL: Duration = Duration::from_secs(600);
/// The API server is known to run, but the machine that all nodes share may be overloaded.
const DISCOVERY_TIMEOUT: &str = "--discovery-timeout=2m";
/// How `coracle join` reports that it has started, with and without the API server.
const STARTED_PREFIXES: [&str; 2] = ["Ready after", "Started after"];
/// How `coracle` prints the error that ends it.
const ERROR_PREFIX: &str = "coracle: ";
const RESTART_DELAY: Duration = Duration::from_secs(2);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Enters the namespaces of a local node, given the arguments after [`COMMAND`], and returns the command line to continue
/// with. No thread may have been started before.
pub fn enter(arguments: &[String]) -> Result<Vec<String>> {
    let [path, name, flags @ ..] = arguments else { bail!("{COMMAND} is internal: use `coracle up --nodes`") };
    netns::enter(netns::open(Path::new(path))?)?;
    process::unshare(&[Namespace::Uts])?;
    process::set_hostname(name)?;
    let mut discovery = String::new();
    std::io::stdin().read_line(&mut discovery).context("read the token")?;
    spawn_thread("stdin", || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        let _ = process::kill(std::process::id().cast_signed(), Signal::TERM.as_raw());
    })?;
    let command = ["coracle", "join", "--foreground"].into_iter().chain(discovery.split_whitespace());
    Ok(command.map(str::to_owned).chain(flags.iter().cloned()).collect())
}

/// What the agents of a cluster have in common.
pub(crate) struct Launcher {
    pub admin: Client,
    /// `HOST:PORT` of the API server.
    pub server: String,
    /// Read for each start, because the CA can be rotated.
    pub ca_file: std::path::PathBuf,
    pub flags: Vec<String>,
    /// Stops all agents gracefully.
    pub stop: CancellationToken,
}

/// The agent of one node. Dropping a future of it kills the process.
pub(crate) struct AgentProcess {
    pub launcher: Arc<Launcher>,
    pub node: NodeDir,
    pub netns: PathBuf,
    pub ips: Vec<std::net::IpAddr>,
}

impl AgentProcess {
    /// Runs the process and restarts it whenever it exits, unless its first start fails.
    pub async fn supervise(self, started: oneshot::Sender<Result<()>>) {
        let mut started = Some(started);
        while let Err(error) = self.run(&mut started).await {
            if let Some(started) = started {
                // The start may have been interrupted.
                let _ = started.send(Err(error));
                return;
            }
            tracing::warn!("restarting the agent of node {}: {error:#}", self.node.name);
            if self.launcher.stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await.is_none() {
                return;
            }
        }
    }

    /// Runs one process. Succeeds if the cluster stops.
    async fn run(&self, started: &mut Option<oneshot::Sender<Result<()>>>) -> Result<()> {
        let Launcher { admin, stop, .. } = &*self.launcher;
        // That of a killed cluster may still be stopping.
        crate::power::kill_agent(&self.node.data_dir).await?;
        // A node that has joined needs the token only for a new server address or an expired certificate.
        let token = tokens::generate()?;
        let description = format!("Created for local node {}", self.node.name);
        match stop.run_until_cancelled(tokens::create(admin, &token, TOKEN_TTL, &description)).await {
            Some(created) => created?,
            None => return Ok(()),
        }
        let mut child = self.spawn(&token).await?;
        let stdin = child.stdin.take();
        let log = Task::finite(
            "local node log",
            relay_log(self.node.name.clone(), child.stderr.take().context("no standard error")?),
        )
        .spawn();
        let mut output = BufReader::new(child.stdout.take().context("no standard output")?).lines();
        let exited = async {
            let mut has_started = false;
            while !has_started && let Some(line) = output.next_line().await? {
                has_started = STARTED_PREFIXES.iter().any(|prefix| line.starts_with(prefix));
            }
            if let Err(error) = tokens::delete(admin, &token.id).await {
                tracing::debug!("failed to delete the token of a local node: {error:#}");
            }
            if let Some(started) = started.take_if(|_| has_started) {
                let _ = started.send(Ok(()));
            }
            child.wait().await
        };
        let Some(status) = stop.run_until_cancelled(exited).await else {
            drop(stdin);
            if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                tracing::warn!("the agent of node {} did not stop in time", self.node.name);
            }
            return Ok(());
        };
        let status = status?;
        let message = tokio::time::timeout(STOP_TIMEOUT, log).await;
        match message {
            Ok(Ok(Some(message))) => bail!(message),
            _ => bail!("the process ended ({status})"),
        }
    }

    async fn spawn(&self, token: &BootstrapToken) -> Result<Child> {
        let Launcher { server, ca_file, flags, .. } = &*self.launcher;
        let ca_hash =
            coracle_pki::public_key_sha256(&tokio::fs::read_to_string(ca_file).await.context("read the CA")?)?;
        let NodeDir { name, data_dir, .. } = &self.node;
        let ips = coracle_instance::names::comma_separated(&self.ips);
        // The file on disk may already be another release.
        let mut command = std::process::Command::new("/proc/self/exe");
        command.arg0("coracle").arg(COMMAND).arg(&self.netns).arg(name);
        command.arg("--data-dir").arg(data_dir.root()).args(["--node-name", name, "--node-ip", &ips]);
        // Ctrl-C and systemd address the cluster's process, which stops the agents before the API server.
        command.arg(DISCOVERY_TIMEOUT).args(flags).process_group(0).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Command::from(command).kill_on_drop(true).spawn().context("spawn the agent")?;
        let discovery = format!("{server} --token {token} --discovery-token-ca-cert-hash sha256:{ca_hash}\n");
        // If the process has exited, its own message is reported.
        let _ = child.stdin.as_mut().context("no standard input")?.write_all(discovery.as_bytes()).await;
        Ok(child)
    }
}

/// Copies the agent's log to standard error. Returns the last error message of the command itself.
async fn relay_log(name: String, stderr: ChildStderr) -> Option<String> {
    let mut lines = BufReader::new(stderr).split(b'\n');
    let mut error = None;
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        if let Some(message) = line.strip_prefix(ERROR_PREFIX) {
            error = Some(message.to_owned());
        }
        let _ = writeln!(std::io::stderr(), "[{name}] {line}");
    }
    error
}
