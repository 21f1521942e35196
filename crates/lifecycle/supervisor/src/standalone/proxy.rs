//! The service proxy alone.

use std::net::SocketAddr;

use anyhow::Result;
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_instance::{HostNames, Scope, instance_name};
use coracle_network::Proto;
use ipnet::IpNet;

use super::Connection;

/// Configuration of `coracle proxy`.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// The kubelet's, after which the nftables table is named.
    pub data_dir: DataDir,
    /// The name of this node's Node object.
    pub node_name: String,
    /// The pod networks. Traffic to a ClusterIP from outside them is masqueraded.
    pub cluster_cidrs: Vec<IpNet>,
    /// How the service proxy programs the kernel.
    pub backend: crate::ProxyBackend,
    /// The address of `/healthz` and `/livez`.
    pub healthz: SocketAddr,
    /// The address on which metrics are served.
    pub metrics: SocketAddr,
    /// Ports that Services get even if the host or the cluster uses them.
    pub redirectable_ports: Vec<u16>,
}

pub(super) async fn start(config: ProxyConfig, scope: &Scope) -> Result<()> {
    let client = config.connection.connect("kube-proxy")?;
    // The proxy itself would wait for a port that is in use.
    super::bind(config.healthz, "--healthz-bind-address").await?;
    super::bind(config.metrics, "--metrics-bind-address").await?;
    let names = HostNames::of(&instance_name(config.data_dir.root()));
    config.backend.tune_conntrack(&names, scope)?;
    let server = config.connection.load()?.server;
    let urls = config.connection.servers.iter().chain([&server]);
    let settings = coracle_proxy::Config {
        servers: urls.filter_map(|url| crate::agent::host_guard::host_and_port(url, 443)).collect(),
        redirectable_ports: config.redirectable_ports,
        pod_cidrs: config.cluster_cidrs,
        service_cidrs: primary_service_cidrs(&client, scope).await,
        healthz: Some(config.healthz),
        metrics: Some(config.metrics),
        host_sockets: vec![(Proto::Tcp, config.healthz), (Proto::Tcp, config.metrics)],
        ..names.proxy_config(&config.node_name)
    };
    tracing::info!(node = config.node_name, service_cidrs = ?settings.service_cidrs, "proxying Services");
    scope.run("service rules", coracle_proxy::run(config.backend.apply(settings), client, scope.stop.clone()));
    Ok(())
}

/// Waits for the ServiceCIDR `kubernetes`, which determines the IP families to serve.
async fn primary_service_cidrs(client: &Client, scope: &Scope) -> Vec<IpNet> {
    let stop = scope.stop.child_token();
    let _guard = stop.clone().drop_guard();
    let params = ListParams::default().fields("metadata.name=kubernetes");
    let informer = Informer::<ServiceCIDR>::start(Api::all(client), params, stop);
    let mut changes = informer.subscribe();
    loop {
        changes.next().await;
        let cidrs = coracle_proxy::service_cidrs(&informer);
        if !cidrs.is_empty() {
            return cidrs;
        }
    }
}
