//! Runs `coracle up` for a named cluster.
//!
//! A child in the background has a socket as its standard input, to which it writes one byte when it is ready.

use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::DataDir;
use coracle_host::process;
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Locked, Removal, STOP_TIME_MAX};
use crate::plan::State;
use crate::{log, record, signals};

/// The flags of `up` for one start.
#[derive(Debug)]
pub struct Start {
    /// Those that `cluster start` repeats. Their paths are absolute, as are those of `once`.
    pub lasting: Vec<String>,
    /// The others, such as `--from`.
    pub once: Vec<String>,
}

/// Frees a child in the background from its parent's terminal and process group.
pub fn leave_terminal() -> Result<()> {
    // An upgrade starts the same process again.
    if crate::descendants::own_group() == Some(std::process::id()) {
        return Ok(());
    }
    Ok(process::new_session()?)
}

/// Tells the parent that this child is ready. A parent that was killed needs no message.
pub fn report_ready() {
    let _ = rustix::io::write(std::io::stdin(), b"\n");
}

/// Keeps the flags of a start in the foreground, once it has succeeded. `flags` is the value of `--remember`.
pub fn remember(data_dir: &DataDir, flags: &str) -> Result<()> {
    record::save(&record::path(data_dir), &coracle_json::from_str::<Vec<String>>(flags)?)
}

/// Returns only if it fails. No parent stays to undo a failed start, so the cluster records its flags itself.
pub(crate) fn in_foreground(locked: &Locked<'_>, start: &Start) -> Result<()> {
    // A record that cannot be replaced must stop the start.
    record::load(&locked.cluster.record())?;

    let mut up = prepare(locked.cluster, start)?;
    up.arg(format!("--remember={}", coracle_json::json!(start.lasting)));
    Err(up.as_std_mut().exec()).context("run coracle up")
}

/// Returns what the cluster has printed until it was Ready. After a failure, a new cluster is gone and an existing one has
/// its former flags.
pub(crate) async fn in_background(locked: &Locked<'_>, start: &Start, cancel: impl Future) -> Result<String> {
    let cluster = locked.cluster;
    let former = record::load(&cluster.record())?;
    let is_new = former.is_none() && !cluster.data_dir.root().exists();

    let result = wait_until_ready(cluster, start, cancel).await;
    let undone = match former {
        _ if result.is_ok() => Ok(()),
        Some(flags) => record::save(&cluster.record(), &flags),
        None if is_new => locked.remove(Removal::All).await.map(drop),
        None => Ok(()),
    };
    if let Err(error) = undone {
        crate::complain(&format!("failed to clean up after the failed start: {error:#}"));
    }
    result
}

/// Returns the child, and the other end of its standard input.
pub(crate) fn spawn(mut command: Command) -> Result<(Child, UnixStream)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let child = command.stdin(OwnedFd::from(theirs)).spawn().context("start the cluster's process")?;
    Ok((child, UnixStream::from_std(ours)?))
}

fn prepare(cluster: &Cluster, start: &Start) -> Result<Command> {
    let name = &cluster.name;
    ensure!(
        cluster.state() != State::Running,
        "the cluster {name} is running already: to change its flags, stop it first"
    );

    let mut up = crate::coracle()?;
    up.args(["up", "--data-dir"]).arg(cluster.data_dir.root()).args(&start.lasting).args(&start.once);
    match record::directory(&cluster.record())? {
        Some(directory) if directory.join(".").is_dir() => drop(up.current_dir(directory)),
        Some(directory) => {
            let gone = directory.display();
            crate::complain(&format!(
                "{gone}, where {name} first started, is gone: pods with a relative hostPath wait until it is back. If it has \
                 moved, run `ln -s NEW_DIRECTORY {gone}`"
            ));
            up.current_dir("/");
        }
        None => {}
    }
    Ok(up)
}

async fn wait_until_ready(cluster: &Cluster, start: &Start, cancel: impl Future) -> Result<String> {
    let mut up = prepare(cluster, start)?;
    record::save(&cluster.record(), &start.lasting)?;
    let file = log::open(&cluster.data_dir)?;
    let offset = file.metadata()?.len();
    up.arg("--in-background").env_remove("NOTIFY_SOCKET").stdout(file.try_clone()?).stderr(file);
    // The cluster must not keep the pipes and locks of the script that has started it.
    process::close_on_exec_from(3)?;
    let (mut child, mut ready) = spawn(up)?;

    let printed =
        || log::read_from(&cluster.data_dir, offset).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    tokio::select! {
        Ok(_) = ready.read_u8() => printed(),
        status = child.wait() => {
            let cause = printed()? + &log::full_disk_note(&cluster.data_dir).unwrap_or_default();
            bail!("the cluster {} failed to start ({}):\n{}", cluster.name, status?, cause.trim_end())
        }
        _ = cancel => {
            signals::end(&mut child, Signal::TERM, STOP_TIME_MAX).await?;
            bail!("the start of the cluster {} was interrupted", cluster.name)
        }
    }
}
