//! Starts a kubelet.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Api, EventRecorder, Informer, ListParams};
use coracle_plan_pods::NodeInfo;
use coracle_plan_pods::gc::ImageAges;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::readiness::Readiness;
use super::resources::Capacity;
use super::{host_events, lease, pods, register, status};
use crate::admission::Admission;
use crate::context::{Context, Ctx, blocking};
use crate::error::IoContext;
use crate::images::ImagePuller;
use crate::metrics::{InstrumentedRuntime, Metrics};
use crate::objects::ObjectCache;
use crate::pull_records::PullRecords;
use crate::source::Workers;
use crate::tokens::TokenCache;
use crate::{BoxIo, Config, Deps, Result, ServingTls, api, eviction, gc, qos_cgroups};

/// A running kubelet. Its tasks stop when its cancellation token is cancelled; containers keep running.
pub struct Kubelet {
    ctx: Ctx,
    address: Option<SocketAddr>,
    updater: Updater,
    ready: watch::Receiver<Readiness>,
    tasks: JoinSet<()>,
}

impl Kubelet {
    /// Starts registering the node and running its pods. Returns as soon as the kubelet's API is listening.
    #[coracle_tasks::boxed]
    pub async fn start(config: Config, deps: Deps, stop: CancellationToken) -> Result<Self> {
        let mut config = blocking(move || prepare(&config).map(|()| config)).await?;
        let serving = config.listener.take().zip(config.tls.as_ref());
        let listener = serving.map(|(socket, tls)| api::listen(&socket, tls, &config)).transpose()?;
        let address = listener.as_ref().and_then(api::Listener::local_address);
        let ctx = context(config, &deps, stop.clone()).await?;
        let updater = Updater { ctx: ctx.clone(), tls: listener.as_ref().map(api::Listener::tls) };
        crate::devices::serve_pod_resources(&ctx)?;
        let (ready_sender, ready) = watch::channel(Readiness::NotReady);
        let mut tasks = JoinSet::new();
        if let Some(listener) = listener {
            Task::until("kubelet API", &stop, listener.serve(ctx.clone())).spawn_in(&mut tasks);
        }
        let port = address.map_or(0, |address| address.port());
        crate::volumes::csi::reconstruct(&ctx);
        let loops = [
            Task::until("host events", &stop, host_events::run(ctx.clone())),
            Task::until("CSI volumes", &stop, crate::volumes::csi::run(ctx.clone())),
            Task::until("devices", &stop, crate::devices::run(ctx.clone())),
            Task::graceful(pods::NAME, &stop, pods::run(ctx.clone())),
            Task::until("kubelet plugins", &stop, crate::plugins::run(ctx.clone())),
            Task::until("kubelet garbage collection", &stop, gc::run(ctx.clone())),
            Task::until("QoS cgroups", &stop, qos_cgroups::run(ctx.clone())),
            Task::until("deferred resizes", &stop, crate::admission::follow_node(ctx.clone())),
            Task::until("eviction", &stop, eviction::run(ctx.clone())),
            Task::until("kubelet clock", &stop, crate::clock::watch_jumps(ctx.clone())),
        ];
        for task in loops {
            task.spawn_in(&mut tasks);
        }
        let hooks = stop.clone().run_until_cancelled_owned(crate::backup_hooks::resume(ctx.clone()));
        Task::finite("backup hooks", async move { hooks.await.unwrap_or_default() }).spawn_in(&mut tasks);
        if !ctx.config.is_standalone {
            Task::until("node status", &stop, node_loop(ctx.clone(), port, ready_sender)).spawn_in(&mut tasks);
            Task::until("node lease", &stop, lease::run(ctx.clone())).spawn_in(&mut tasks);
        }
        if ctx.config.cgroup_driver.is_some() {
            let work = stop.run_until_cancelled_owned(super::pod_cidr::run(ctx.clone()));
            Task::finite("pod CIDR", async move { work.await.unwrap_or_default() }).spawn_in(&mut tasks);
        }
        Ok(Self { ctx, address, updater, ready, tasks })
    }

    /// Returns a handle for changing the settings that can change at run time.
    #[must_use]
    pub fn updater(&self) -> Updater {
        self.updater.clone()
    }

    /// Returns access to the pods that does not keep the kubelet alive. Call the function within the runtime.
    #[must_use]
    pub fn pods(&self) -> Box<dyn Fn() -> Option<crate::Pods> + Send + Sync> {
        let ctx = Arc::downgrade(&self.ctx);
        Box::new(move || Some(crate::Pods(ctx.upgrade()?, tokio::runtime::Handle::current())))
    }

    /// Returns a handle that terminates the pods before the host shuts down.
    #[must_use]
    pub fn shutdown(&self) -> crate::Shutdown {
        crate::Shutdown { ctx: self.ctx.clone() }
    }

    /// Returns the listen address of the API, or `None` if it is served only in-process.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Waits until the node has reported Ready. Returns `false` if the kubelet stops first.
    pub async fn wait_ready(&self) -> bool {
        self.ready.clone().wait_for(|ready| *ready == Readiness::Ready).await.is_ok()
    }

    /// Waits until the API server refuses the Node or its status, and returns why. The kubelet keeps retrying, and runs
    /// its pods meanwhile. Returns `None` if the kubelet stops first.
    pub async fn wait_refused(&self) -> Option<String> {
        let mut readiness = self.ready.clone();
        let refused = readiness.wait_for(|readiness| readiness.refusal().is_some()).await.ok()?;
        refused.refusal().map(str::to_owned)
    }

    /// Serves one HTTP/1.1 connection from the in-process API server, which has already authenticated its client.
    pub async fn serve_connection(&self, io: impl BoxIo) {
        api::serve(self.ctx.clone(), io, api::Peer::ApiServer).await;
    }

    /// Returns a cloneable handle that opens in-process connections.
    #[must_use]
    pub fn connector(&self) -> InProcessConnector {
        InProcessConnector { ctx: self.ctx.clone() }
    }

    /// Waits for all tasks to finish after cancellation.
    pub async fn join(mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// The part of a kubelet that runs pods, for a simulation. It reports no Node and leaves the host's cgroups alone.
pub struct PodsOnly(Ctx);

impl PodsOnly {
    /// Runs the node's pods until its Tokio runtime is dropped.
    #[coracle_tasks::boxed]
    pub async fn start(config: Config, deps: Deps) -> Result<Self> {
        let stop = CancellationToken::new();
        let ctx = context(config, &deps, stop.clone()).await?;
        Task::graceful(pods::NAME, &stop, pods::run(ctx.clone())).spawn();
        Ok(Self(ctx))
    }

    /// Ends a pod as the eviction manager does. Returns `false` if it has no worker or has released its resources.
    pub fn evict(&self, uid: &str, cause: coracle_plan_pods::Ended) -> bool {
        let inbox = self.0.workers.get(uid).filter(|_| self.0.admission.holds(uid));
        inbox.map(|inbox| inbox.post(|updates| updates.evict = Some(cause))).is_some()
    }
}

/// Changes the settings of a running kubelet.
#[derive(Clone)]
pub struct Updater {
    ctx: Ctx,
    tls: Option<watch::Sender<Arc<rustls::ServerConfig>>>,
}

impl Updater {
    /// Sets the node's addresses, the primary one first. The Node, pod statuses and probes follow.
    pub fn set_node_ips(&self, ips: &[IpAddr]) {
        if self.ctx.node_ips.send_if_modified(|current| std::mem::replace(current, ips.to_vec()) != ips) {
            self.ctx.workers.wake_all();
        }
    }

    /// Sets the serving certificate for new connections. Fails if it cannot be parsed.
    pub fn set_tls(&self, tls: &ServingTls) -> Result<()> {
        if let Some(current) = &self.tls {
            current.send_replace(Arc::new(api::server_config(tls, &self.ctx.config)?));
        }
        Ok(())
    }
}

/// Opens connections to a kubelet in the same process.
#[derive(Clone)]
pub struct InProcessConnector {
    ctx: Ctx,
}

impl InProcessConnector {
    /// Opens an HTTP/1.1 connection with the privileges of the API server.
    #[must_use]
    pub fn connect(&self) -> tokio::io::DuplexStream {
        let (server, client) = tokio::io::duplex(api::PIPE_BYTES);
        coracle_tasks::Task::request("kubelet connection", api::serve(self.ctx.clone(), server, api::Peer::ApiServer))
            .spawn();
        client
    }
}

/// Checks the configuration and creates the directories. Blocks.
fn prepare(config: &Config) -> Result<()> {
    config.validate().map_err(|error| crate::Error::message(error.to_string()))?;
    let ceiling = super::limits::ceiling(config);
    let machine = super::limits::machine(&ceiling);
    config.host_demands.check(machine.swap)?;

    for dir in ["pods", "plugins", "plugins_registry"].map(|name| config.root_dir.join(name)) {
        create_private_dir(&dir).context(|| format!("create {}", dir.display()))?;
    }
    config.logs.prepare().context(|| format!("create {}", config.logs.pods.display()))?;
    Capacity::read(&config.root_dir, &machine, &ceiling).validate(&config.reserved)
}

/// Creates a directory, or closes an existing one, so that the host's users cannot reach the volumes and sockets in it.
/// Source: kubelet `setupDataDirs`.
fn create_private_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o750))
}

async fn context(config: Config, deps: &Deps, stop: CancellationToken) -> Result<Ctx> {
    let version = deps.runtime.version().await?;
    let ceiling = super::limits::ceiling(&config);
    let machine = super::limits::machine(&ceiling);
    let node_info = NodeInfo {
        ips: Vec::new(),
        runtime_name: config.container_id_prefix.clone().unwrap_or_else(|| version.runtime_name.clone()),
        memory_capacity: i64::try_from(machine.memory).unwrap_or(i64::MAX),
        cgroups: crate::cgroups::policy(&config, machine.swap),
        restart_delay_max: Some(config.restart_delay_max),
    };
    let client = deps.client.with_user_agent("kubelet");
    let workers = Workers::default();
    let metrics = Arc::new(Metrics::default());
    let params = ListParams::default().fields(&format!("metadata.name={}", config.node_name));
    let node = Informer::start(Api::all(&client), params, stop.clone());
    let services = Informer::start(Api::all(&client), ListParams::default(), stop.clone());
    let path = config.root_dir.join(crate::pull_records::FILE);
    let images = deps.images.list_images().await?;
    let ages = ImageAges::new(&images, std::time::Instant::now());
    let pulls = blocking(move || PullRecords::open(path, &images)).await;
    let events = EventRecorder::new(&client, "kubelet", &config.node_name);
    let node_uid = crate::context::NodeUid::default();
    let devices = crate::devices::start(&config, &client, &events, node_uid.clone(), &stop)?;
    let cluster_version = coracle_client::ClusterVersion::follow(&client, &stop).await;
    Ok(Arc::new(Context {
        events,
        node_uid,
        images: ImagePuller::new(deps.images.clone(), config.image_pulls_parallel_max, pulls, ages),
        credential_providers: config.credential_providers.iter().cloned().map(coracle_keyring::Provider::new).collect(),
        services,
        config_maps: ObjectCache::new(&client, &workers, &stop, |map: &ConfigMap| map.immutable == Some(true)),
        secrets: ObjectCache::new(&client, &workers, &stop, |secret: &Secret| secret.immutable == Some(true)),
        tokens: TokenCache::new(&client, config.clock.clone()),
        trust_bundles: crate::trust_bundles::TrustBundles::new(&client, &workers, &stop),
        pod_certificates: Default::default(),
        contents: Arc::new(coracle_plan_pods::content::Contents::new(machine.memory).into()),
        csi: crate::volumes::csi::Csi::default(),
        runtime: Arc::new(InstrumentedRuntime::new(deps.runtime.clone(), metrics.clone())),
        metrics,
        runtime_version: format!("{}://{}", version.runtime_name, version.runtime_version),
        node: node_info,
        node_ips: watch::Sender::new(config.node_ips.clone()),
        admission: Admission::new(
            node,
            register::placeholder_node(&config, &machine, &ceiling),
            workers.clone(),
            &config,
            devices.clone(),
            cluster_version.clone(),
        ),
        version: cluster_version,
        devices,
        applied_cpus: Default::default(),
        users: crate::users::UserRanges::new(&config.root_dir),
        sandbox_probe: Default::default(),
        cpu_samples: Default::default(),
        frozen: Default::default(),
        clock_offset: crate::clock::offset(&config.clock),
        workers,
        machine,
        ceiling,
        client,
        config,
        stop,
    }))
}

/// Registers the node, then reports its status until the kubelet stops.
async fn node_loop(ctx: Ctx, port: u16, ready: watch::Sender<Readiness>) {
    let (node, is_current) = register::register(&ctx, port, &ready).await;
    tracing::debug!(node = node.name(), "node registered");

    let update = async {
        if !is_current {
            register::retry_update(&ctx).await;
        }
    };
    tokio::join!(status::report(&ctx, node, port, ready), update);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_directory_is_closed_to_other_users() {
        let dir = tempfile::tempdir().expect("create directory");
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).expect("set the mode");
        create_private_dir(dir.path()).expect("close");
        assert_eq!(dir.path().metadata().expect("stat").permissions().mode() & 0o777, 0o750);
    }
}
