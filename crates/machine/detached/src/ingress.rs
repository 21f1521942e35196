//! Runs the Ingress proxy as a [`Detached`] server while the model has a listener.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_http_proxy::{ACCESS_LOG, Config, Model, Proxy, feed};
use coracle_network::{Network, OpenToPods};
use coracle_tasks::{locked, warn_limited};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tracing::Level;

use crate::{Detached, Start};

/// The hidden subcommand of the proxy's process. Its one argument is the log level.
pub const INGRESS_PROXY_COMMAND: &str = "ingress-proxy";
/// How long a process that was replaced keeps its WebSockets and other streams.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long requests may take to complete once no listener is left.
const RETIRE_TIME_MAX: Duration = Duration::from_secs(10);
const RETIRE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const FIREWALL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// As last reported. The kubelet's `/metrics` includes them.
static METRICS: Mutex<String> = Mutex::new(String::new());

/// What the process is started with.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Setup {
    config: Config,
    handover_socket: PathBuf,
}

/// Keeps a proxy process running while there are routes.
pub struct Supervisor {
    /// What the process is started with.
    pub config: Config,
    /// The result of [`server`].
    pub server: Detached,
    /// `None` until the API server has answered. The previous process serves meanwhile.
    pub models: watch::Receiver<Option<Arc<Model>>>,
    /// Receives the ports that the process could not bind, each with the reason.
    pub unbound: watch::Sender<BTreeMap<u16, String>>,
    /// Opens the proxy's ports to pods.
    pub network: Arc<Network>,
    /// The tasks that a stop of Coracle waits for.
    pub tasks: TaskTracker,
}

/// Returns the Ingress proxy of the cluster that has this cgroup and this run directory.
#[must_use]
pub fn server(cgroup_root: &str, run_dir: &Path) -> Detached {
    Detached::new("ingress", INGRESS_PROXY_COMMAND, cgroup_root, run_dir)
}

/// Opens the ports of a process that still serves, which the start of the network has just closed to pods.
pub async fn reopen_ports(server: &Detached, network: &Network) {
    let sockets = crate::inherit_sockets(&server.handover_socket).await.into_iter().map(TcpListener::from);
    let ports = BTreeSet::from_iter(sockets.filter_map(|socket| Some(socket.local_addr().ok()?.port())));
    if !ports.is_empty() {
        open_to_pods(network, ports).await;
    }
}

async fn open_to_pods(network: &Network, ports: BTreeSet<u16>) {
    if let Err(error) = network.set_ingress_ports(ports).await {
        warn_limited!(%error, "failed to open the ports of the Ingress proxy to pods");
    }
}

impl Supervisor {
    /// Dropping the future leaves the process running.
    #[coracle_tasks::boxed]
    pub async fn run(self) {
        let mut has_listeners = tokio::select! {
            () = self.until(true) => true,
            () = self.until(false) => false,
        };
        loop {
            if has_listeners {
                tokio::select! {
                    biased;
                    () = self.until(false) => {}
                    () = self.keep_running() => {}
                }
            } else {
                self.unbound.send_if_modified(|unbound| !std::mem::take(unbound).is_empty());
                open_to_pods(&self.network, BTreeSet::new()).await;
                if let Err(error) = self.retire().await {
                    tracing::warn!(error = format!("{error:#}"), "failed to stop the Ingress proxy");
                }
                self.until(true).await;
            }
            has_listeners = !has_listeners;
        }
    }

    async fn until(&self, has_listeners: bool) {
        let is_reached =
            |model: &Option<Arc<Model>>| model.as_ref().is_some_and(|it| it.listeners.is_empty() != has_listeners);
        if self.models.clone().wait_for(is_reached).await.is_err() {
            std::future::pending().await
        }
    }

    async fn keep_running(&self) {
        let mut restarts = crate::Restarts::new();
        loop {
            let spawned_at = Instant::now();
            let is_host_guarded = self.is_host_guarded();
            let firewall_changed = async {
                while self.is_host_guarded() == is_host_guarded {
                    tokio::time::sleep(FIREWALL_CHECK_INTERVAL).await;
                }
            };
            let error = tokio::select! {
                Err(error) = self.run_process(Config { is_host_guarded, ..self.config.clone() }) => error,
                // The next process takes over from this one.
                () = firewall_changed => continue,
            };
            warn_limited!(error = format!("{error:#}"), "restarting the Ingress proxy");
            restarts.wait(spawned_at).await;
        }
    }

    fn is_host_guarded(&self) -> bool {
        self.network.is_host_guarded() && self.network.config().open_to_pods != OpenToPods::All
    }

    async fn run_process(&self, config: Config) -> Result<Infallible> {
        let setup = Setup { config, handover_socket: self.server.handover_socket.clone() };
        let start = Start { setup: &coracle_json::to_vec(&setup)?, sockets: &[], log_level: log_level(), log };
        let (process, stream) = self.server.spawn(start, &self.tasks).await?;
        let (mut reader, writer) = stream.into_split();
        let reports = async {
            let mut opened = None;
            loop {
                let report = feed::receive_report(&mut reader).await?;
                process.terminate_predecessors()?;
                if opened.replace(report.bound.clone()).as_ref() != Some(&report.bound) {
                    open_to_pods(&self.network, report.bound.clone()).await;
                }
                self.publish(report);
            }
        };
        let Err(cause): Result<Infallible> = tokio::select! {
            Err(error) = feed::send_models(writer, self.models.clone()) => Err(error.into()),
            result = reports => result,
            result = process.probe("Ingress proxy") => result,
        };
        // The model's sender is gone when Coracle stops, which must not end the process.
        if self.models.has_changed().is_err() {
            std::future::pending::<()>().await;
        }
        process.end(cause).await
    }

    fn publish(&self, report: feed::Report) {
        static REGISTERED: Once = Once::new();
        REGISTERED.call_once(|| coracle_monitor::metrics::register_global(|out| out.append(&locked(&METRICS))));
        *locked(&METRICS) = report.metrics;
        if *self.unbound.borrow() != report.unbound {
            self.unbound.send_replace(report.unbound);
        }
    }

    /// Ends all processes, unless the model gets a listener while they drain.
    async fn retire(&self) -> Result<()> {
        let deadline = Instant::now() + RETIRE_TIME_MAX;
        while self.blocking(Detached::terminate).await? && Instant::now() < deadline {
            if tokio::time::timeout(RETIRE_POLL_INTERVAL, self.until(true)).await.is_ok() {
                return Ok(());
            }
        }
        self.blocking(Detached::remove).await
    }

    async fn blocking<T: Send + 'static>(&self, call: fn(&Detached) -> Result<T>) -> Result<T> {
        let server = self.server.clone();
        self.tasks.spawn_blocking(move || call(&server)).await?
    }
}

/// The process writes the access log at the level `INFO`.
fn log_level() -> &'static str {
    if tracing::enabled!(target: "coracle_ingress", Level::DEBUG) {
        "debug"
    } else if tracing::enabled!(target: ACCESS_LOG, Level::DEBUG) {
        "info"
    } else {
        "warn"
    }
}

fn log(level: &str, text: &str) {
    match level {
        "INFO" => tracing::debug!(target: ACCESS_LOG, "{text}"),
        "DEBUG" => tracing::debug!(target: "coracle_ingress", "{text}"),
        _ if crate::is_about_object(text) => {
            tracing::warn!(target: "coracle_ingress", object = tracing::field::Empty, "{text}");
        }
        _ => tracing::warn!(target: "coracle_ingress", "{text}"),
    }
}

/// Runs the proxy's process until SIGTERM. No thread may have been started and no file opened before.
pub fn ingress_proxy_main() -> Result<()> {
    let entered = crate::enter("coracle-ingress")?;
    let mut setup: Setup = coracle_json::from_slice(&entered.setup)?;
    setup.config.open_files_max = coracle_host::process::raise_open_files();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let proxy = OnceCell::<Proxy>::new();
    let check = async || {
        if let Some(proxy) = proxy.get() {
            proxy.probe().await;
        }
    };
    let result =
        runtime.block_on(crate::probe::respond_during(entered.probe, check, serve(setup, entered.feed, &proxy)));
    coracle_tasks::stop_supervising();
    result
}

async fn serve(setup: Setup, stream: std::os::unix::net::UnixStream, started: &OnceCell<Proxy>) -> Result<()> {
    let (mut reader, writer) = UnixStream::from_std(stream)?.into_split();
    let model = feed::receive_change(&mut reader).await.context("load the routes")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let inherited = crate::inherit_sockets(&setup.handover_socket).await;
    let proxy = Proxy::new(setup.config, inherited.into_iter().map(Into::into).collect())?;
    let proxy = started.get_or_init(|| proxy);
    let successors = crate::listen(&setup.handover_socket)?;
    proxy.apply(model);
    crate::release_memory();
    let sockets = || proxy.sockets();
    tokio::select! {
        _ = terminate.recv() => {}
        Err(error) = feed::follow(proxy, reader, writer) => return Err(error).context("read the routes"),
        result = crate::hand_over(successors, &sockets) => return result,
    }
    let _ = tokio::time::timeout(DRAIN_TIME_MAX, proxy.drain()).await;
    Ok(())
}
