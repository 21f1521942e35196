//! `cluster run`: a private cluster for one command.
//!
//! A second process, the holder, starts the cluster and removes it when its connection to `run` ends. It has a session of
//! its own, so it does that even if `run` and its process group are killed. `run` sends it the process ID and the start time
//! of the command, which it then ends too.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::cluster::{Cluster, Removal};
use crate::launch::{self, Start};
use crate::plan::{CLUSTER_FAILED, Outcome};
use crate::signals::{self, Signals};
use crate::{artifacts, complain, descendants, ingress};

/// How long the command gets to end after a signal.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long objects are retried while a pod may provide what they lack.
const OPERATOR_WAIT_MAX: Duration = Duration::from_secs(120);
/// Otherwise only the built-in controllers can help, as with a new namespace's ServiceAccount.
const CONTROLLER_WAIT_MAX: Duration = Duration::from_secs(10);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The arguments of `cluster run`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of nodes.
    #[arg(long, value_name = "NUMBER", conflicts_with = "no_node")]
    nodes: Option<u8>,
    /// Maps a port of the host to a port of the cluster, such as 8080:80, as with `up`. May be repeated.
    #[arg(long, short, value_name = "[IP:]HOST_PORT:PORT[/udp]", conflicts_with = "no_node")]
    publish: Vec<String>,
    /// Runs only the control plane, which needs neither root nor user namespaces.
    #[arg(long)]
    no_node: bool,
    /// The cluster's Kubernetes version, from 1.34 to 1.37 [default: 1.37].
    #[arg(long, value_name = "VERSION")]
    kubernetes_version: Option<String>,
    /// Creates the cluster from a backup.
    #[arg(long, value_name = "BACKUP")]
    from: Option<String>,
    /// Applies a file, or the manifests of a directory, first. The command runs only if all are accepted.
    #[arg(long, value_name = "PATH", value_hint = clap::ValueHint::AnyPath)]
    apply: Option<String>,
    /// Configuration file with a key for any other flag of `up` [default: none].
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    config: Option<String>,
    /// After a failure, keeps the logs and all objects but Secrets in a new subdirectory of this one.
    #[arg(long, value_name = "DIR")]
    artifacts: Option<PathBuf>,
    /// The command and its arguments. $KUBECONFIG names the cluster, and $CORACLE_INGRESS_URL its Ingress.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Options {
    fn flags(&self, cluster: &Cluster) -> Vec<String> {
        let flags = [
            Some("--for-run".to_owned()),
            Some(format!("--kubeconfig={}", cluster.kubeconfig().display())),
            Some(format!("--config={}", self.config.as_deref().unwrap_or_default())),
            self.nodes.map(|count| format!("--nodes={count}")),
            self.no_node.then(|| "--no-node".to_owned()),
            self.kubernetes_version.as_ref().map(|version| format!("--kubernetes-version={version}")),
            self.from.as_ref().map(|backup| format!("--from={backup}")),
            self.apply.as_ref().map(|dir| format!("--apply={dir}")),
        ];
        let published = self.publish.iter().map(|mapping| format!("--publish={mapping}"));
        flags.into_iter().flatten().chain(published).collect()
    }
}

pub(crate) async fn run(options: &Options) -> ExitCode {
    let code = try_run(options).await.inspect_err(|error| complain(&format!("{error:#}")));
    code.unwrap_or(CLUSTER_FAILED).into()
}

/// The holder.
pub(crate) async fn hold(cluster: &Cluster, flags: Vec<String>) -> Result<()> {
    let parent = std::os::unix::net::UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    parent.set_nonblocking(true)?;
    let mut parent = UnixStream::from_std(parent).context("this command is internal")?;
    // A signal to all processes of a job reaches `run` too, which decides when the cluster ends.
    let _signals = Signals::new()?;
    let group = descendants::parents_group();

    let locked = cluster.lock()?;
    ensure!(!cluster.data_dir.root().exists(), "the cluster {} exists already", cluster.name);
    launch::in_background(&locked, &Start { lasting: flags, once: Vec::new() }, parent.read_u8()).await?;
    launch::report_ready();

    if let (Ok(pid), Ok(start_time)) = (parent.read_u32().await, parent.read_u64().await) {
        // The parent sends no more, so this returns at the end of the connection.
        let _ = parent.read_u8().await;
        if let Err(error) = descendants::end(descendants::with_root(pid, start_time), GRACE_PERIOD).await {
            complain(&format!("failed to end the command: {error:#}"));
        }
    }
    // A process may start another while it ends.
    for grace in [GRACE_PERIOD, Duration::ZERO] {
        if let Err(error) = descendants::end(descendants::marked(&cluster.name.to_string(), group), grace).await {
            complain(&format!("failed to end what the command started: {error:#}"));
        }
    }
    locked
        .remove(Removal::All)
        .await
        .map(drop)
        .with_context(|| format!("failed to remove the cluster {}", cluster.name))
}

async fn try_run(options: &Options) -> Result<u8> {
    let mut signals = Signals::new()?;
    let cluster = Cluster::new(format!("run-{:08x}", uuid::Uuid::new_v4().as_fields().0).parse()?);
    let mut holder = crate::coracle()?;
    holder.args(["cluster", "hold", &cluster.name.to_string(), "--"]).args(options.flags(&cluster));
    holder.stdout(Stdio::null());
    let (mut holder, mut connection) = launch::spawn(holder)?;

    let outcome = tokio::select! {
        ready = connection.read_u8() => match ready {
            Ok(_) => use_cluster(options, &cluster, &mut connection, &mut signals).await,
            // The holder has said why.
            Err(_) => Outcome::ClusterFailed,
        },
        signal = signals.received() => Outcome::Interrupted(signal.as_raw()),
    };
    drop(connection);
    Ok(outcome.code(holder.wait().await?.success()))
}

async fn use_cluster(options: &Options, cluster: &Cluster, holder: &mut UnixStream, signals: &mut Signals) -> Outcome {
    let result = execute(options, cluster, holder, signals).await;
    let outcome = *result.as_ref().unwrap_or(&Outcome::ClusterFailed);
    if outcome.needs_diagnosis() {
        tokio::select! {
            () = artifacts::diagnose(cluster, options.artifacts.as_deref(), result.is_err()) => {}
            _ = signals.received() => {}
        }
    }

    // The cause comes last, where a CI log ends.
    if let Err(error) = result {
        complain(&format!("{error:#}"));
    }
    outcome
}

async fn execute(
    options: &Options,
    cluster: &Cluster,
    holder: &mut UnixStream,
    signals: &mut Signals,
) -> Result<Outcome> {
    ensure!(
        options.apply.is_none() || cluster.data_dir.apply_status().exists(),
        "the cluster could not record the result of --apply: is its disk full?"
    );
    tokio::select! {
        applied = wait_until_applied(options, cluster) => applied?,
        signal = signals.received() => return Ok(Outcome::Interrupted(signal.as_raw())),
    }

    let (program, arguments) = options.command.split_first().context("there is no command")?;
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env("KUBECONFIG", cluster.kubeconfig()).env("PATH", path_with_kubectl(cluster)?);
    // Those of an outer run lead to another cluster.
    for variable in ingress::VARIABLES {
        command.env_remove(variable);
    }
    command.envs(ingress::environment(&cluster.data_dir)?);

    let mut child = match command.env(descendants::MARKER, cluster.name.to_string()).spawn() {
        Ok(child) => child,
        Err(error) => {
            complain(&format!("run {}: {error}", program.display()));
            return Ok(Outcome::NotStarted(error.kind()));
        }
    };
    // A holder that has died shows in the exit code.
    let _ = report_command(holder, &child).await;

    loop {
        let signal = tokio::select! {
            status = child.wait() => return Ok(Outcome::Exited(status?)),
            signal = signals.received() => signal,
        };
        // The terminal has sent Ctrl-C to the command too, and a debugger or a shell goes on after it.
        if signal != Signal::INT || !is_in_foreground() {
            let started = child.id().map(descendants::find).unwrap_or_default();
            signals::end(&mut child, signal, GRACE_PERIOD).await?;
            descendants::end(started, GRACE_PERIOD).await?;
            return Ok(Outcome::Interrupted(signal.as_raw()));
        }
    }
}

/// Returns the PATH with our kubectl at its end, where any other comes first.
fn path_with_kubectl(cluster: &Cluster) -> Result<OsString> {
    let link = cluster.kubectl();
    std::os::unix::fs::symlink(std::env::current_exe()?, &link)
        .with_context(|| format!("create {}", link.display()))?;
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    Ok(std::env::join_paths(std::env::split_paths(&path).chain(link.parent().map(PathBuf::from)))?)
}

async fn report_command(holder: &mut UnixStream, command: &tokio::process::Child) -> Result<()> {
    let pid = command.id().context("the command has ended")?;
    let start_time = coracle_host::process::start_time(pid.cast_signed()).context("the command has ended")?;
    holder.write_u32(pid).await?;
    Ok(holder.write_u64(start_time).await?)
}

fn is_in_foreground() -> bool {
    let input = std::io::stdin();
    input.is_terminal()
        && rustix::termios::tcgetpgrp(input)
            .is_ok_and(|group| Some(group.as_raw_pid().cast_unsigned()) == descendants::own_group())
}

async fn wait_until_applied(options: &Options, cluster: &Cluster) -> Result<()> {
    let start = Instant::now();
    let mut has_told = false;
    loop {
        let status = coracle_apply::Status::load(&cluster.data_dir)?;
        let problems = status.problems().join("\n");
        if problems.is_empty() {
            return Ok(());
        }

        // A backup may bring an operator too.
        let limit = if status.has_operator || options.from.is_some() { OPERATOR_WAIT_MAX } else { CONTROLLER_WAIT_MAX };
        ensure!(status.failed.is_empty() && start.elapsed() < limit, "{problems}");
        if !std::mem::replace(&mut has_told, true) {
            complain(&format!("retrying for up to {limit:?}: {problems}"));
        }
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }
}
