//! Runs cluster DNS as a [`Detached`] server, so that pods resolve names while Coracle is stopped.

mod process;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_dns::{Feed, Sockets};
use coracle_host::cgroup::Cgroups;
use coracle_problems::{Code, Source};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use crate::{Detached, Start};

pub use process::dns_server_main;

/// The hidden subcommand of the DNS process. Its one argument is the log level.
pub const DNS_SERVER_COMMAND: &str = "dns-server";
/// A process that was just killed may still hold the port.
const BIND_ATTEMPTS: u32 = 50;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);
const REPORT_BYTES_MAX: u64 = 16 << 10;

/// What the DNS process is started with.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Setup {
    config: coracle_dns::Config,
    handover_socket: PathBuf,
}

/// Keeps a DNS process running.
pub struct Supervisor {
    setup: Setup,
    server: Detached,
    /// Kept open here too, so that queries queue up while the process restarts.
    sockets: Sockets,
    feed: Feed,
    tasks: TaskTracker,
}

/// Returns the DNS server of the cluster that has this cgroup and this run directory.
#[must_use]
pub fn server(cgroup_root: &str, run_dir: &Path) -> Detached {
    Detached::new("dns", DNS_SERVER_COMMAND, cgroup_root, run_dir)
}

/// Takes the sockets of the previous process, or binds new ones. `monitor` is the address of the metrics.
pub async fn prepare(
    config: coracle_dns::Config,
    monitor: SocketAddr,
    feed: Feed,
    server: Detached,
    tasks: TaskTracker,
) -> Result<Supervisor> {
    let address = *config.listen.first().context("cluster DNS has no address")?;
    let setup = Setup { config, handover_socket: server.handover_socket.clone() };
    let mut sockets = match inherit_sockets(&setup.handover_socket, address).await {
        Some(sockets) => sockets,
        None => {
            server.kill()?;
            bind(address).await?
        }
    };
    sockets.bind_monitor(monitor);
    Ok(Supervisor { setup, server, sockets, feed, tasks })
}

/// Kills the DNS process and removes its cgroup and socket, after a first start that failed or for `--disable dns`.
pub fn remove(server: &Detached) -> Result<()> {
    server.remove()?;
    Cgroups::discover()?.group(&server.cgroup_root)?.remove_if_unused();
    Ok(())
}

/// Returns the sockets of the previous DNS process, if one runs in this network namespace and on this address.
async fn inherit_sockets(path: &Path, address: SocketAddr) -> Option<Sockets> {
    let sockets = Sockets::from_fds(crate::inherit_sockets(path).await)?;
    (sockets.local_addr().ok()? == address).then_some(sockets)
}

async fn bind(address: SocketAddr) -> Result<Sockets> {
    for _ in 1..BIND_ATTEMPTS {
        if let Ok(sockets) = Sockets::bind(address) {
            return Ok(sockets);
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
    Sockets::bind(address)
        .context("cluster DNS needs port 53 of the bridge: bind other DNS servers to their own addresses")
}

impl Supervisor {
    /// Starts the process, and restarts it whenever it exits or hangs. Sends the result of the first start to `started`, and
    /// returns only if that start has failed.
    #[coracle_tasks::boxed]
    pub async fn supervise(self, started: oneshot::Sender<Result<()>>) {
        let mut started = Some(started);
        let mut restarts = crate::Restarts::new();
        loop {
            let spawned_at = tokio::time::Instant::now();
            let Err(error) = self.run_process(&mut started).await;
            if let Some(started) = started {
                // The start may have been interrupted.
                let _ = started.send(Err(error));
                return;
            }
            tracing::warn!(error = format!("{error:#}"), "restarting the DNS server");
            restarts.wait(spawned_at).await;
        }
    }

    /// Runs one process until it exits. Dropping the future leaves a process that serves running.
    async fn run_process(&self, started: &mut Option<oneshot::Sender<Result<()>>>) -> Result<std::convert::Infallible> {
        let log_level = if tracing::enabled!(target: "coracle_dns", tracing::Level::DEBUG) { "debug" } else { "warn" };
        let start =
            Start { setup: &coracle_json::to_vec(&self.setup)?, sockets: &self.sockets.as_fds(), log_level, log };
        let (process, mut stream) = self.server.spawn(start, &self.tasks).await?;
        let (mut reader, writer) = stream.split();
        let serving = async {
            reader.read_u8().await?;
            process.terminate_predecessors()?;
            if let Some(started) = started.take() {
                let _ = started.send(Ok(()));
            }
            publish_upstreams(reader).await
        };
        let cause = tokio::select! {
            Err(error) = self.feed.write_to(writer) => error.into(),
            Err(error) = process.probe("DNS server") => error,
            Err(error) = serving => error,
        };
        process.end(cause).await
    }
}

/// Publishes why forwarded queries fail, as the process reports it. Fails when the process exits.
async fn publish_upstreams(reader: impl AsyncRead + Unpin) -> Result<std::convert::Infallible> {
    let problems = Source::default();
    let mut reader = BufReader::with_capacity(256, reader);
    loop {
        let mut line = String::new();
        if (&mut reader).take(REPORT_BYTES_MAX).read_line(&mut line).await? == 0 {
            return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
        }
        ensure!(line.ends_with('\n'), "unexpected message");

        let reasons = line.trim();
        let cause = format!("pods cannot resolve outside names: {reasons}");
        problems.set((!reasons.is_empty()).then(|| Code::DnsUpstreamFailing.because(cause)));
    }
}

fn log(level: &str, text: &str) {
    match level {
        "WARN" if crate::is_about_object(text) => {
            tracing::warn!(target: "coracle_dns", object = tracing::field::Empty, "{text}");
        }
        "WARN" => tracing::warn!(target: "coracle_dns", "{text}"),
        _ => tracing::debug!(target: "coracle_dns", "{text}"),
    }
}
