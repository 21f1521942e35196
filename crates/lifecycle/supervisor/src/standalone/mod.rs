//! Runs one component alone, from certificates and kubeconfigs that the user provides.
//!
//! Each submodule has the component's configuration and a `start` function that spawns its tasks into a scope.
//!
//! `coracle kubelet` reaches the pod network of `coracle network` over a Unix socket. That process stores no
//! allocations, so the kubelet sends it the list of sandboxes whenever either starts.

mod apiserver;
pub(crate) mod certificates;
mod cloud;
mod dns;
mod kubelet;
mod kubelet_credentials;
mod late_transport;
mod leaders;
mod network;

mod proxy;
mod runtime;
mod secure_port;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_client::{Client, ClientConfig, Kubeconfig};
pub use coracle_cloud::Config as CloudSettings;
pub use coracle_controllers::NodeIpam;
pub use coracle_driver::LeaderElection;
use coracle_instance::Scope;
use coracle_monitor::Endpoints;
pub use coracle_network::overlay::{Backend, Config as OverlayConfig};
use tokio::net::TcpListener;

use crate::scope::ProcessScope;
pub use apiserver::ApiServerConfig;
pub use cloud::CloudControllerManagerConfig;
pub use dns::DnsConfig;
pub use kubelet::KubeletConfig;
pub(crate) use kubelet::{address_fields, serve_kubelet_healthz};
pub use leaders::{ControllerManagerConfig, NamedSigner, SchedulerConfig};
pub use network::NetworkConfig;
pub use proxy::ProxyConfig;
pub use runtime::{RuntimeNetwork, RuntimeServerConfig};
pub use secure_port::SecurePort;

/// A component and its configuration.
pub enum Component {
    /// `coracle apiserver`.
    ApiServer(Box<ApiServerConfig>),
    /// `coracle controller-manager`.
    ControllerManager(Box<ControllerManagerConfig>),
    /// `coracle cloud-controller-manager`.
    CloudControllerManager(Box<CloudControllerManagerConfig>),
    /// `coracle scheduler`.
    Scheduler(Box<SchedulerConfig>),
    /// `coracle kubelet`.
    Kubelet(Box<KubeletConfig>),
    /// `coracle runtime`.
    Runtime(Box<RuntimeServerConfig>),
    /// `coracle proxy`.
    Proxy(ProxyConfig),
    /// `coracle dns`.
    Dns(DnsConfig),
    /// `coracle network`.
    Network(NetworkConfig),
}

/// How a component reaches the API server.
#[derive(Debug, Clone, Default)]
pub struct Connection {
    /// `None` uses the service account of the pod that the process runs in.
    pub kubeconfig: Option<PathBuf>,
    /// URLs that replace the kubeconfig's server. The first is preferred.
    pub servers: Vec<String>,
}

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub struct KeyPairFiles {
    /// The certificate in PEM, followed by any intermediates.
    pub cert: PathBuf,
    /// The private key in PEM.
    pub key: PathBuf,
}

/// What has to live until the component's tasks have ended.
enum Running {
    Tasks,
    ApiServer(Box<apiserver::Running>),
    Kubelet(Box<kubelet::Running>),
    Runtime(coracle_bootstrap::DataDirLock),
}

/// Runs a component until `shutdown` completes or the component fails. Calls `on_started` once it serves.
pub async fn run(component: Component, on_started: fn(), shutdown: impl Future<Output = ()>) -> Result<()> {
    let scope = ProcessScope::default();
    let mut running = Running::Tasks;
    let result = tokio::select! {
        result = async {
            running = start(component, &scope).await?;
            on_started();
            std::future::pending::<Result<()>>().await
        } => result,
        message = scope.failure() => Err(anyhow!(message)),
        () = shutdown => Ok(()),
    };
    match running {
        Running::ApiServer(server) => server.stop(&scope).await,
        Running::Kubelet(kubelet) => {
            crate::agent::shutdown::terminate_pods(&scope).await;
            scope.shut_down().await;
            drop(kubelet);
        }
        Running::Runtime(lock) => {
            scope.shut_down().await;
            drop(lock);
        }
        Running::Tasks => scope.shut_down().await,
    }
    result
}

#[coracle_tasks::boxed(?Send)]
async fn start(component: Component, scope: &ProcessScope) -> Result<Running> {
    match component {
        Component::ApiServer(config) => return Ok(Running::ApiServer(apiserver::start(*config, scope).await?.into())),
        Component::Kubelet(config) => return Ok(Running::Kubelet(kubelet::start(*config, scope).await?.into())),
        Component::Runtime(config) => return Ok(Running::Runtime(runtime::start(*config, scope).await?)),
        Component::ControllerManager(config) => leaders::start_controllers(*config, scope).await?,
        Component::CloudControllerManager(config) => cloud::start(*config, scope).await?,
        Component::Scheduler(config) => leaders::start_scheduler(*config, scope).await?,
        Component::Proxy(config) => proxy::start(config, scope).await?,
        Component::Dns(config) => dns::start(config, scope).await?,
        Component::Network(config) => network::start(config, scope).await?,
    }
    Ok(Running::Tasks)
}

impl Connection {
    fn load(&self) -> Result<ClientConfig> {
        let mut config = match &self.kubeconfig {
            Some(path) => load_kubeconfig("--kubeconfig", path)?,
            None => ClientConfig::in_cluster().context("--kubeconfig is required outside a pod")?,
        };
        self.apply_servers(&mut config)?;
        Ok(config)
    }

    fn apply_servers(&self, config: &mut ClientConfig) -> Result<()> {
        if let Some(first) = self.servers.first() {
            config.server.clone_from(first);
            config.fallback_servers.set(&self.servers).context("--master")?;
        }
        Ok(())
    }

    fn connect(&self, user_agent: &str) -> Result<Client> {
        Client::connect(self.load()?, user_agent).context("--kubeconfig")
    }
}

fn load_kubeconfig(flag: &str, path: &Path) -> Result<ClientConfig> {
    let context = || format!("{flag} {}", path.display());
    let kubeconfig = Kubeconfig::load(path).context(flag.to_owned())?;
    let config = kubeconfig.client_config(None, path.parent().unwrap_or(Path::new("."))).with_context(context)?;
    if !config.has_credentials() && !config.is_plain_http() {
        bail!("{}: the user has no client certificate or token", context());
    }
    Ok(config)
}

/// Binds a TCP socket. `flag` is the one that chooses another address.
async fn bind(address: SocketAddr, flag: &str) -> Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("listen on {address} (see {flag})"))
}

/// Serves the endpoints over plain HTTP until the component stops.
fn serve_plain(listener: TcpListener, endpoints: &Endpoints, scope: &Scope) {
    let endpoints = endpoints.clone();
    scope.spawn("health server", coracle_monitor::serve(listener, move |path| endpoints.respond(path)));
}

/// Returns `chosen`, or else the address of the default route. An unspecified address selects only the IP family.
async fn host_ip(chosen: Option<IpAddr>, flag: &str) -> Result<IpAddr> {
    if let Some(ip) = chosen.filter(|ip| !ip.is_unspecified()) {
        return Ok(ip);
    }
    let detected = coracle_instance::host_address::detect_ip(chosen.is_none_or(|ip| ip.is_ipv4())).await?;
    detected.with_context(|| format!("failed to find this host's address: set {flag}"))
}
