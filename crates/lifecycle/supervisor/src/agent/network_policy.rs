//! Starts NetworkPolicy enforcement on a node.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_cri::PodNetwork;
use coracle_host_net::Kernel;
use coracle_instance::{HostNames, Scope};
use coracle_network::Network;

/// Returns the pod network for the runtime: `network`, with each pod held back until its policies are in place.
pub(crate) fn start(
    node_name: &str,
    names: &HostNames,
    network: Arc<Network>,
    client: Client,
    scope: &Scope,
) -> Result<Arc<dyn PodNetwork>> {
    let settings = coracle_network_policy::Config {
        node_name: node_name.to_owned(),
        table: names.policy_table.clone(),
        bridge: names.bridge.clone(),
        pod_cidrs: network.pod_cidrs(),
        peer_cidrs: network.peer_pod_cidrs(),
        service_cidrs: network.config().service_cidrs.clone(),
        port_name: coracle_network::veth_name,
    };
    let host = Kernel::new().context("open netlink")?;
    let (gate, enforcer) = coracle_network_policy::new(settings, client, host, network, &scope.stop);
    scope.spawn("network policy", enforcer.run());
    Ok(Arc::new(gate))
}

/// Removes the rules of an earlier start, because another program enforces the policies now.
pub(crate) async fn hand_over(names: &HostNames) -> Result<()> {
    coracle_instance::host_resources::remove_policy_rules(names, &Kernel::new().context("open netlink")?)
        .await
        .map_or(Ok(()), |left| Err(anyhow::anyhow!("remove the {left}")))
}
