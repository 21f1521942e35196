//! Starts cluster DNS on a node.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_detached::dns;
use coracle_dns::HostAddress;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::nodes::{DNS_MONITOR_PORT, DNS_PORT};
use tokio::sync::oneshot;

use super::AgentContext;
use super::clients::{Clients, Identity};

/// Waits until the server responds, unless the API server is remote: the previous process then serves until the feed has synced.
pub(super) async fn start(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, names, clients, scope, .. } = *context;
    let network = ClusterNetwork::of(&config.settings)?;
    let networks = [network.cluster_cidrs(), network.service_cidrs(), names.pod_cidrs()].concat();
    let settings = coracle_dns::Config {
        cluster_networks: networks.iter().map(|network| (network.addr(), network.prefix_len())).collect(),
        listen: vec![SocketAddr::new(names.gateway, DNS_PORT)],
        upstreams: coracle_dns::Upstreams::ResolvConf(config.options.node.kubelet.resolv_conf.clone()),
        cluster_domain: config.settings.cluster_domain.clone(),
        host: Some(host_address(&config.data_dir, names.gateway)),
        ..coracle_dns::Config::default()
    };
    // On the bridge's address only: the host's own programs may use the port on other addresses.
    let monitor = SocketAddr::new(names.gateway, DNS_MONITOR_PORT);
    let client = clients.client(Identity::Dns, "coracle-dns");
    let feed = coracle_dns::Feed::start(&client, &config.settings.node_name, &scope.stop);
    let server = dns::server(&names.host.cgroup_root, &names.host.run_dir);
    let supervisor = dns::prepare(settings, monitor, feed, server, scope.tasks.clone()).await?;

    let (started, first_result) = oneshot::channel();
    // Returns if the first start fails, which `first_result` reports.
    scope.spawn_once("DNS supervisor", supervisor.supervise(started));
    if matches!(clients, Clients::InProcess { .. }) {
        return first_result.await?.context("start the DNS server");
    }

    let stop = scope.stop.clone();
    scope.run("start the DNS server", async move {
        // There is no result if Coracle stops first.
        first_result.await.unwrap_or(Ok(()))?;
        stop.cancelled().await;
        anyhow::Ok(())
    });
    Ok(())
}

/// Returns where pods reach this machine. `gateway` is the address of their node's bridge.
fn host_address(data_dir: &DataDir, gateway: IpAddr) -> HostAddress {
    if let Some(file) = coracle_rootless::host_address_file() {
        return HostAddress::File(file.to_owned());
    }
    // The bridge of a local node is in that node's network namespace.
    let cluster = coracle_instance::names::cluster_of(data_dir);
    let settings = cluster.and_then(|cluster| coracle_bootstrap::load_settings(&cluster).ok());
    HostAddress::Fixed(settings.as_ref().and_then(coracle_local_nodes::gateway).unwrap_or(gateway))
}
