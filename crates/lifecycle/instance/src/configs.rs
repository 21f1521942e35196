//! The configurations of a node's components, as far as starting and removing them must agree.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_cri::PodNetwork;
use coracle_image::ImageStore;
use coracle_load_balancer::node::HostState;
use coracle_network::cni;
use ipnet::IpNet;

use crate::{HostNames, Names, Registries};

/// Returns the runtime's directories and resource names.
pub fn runtime_config(data_dir: &DataDir, shim: &Path, names: &HostNames) -> coracle_runtime::Config {
    coracle_runtime::Config {
        data_dir: data_dir.node().join("runtime"),
        run_dir: names.run_dir.join("runtime"),
        shim_exe: shim.to_owned(),
        shim_cgroup: names.shim_cgroup(),
        netns_prefix: names.netns_prefix.clone(),
        oci_runtimes: BTreeMap::new(),
        selinux: None,
        kubelet_root: None,
    }
}

/// Returns whether a cluster that turns forwarding on makes its host drop forwarded packets by default. The nodes of `init`
/// and `join` leave that to the host's owner, as kubeadm's do, because they run CNI plugins whose links they do not know.
#[must_use]
pub fn drops_forwarded(names: &Names, data_dir: &DataDir) -> bool {
    let engine = coracle_location::engine_of(data_dir, true);
    names.is_of_up && !engine.root().join("engine/ip-forward-no-drop").exists()
}

/// Returns the pod network's configuration.
pub fn network_config(names: &Names, data_dir: &DataDir) -> coracle_network::Config {
    coracle_network::Config {
        drops_forwarded: drops_forwarded(names, data_dir),
        is_closed: !names.is_routed,
        plugin_cidrs: names.cni_cidrs.clone().unwrap_or_default(),
        pod_cidrs: names.bridge_cidrs(),
        service_cidrs: names.service_cidrs(),
        ..names.host.network_config()
    }
}

/// Returns the service proxy's configuration.
pub fn proxy_config(node_name: &str, names: &Names) -> coracle_proxy::Config {
    coracle_proxy::Config {
        pod_cidrs: names.pod_sources(),
        service_cidrs: names.service_cidrs(),
        ..names.host.proxy_config(node_name)
    }
}

/// Opens the image store of a data directory.
pub async fn open_images(data_dir: &DataDir, registries: Registries) -> Result<ImageStore> {
    let config = coracle_image::Config {
        dir: data_dir.node().join("images"),
        insecure_registries: registries.insecure,
        mirrors: registries.mirrors,
        proxies: registries.proxies,
        ca_file: registries.ca_file,
        hosts_dirs: registries.hosts_dirs,
        node_credentials: registries.node_credentials,
        reads_config_file: false,
    };
    let data_dir = data_dir.clone();
    // On a first start, `node` did not exist yet when the data directory was locked.
    let open = move || ImageStore::open(config).inspect(|_| data_dir.close_to_other_users());
    Ok(coracle_tasks::spawn_blocking(open).await??)
}

/// Returns the pod network of `--network cni`.
pub fn cni_plugins(config: &cni::Config, pod_cidrs: Vec<IpNet>, data_dir: &DataDir) -> Arc<dyn PodNetwork> {
    Arc::new(cni::Plugins::new(config.clone(), pod_cidrs, &cni_state_dir(data_dir)))
}

/// An empty file in the data directory: the node was created with `--cni-chain` on by default.
pub const CNI_CHAIN_MARKER: &str = "node/cni/on-by-default";

/// Returns where the node records what it has done with CNI plugins.
#[must_use]
pub fn cni_state_dir(data_dir: &DataDir) -> std::path::PathBuf {
    data_dir.node().join("cni")
}

/// Returns where the load balancer keeps its state on the host.
pub fn load_balancer_state(names: &HostNames) -> HostState {
    HostState { table: names.load_balancer_table.clone(), file: names.run_dir.join("load-balancer-addresses") }
}
