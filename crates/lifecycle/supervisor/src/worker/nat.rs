//! The first serving certificate of a worker, which shows whether the control plane reaches it, and its tunnels if not.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use coracle_client::Client;
use coracle_instance::Step;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_join::Membership;
use coracle_join::certificates::{KubeletUnreachable, NodeCertificate};
use coracle_join::nat::{NodeTunnels, translated_address};
use coracle_network::overlay::Backend;
use tokio::sync::watch;

use super::WorkerConfig;
use crate::scope::ProcessScope;

/// Requests a serving certificate. If the control plane cannot connect to the kubelet and sees the node under a foreign
/// address, the node registers again as behind NAT. Either alone may be a firewall or a load balancer.
pub(super) async fn request_serving(
    config: &WorkerConfig,
    member: &mut Membership,
    client: &Client,
    ips: &[IpAddr],
    kubelet_port: u16,
) -> Result<NodeCertificate> {
    let node = &config.agent.node;
    let listed = node.with_external_ips(ips);
    let check_port = config.check_kubelet_port && !member.settings.behind_nat;
    let error = match member.certificates.request_serving(client, &listed, check_port).await {
        Err(error) if error.is::<KubeletUnreachable>() && config.behind_nat.is_none() => error,
        result => return result,
    };
    let Some(seen) = translated_address(client, &node.kubelet.external_ips).await else { return Err(error) };
    tracing::info!(%seen, "the control plane sees this node under another address, and cannot connect to it");
    member.settings.behind_nat = true;
    super::register(config, member, client, ips, kubelet_port).await?;
    member.certificates.request_serving(client, &listed, false).await
}

/// Opens the tunnels of a node behind NAT. `ips` are the node's addresses, the primary one first.
pub(super) fn start_tunnels(
    member: &Membership,
    client: &Client,
    kubelet: SocketAddr,
    ips: watch::Receiver<Vec<IpAddr>>,
    scope: &ProcessScope,
) -> Result<Step> {
    let target = move |port: u16| match port == kubelet.port() && !kubelet.ip().is_unspecified() {
        true => kubelet,
        false => SocketAddr::new(ips.borrow()[0], port),
    };
    let config = member.client_config()?;
    let node_uid = member.settings.node_uid.clone().unwrap_or_default();
    let tunnels = NodeTunnels { config, node_uid, targets: Arc::new(target) };
    scope.spawn("node tunnels", tunnels.run(client.clone(), scope.stop.clone()));
    let backend = ClusterNetwork::of(&member.settings)?.overlay_config(&member.settings.node_name)?.backend;
    if !matches!(backend, Backend::Mesh | Backend::Cni) {
        tracing::warn!(
            "the pod traffic of --network {backend} does not pass NAT: run `coracle init --network mesh` on the control plane, and restart the workers"
        );
    }
    Ok(Step::done("NAT", "logs, exec and metrics go through a tunnel that this node opens".to_owned()))
}
