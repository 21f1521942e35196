//! Assembles a node from its [`NodeConfig`]: the container runtime, and the kubelet on top of it.
//!
//! The agent of `up`, `init` and `join` and the separate kubelet differ only in what they pass to [`assemble`].

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_cri::PodNetwork;
use coracle_image::ImageStore;
use coracle_instance::reservations::{Reservations, kubelet_dir};
use coracle_instance::{HostNames, NodeConfig};
use coracle_kubelet::{Deps, Kubelet, ServingTls};

use crate::agent::cri::{self, NodeRuntime, RuntimeSetup};
use crate::scope::ProcessScope;

/// What a start has prepared for its node.
pub(crate) struct Prepared<'a> {
    pub data_dir: &'a DataDir,
    pub names: &'a HostNames,
    pub images: ImageStore,
    /// The network of the built-in runtime's pods.
    pub network: Arc<dyn PodNetwork>,
    /// The node's addresses, the primary one first.
    pub ips: Vec<IpAddr>,
    pub tls: ServingTls,
    /// Authenticates as the node.
    pub client: Client,
}

/// Starts the runtime, then calls `complete`, and then starts the kubelet with the settings that `complete` has returned.
///
/// `complete` starts what must lie between the two, and adds the kubelet's sockets and cgroup to `config.kubelet`. Its second
/// result is passed on.
pub(crate) async fn assemble<T>(
    config: &NodeConfig,
    prepared: Prepared<'_>,
    scope: &ProcessScope,
    complete: impl AsyncFnOnce(&NodeRuntime) -> Result<(coracle_kubelet::Config, T)>,
) -> Result<(NodeRuntime, Kubelet, T)> {
    let Prepared { data_dir, names, images, network, ips, tls, client } = prepared;
    let kubelet_root = Some(kubelet_dir(data_dir));
    let setup =
        RuntimeSetup { options: &config.runtime, data_dir, shim: &config.shim, names, images, kubelet_root, network };
    let runtime = NodeRuntime::start(setup, scope).await?;
    runtime.serve(&cri::socket_path(names), scope)?;

    let (settings, rest) = complete(&runtime).await?;
    let is_built_in = config.runtime.remote.is_none();
    // The added nodes of `up --nodes` share the host of the first one.
    let is_added = coracle_instance::names::cluster_of(data_dir).is_some();
    let settings = coracle_kubelet::Config {
        node_ips: ips,
        tls: Some(tls),
        root_dir: kubelet_dir(data_dir),
        runtime_cgroup: is_built_in.then(|| names.shim_cgroup()),
        cgroup_driver: runtime.cgroup_driver(),
        offers_gpus: is_built_in && !is_added,
        node_credentials: config.registries.node_credentials.clone(),
        credential_providers: config.registries.credential_providers.clone(),
        ..settings
    };

    let (service, images) = runtime.services(runtime.builtin.clone());
    let deps = Deps { client, runtime: service, images };
    let kubelet = Kubelet::start(settings, deps, scope.stop.clone()).await.context("start the kubelet")?;
    scope.shutdown.get_or_init(|| kubelet.shutdown());
    Ok((runtime, kubelet, rest))
}

/// Creates the kubelet's root, and shows it at the path that is reserved for it.
pub(crate) async fn create_root(data_dir: &DataDir, reservations: &Reservations) -> Result<()> {
    let root_dir = kubelet_dir(data_dir);
    std::fs::create_dir_all(root_dir.join("pods")).with_context(|| format!("create {}", root_dir.display()))?;
    reservations.expose_root(data_dir).await
}
