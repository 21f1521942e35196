//! Tells the API server what it must know to isolate nodes from each other.

use anyhow::Result;
use coracle_apiserver::NodeIsolation;
use coracle_instance::Names;
use coracle_instance::cluster_network::ClusterNetwork;

use crate::cluster::Config;

pub(super) fn policy(config: &Config, names: &Names) -> Result<NodeIsolation> {
    let local_node = config.node.then(|| config.settings.node_name.clone());
    // Before `init`, several kubelets may share this machine and its addresses.
    if config.settings.init.is_none() {
        let local_nodes_cidr = config.settings.local_nodes_cidr.as_deref().map(str::parse).transpose()?;
        return Ok(NodeIsolation { local_node, local_nodes_cidr, ..NodeIsolation::default() });
    }
    // The first node keeps the range that it had under `up`, which may lie outside the cluster's.
    let cluster_cidrs = [ClusterNetwork::of(&config.settings)?.cluster_cidrs(), names.pod_cidrs()].concat();
    Ok(NodeIsolation {
        local_node,
        local_nodes_cidr: None,
        has_exclusive_addresses: true,
        cluster_cidrs,
        uses_pod_cidrs: names.cni_cidrs.is_none(),
    })
}
