//! Lifecycle of a single-node cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::{Context as _, Result};
use coracle_api_meta::UserInfo;
use coracle_bootstrap::{ClusterSettings, Credentials, DataDir, KubeconfigContext};
use coracle_client::Client;
use coracle_network::Network;
use coracle_pki::Issued;
use coracle_store::{Embedded, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api_options::ApiOptions;
use crate::claims::{Claims, Logs};
use crate::control_plane::{ControlPlane, listen};
use crate::host_address::HostAddresses;
use crate::node::{Node, NodeHost};
use crate::refresh::{Refresher, prepare_credentials};
use crate::rollback::NetworkRollback;
use crate::{Names, NodeOptions, control};

/// Components that take longer to stop are abandoned until the process exits.
const STOP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Components that take longer than this to stop are logged.
const SLOW_STOP_THRESHOLD: std::time::Duration = std::time::Duration::from_secs(2);

/// Configuration of a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    pub data_dir: DataDir,
    pub settings: ClusterSettings,
    pub listen: SocketAddr,
    /// Whether to run a node.
    pub node: bool,
    pub node_options: NodeOptions,
    pub parts: Components,
    /// The binary that runs as the container shim.
    pub shim: PathBuf,
    /// The resolver configuration of pods and of cluster DNS.
    pub resolv_conf: PathBuf,
    pub api: ApiOptions,
    pub registries: Registries,
    pub proxy: ProxyAddresses,
    /// PID limit per pod; `None` for the kubelet's default.
    pub pod_pids_max: Option<u64>,
    /// Start with the readable part of a damaged store, or without the objects that a lost key encrypted.
    pub accept_data_loss: bool,
}

/// The control plane components that run in this process. The user must run the others separately.
#[derive(Debug, Clone, Copy)]
pub struct Components {
    pub scheduler: bool,
    pub controllers: bool,
}

/// Health and metrics addresses of the service proxy.
#[derive(Debug, Clone, Copy)]
pub struct ProxyAddresses {
    /// `/healthz` and `/livez`.
    pub healthz: SocketAddr,
    /// `/metrics` and `/proxyMode`.
    pub metrics: SocketAddr,
}

impl Default for ProxyAddresses {
    /// kube-proxy's defaults.
    fn default() -> Self {
        Self { healthz: ([0, 0, 0, 0], 10256).into(), metrics: ([127, 0, 0, 1], 10249).into() }
    }
}

/// Registry settings for image pulls.
#[derive(Debug, Clone, Default)]
pub struct Registries {
    /// Mirror URLs by registry, tried before the registry itself; `*` matches every registry.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// `host:port` of registries that are accessed over plain HTTP.
    pub insecure: Vec<String>,
    pub proxies: coracle_image::Proxies,
    /// A PEM file of root certificates that are trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Directories in the layout of containerd's `certs.d`, in order of precedence.
    pub hosts_dirs: Vec<PathBuf>,
    /// Docker configuration files whose credentials every pod may use.
    pub node_credentials: coracle_keyring::ConfigFiles,
    pub credential_providers: Vec<coracle_keyring::ProviderConfig>,
}

/// A completed step of the start-up.
#[derive(Debug, Clone)]
pub struct Step {
    pub name: &'static str,
    pub at: Instant,
    pub detail: String,
}

/// A running cluster.
pub struct Cluster {
    config: Config,
    names: Names,
    credentials: Credentials,
    /// The admin certificate that goes into kubeconfigs.
    admin: Issued,
    steps: Vec<Step>,
    control_plane: ControlPlane,
    node: Option<Node>,
    stop: CancellationToken,
    tasks: TaskTracker,
    failure: watch::Receiver<Option<String>>,
}

impl Cluster {
    /// Starts all components and returns once the node is Ready and cluster DNS responds. Returns `None` if
    /// `interrupted` completes first. A failed or interrupted start is rolled back.
    pub async fn start(config: Config, interrupted: impl Future<Output = ()>) -> Result<Option<Self>> {
        let names = Names::of(&config.settings)?;
        if config.node {
            // Fail before any data is stored, because that would fix the settings too.
            coracle_host::cgroup::Cgroups::discover()?;
            crate::host_address::validate_node_ips(&config.node_options.ips)?;
        }
        let store_exists = coracle_store::Embedded::exists(&config.data_dir.store());
        coracle_bootstrap::check_not_lost(&config.data_dir, &config.settings, store_exists)?;
        let rollback = NetworkRollback::of(&config, &names).await?;
        if config.node {
            crate::traces::record_data_dir(&names.host.run_dir, config.data_dir.root())?;
        }
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let opened = Arc::new(OpenedResources::default());
        let (data_dir, instance, node) = (config.data_dir.clone(), config.settings.instance.clone(), config.node);
        let startup = Startup { config, names, stop: stop.clone(), tasks: tasks.clone(), opened: opened.clone() };
        let started = tokio::select! {
            started = Self::start_components(startup) => started.map(Some),
            () = interrupted => Ok(None),
        };
        if !matches!(started, Ok(Some(_))) {
            stop_tasks(&stop, &tasks).await;
            if let Some(store) = opened.store.get() {
                close(&**store).await;
            }
            if let Some(network) = opened.network.get() {
                network.stop_repairing().await;
            }
            rollback.undo().await;
            if node && !coracle_bootstrap::load_settings(&data_dir).is_ok_and(|settings| settings.begun) {
                for left in crate::claims::release(Some(&data_dir), &instance, Logs::Remove).await {
                    tracing::warn!("failed to clean up after the failed start: {left}");
                }
            }
        }
        started
    }

    async fn start_components(startup: Startup) -> Result<Self> {
        let Startup { config, mut names, stop, tasks, opened } = startup;
        let addresses = HostAddresses::detect(&config, &names, None).await;
        let credentials = prepare_credentials(&config, &names, &addresses, jiff::Timestamp::now())?;
        // Generating the RSA key is slow, and it is only needed at the end.
        let data_dir = config.data_dir.clone();
        let admin = tasks.spawn_blocking(move || coracle_bootstrap::prepare_admin(&data_dir, jiff::Timestamp::now()));
        let (failed, failure) = watch::channel(None);
        let scope = Scope { stop: stop.clone(), tasks: tasks.clone(), failed, opened };
        let mut steps = Vec::new();
        // Bind before changing the host, so that a port conflict leaves nothing behind.
        let listener = listen(config.listen).await?;
        let mut host = None;
        if config.node {
            let ipv6 =
                names.gateway.is_ipv6() || addresses.node.iter().chain(&config.node_options.ips).any(IpAddr::is_ipv6);
            let claims = Claims::acquire(&config, ipv6).await?;
            names.kubelet = Some(claims.kubelet_listener.local_addr()?);
            let network = crate::node::start_network(&config, &names, listener.local_addr()?).await?;
            let _ = scope.opened.network.set(network.clone());
            steps.push(step("network", format!("pods {}, services {}", names.pod_cidr, names.service_cidr)));
            host = Some(NodeHost { network, claims, ips: addresses.node.clone() });
        }
        let control_plane = ControlPlane::start(&config, &names, &addresses, &credentials, listener, &scope).await?;
        steps.push(step("API server", format!("https://{}", control_plane.listen)));
        let node = match host {
            Some(host) => {
                let node = Node::start(&config, &names, &credentials, &host, &control_plane, &scope).await?;
                steps.extend(node_steps(&config, &host)?);
                node.wait_ready(&names, &config).await?;
                steps.push(step("DNS", format!("{} at {}", config.settings.cluster_domain, names.dns)));
                Some(node)
            }
            None => None,
        };
        if let Some(node) = &node {
            control::serve(&config.settings.instance, node, &scope)?;
        }
        tasks.spawn(stop.clone().run_until_cancelled_owned(crate::memory::release_when_idle()));
        let admin = admin.await?.context("prepare credentials")?;
        let refresher = Refresher {
            config: config.clone(),
            names: names.clone(),
            addresses,
            credentials: credentials.clone(),
            admin: admin.clone(),
            api_port: control_plane.listen.port(),
            server: control_plane.server.clone(),
            kubelets: control_plane.kubelets.clone(),
            kubelet: node.as_ref().map(Node::kubelet_updater),
        };
        tasks.spawn(stop.clone().run_until_cancelled_owned(refresher.run()));
        Ok(Self { config, names, credentials, admin, steps, control_plane, node, stop, tasks, failure })
    }

    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    pub(crate) fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// Returns a client with administrator permissions.
    #[must_use]
    pub fn admin(&self) -> Client {
        self.control_plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle")
    }

    /// Writes the data directory's kubeconfig and merges the context into the user's.
    pub fn write_kubeconfigs(&self, user: &coracle_bootstrap::KubeconfigTarget) -> Result<()> {
        let server = format!("https://{}", reachable(self.control_plane.listen));
        let access = KubeconfigContext {
            name: "coracle",
            server: &server,
            ca_cert_pem: &self.credentials.ca_cert_pem,
            client_cert_pem: &self.admin.cert_pem,
            client_key_pem: &self.admin.key_pem,
            // This SNI name selects the cluster's certificate even when a custom one is the default.
            server_name: self.config.api.certificates.has_custom_certificate().then_some("kubernetes"),
            data_dir: self.config.data_dir.root(),
        };
        coracle_bootstrap::merge_kubeconfig(&self.config.data_dir.admin_kubeconfig(), &access)?;
        let merged = coracle_bootstrap::merge_kubeconfig_into(user, &access)?;
        coracle_bootstrap::record_kubeconfig(&self.config.data_dir, merged, access.name)?;
        Ok(())
    }

    /// Waits until a component fails, and returns its error message.
    pub async fn failed(&self) -> String {
        let mut failure = self.failure.clone();
        match failure.wait_for(Option::is_some).await {
            Ok(message) => message.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Stops all components. Pods keep running.
    pub async fn stop(self) {
        self.control_plane.shut_down().await;
        stop_tasks(&self.stop, &self.tasks).await;
        close(&*self.control_plane.store).await;
        if tokio::time::timeout(STOP_TIMEOUT, self.control_plane.server.close_audit()).await.is_err() {
            tracing::warn!("timed out flushing audit events");
        }
    }
}

async fn close(store: &dyn Store) {
    if tokio::time::timeout(STOP_TIMEOUT, store.close()).await.is_err() {
        tracing::warn!("timed out closing the store; the next start recovers it from the WAL");
    }
}

/// Inputs of [`Cluster::start_components`].
struct Startup {
    config: Config,
    names: Names,
    stop: CancellationToken,
    tasks: TaskTracker,
    opened: Arc<OpenedResources>,
}

async fn stop_tasks(stop: &CancellationToken, tasks: &TaskTracker) {
    stop.cancel();
    tasks.close();
    if tokio::time::timeout(STOP_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!("some components did not stop in time");
    }
}

fn step(name: &'static str, detail: String) -> Step {
    Step { name, at: Instant::now(), detail }
}

fn node_steps(config: &Config, host: &NodeHost) -> Result<[Step; 3]> {
    let Claims { kubelet_listener, kubelet_root, logs } = &host.claims;
    let address = SocketAddr::new(host.ips[0], kubelet_listener.local_addr()?.port());
    Ok([
        step("node", config.settings.node_name.clone()),
        step("kubelet", format!("https://{address}, root {}", kubelet_root.display())),
        step("pod logs", format!("{}, links in {}", logs.pods.display(), logs.containers.display())),
    ])
}

/// Returns an address at which local clients reach `listen`.
fn reachable(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { SocketAddr::new([127, 0, 0, 1].into(), listen.port()) } else { listen }
}

/// Tracks the tasks of components and collects their fatal errors.
#[derive(Clone)]
pub(crate) struct Scope {
    pub stop: CancellationToken,
    pub tasks: TaskTracker,
    pub failed: watch::Sender<Option<String>>,
    pub opened: Arc<OpenedResources>,
}

/// Resources that an aborted start must close, set as soon as they are opened.
#[derive(Default)]
pub(crate) struct OpenedResources {
    pub store: OnceLock<Arc<Embedded>>,
    pub network: OnceLock<Arc<Network>>,
}

impl Scope {
    /// Runs a component until the cluster stops. An error from it fails the cluster.
    pub fn run<E: std::fmt::Display>(
        &self,
        name: &'static str,
        component: impl Future<Output = std::result::Result<(), E>> + Send + 'static,
    ) {
        let failed = self.failed.clone();
        let component = async move {
            if let Err(error) = component.await {
                failed.send_replace(Some(format!("{name}: {error:#}")));
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let mut component = std::pin::pin!(component);
            let slow_stop = async {
                stop.cancelled().await;
                tokio::time::sleep(SLOW_STOP_THRESHOLD).await;
            };
            tokio::select! {
                () = &mut component => return,
                () = slow_stop => tracing::warn!("{name} is slow to stop"),
            }
            component.await;
        });
    }
}
