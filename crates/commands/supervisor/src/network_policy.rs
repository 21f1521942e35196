//! Starts NetworkPolicy enforcement on a node, and removes its rules.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_cri::PodNetwork;
use coracle_host_net::Kernel;
use coracle_network::Network;
use coracle_nft::Family;

use crate::names::HostNames;
use crate::scope::Scope;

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
        families: network.gateways().into_iter().map(Family::of).collect(),
        port_name: coracle_network::veth_name,
    };
    let host = Kernel::new().context("open netlink")?;
    let (gate, enforcer) = coracle_network_policy::new(settings, client, host, network, &scope.stop);
    scope.spawn(enforcer.run());
    Ok(Arc::new(gate))
}

/// Removes the rules of an earlier start, because a CNI plugin enforces the policies now.
pub(crate) async fn hand_over(names: &HostNames) -> Result<()> {
    reset(names, &Kernel::new().context("open netlink")?)
        .await
        .map_or(Ok(()), |left| Err(anyhow::anyhow!("remove the {left}")))
}

/// Returns what could not be removed.
pub(crate) async fn reset(names: &HostNames, host: &Kernel) -> Option<String> {
    let removed = coracle_network_policy::reset(&names.policy_table, host).await;
    removed.err().map(|error| format!("network policy rules: {}", error.chain()))
}
