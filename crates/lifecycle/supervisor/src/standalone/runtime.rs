//! The container runtime alone, for `crictl` and for any kubelet.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use coracle_bootstrap::{DataDir, DataDirLock};
use coracle_cri::{Error, NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus};
use coracle_host_net::Kernel;
use coracle_instance::{HostNames, Registries, RuntimeOptions, instance_name};
use coracle_network::Network;
use ipnet::IpNet;

use crate::agent::cri::{NodeRuntime, RuntimeSetup};
use crate::agent::network_socket::{self, RemoteNetwork};
use crate::scope::ProcessScope;

/// Configuration of `coracle runtime`.
pub struct RuntimeServerConfig {
    /// Holds the images and the state of pods.
    pub data_dir: DataDir,
    /// `None` selects `cri.sock` in the run directory.
    pub socket: Option<PathBuf>,
    /// What connects the sandboxes to a network.
    pub network: RuntimeNetwork,
    /// How registries are reached.
    pub registries: Registries,
    /// The binary that runs as the container shim.
    pub shim: PathBuf,
    /// By RuntimeClass handler.
    pub oci_runtimes: BTreeMap<String, PathBuf>,
    /// Whether SELinux confines containers. `None` keeps the data directory's setting.
    pub selinux: Option<bool>,
}

/// Where the pods of `coracle runtime` get their addresses.
pub enum RuntimeNetwork {
    /// A bridge with these networks. If there are none, the kubelet's are used.
    Bridge(Vec<IpNet>),
    /// `coracle network`.
    External,
}

pub(super) async fn start(config: RuntimeServerConfig, scope: &ProcessScope) -> Result<DataDirLock> {
    coracle_host::cgroup::Cgroups::discover()?;
    let lock = config.data_dir.lock()?;
    let instance = instance_name(config.data_dir.root());
    let names = HostNames::of(&instance);
    coracle_instance::host_resources::record_data_dir(&names.run_dir, config.data_dir.root())?;
    let images = coracle_instance::configs::open_images(&config.data_dir, config.registries.clone())
        .await
        .context("open the images")?;
    let (network, remote) = match &config.network {
        RuntimeNetwork::Bridge(cidrs) => (start_bridge(cidrs, &config.data_dir, &names).await?, None),
        RuntimeNetwork::External => {
            let remote = Arc::new(RemoteNetwork::new(network_socket::path(&names)));
            (WithPodCidr { network: remote.clone(), file: None }, Some(remote))
        }
    };
    let options =
        RuntimeOptions { oci_runtimes: config.oci_runtimes, selinux: config.selinux, ..RuntimeOptions::default() };
    let data_dir = &config.data_dir;
    let shim = config.shim.as_path();
    let network = Arc::new(network);
    let setup = RuntimeSetup { options: &options, data_dir, shim, names: &names, images, kubelet_root: None, network };
    let runtime = NodeRuntime::start(setup, scope).await?;
    if let Some(remote) = remote {
        scope.spawn("pod network restarts", remote.follow_restarts());
    }
    crate::agent::control::serve(&instance, &runtime.builtin, None, scope)?;
    let socket = config.socket.unwrap_or_else(|| crate::agent::cri::socket_path(&names));
    runtime.serve(&socket, scope)?;
    scope.spawn("memory release", crate::memory::release_when_idle());
    tracing::info!("serving the CRI on unix://{}", socket.display());
    Ok(lock)
}

async fn start_bridge(fixed: &[IpNet], data_dir: &DataDir, names: &HostNames) -> Result<WithPodCidr> {
    let file = fixed.is_empty().then(|| data_dir.node().join("pod-cidr"));
    let saved = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    let saved = saved.split(',').filter_map(|cidr| cidr.trim().parse::<IpNet>().ok());
    let pod_cidrs = fixed.iter().copied().chain(saved).collect();
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let network = Network::start(coracle_network::Config { pod_cidrs, ..names.network_config() }, host).await;
    Ok(WithPodCidr { network: network.context("set up the pod network")?, file })
}

/// Decides about the pod CIDR that a kubelet sends.
struct WithPodCidr {
    network: Arc<dyn PodNetwork>,
    /// Where it is saved, because the kubelet sends it only once. `None` if the network has another source.
    file: Option<PathBuf>,
}

#[async_trait]
impl PodNetwork for WithPodCidr {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.network.ready().await
    }

    async fn setup(&self, request: &PodNetworkRequest) -> coracle_cri::Result<PodNetworkStatus> {
        self.network.setup(request).await
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> coracle_cri::Result<()> {
        self.network.teardown(request).await
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> coracle_cri::Result<()> {
        self.network.reconcile(live).await
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> coracle_cri::Result<()> {
        let Some(file) = &self.file else {
            tracing::info!(pod_cidr, "the kubelet's pod CIDR is not used: --pod-cidr or --network decides");
            return Ok(());
        };
        self.network.set_pod_cidr(pod_cidr).await?;
        coracle_host::fs::replace(file, pod_cidr.as_bytes(), true).map_err(|error| Error::Internal(error.to_string()))
    }
}
