//! The pod network alone: the bridge, the pods' addresses and host ports, NetworkPolicies, and the routes to other nodes.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_instance::{HostNames, NetworkOptions, Scope, instance_name};
use coracle_monitor::Endpoints;
use coracle_network::{Network, OpenToPods, Proto, overlay};
use coracle_nft::Family;
use coracle_well_known::ports;
use ipnet::IpNet;

use super::Connection;
use crate::agent::{host_guard, network_socket};
use crate::scope::ProcessScope;

/// The default ports of the components that run beside this one: DNS and its metrics, the API server, the kubelet, the
/// proxy, the controller manager and the scheduler.
const COMPONENT_TCP_PORTS: [u16; 7] = [
    ports::DNS,
    ports::DNS_METRICS,
    ports::API_SERVER,
    ports::KUBELET,
    ports::PROXY_HEALTH,
    ports::CONTROLLER_MANAGER,
    ports::SCHEDULER,
];

/// Configuration of `coracle network`.
#[derive(Clone)]
pub struct NetworkConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// The kubelet's, after which the bridge, the nftables table and the socket are named.
    pub data_dir: DataDir,
    /// The node's name, and how pod traffic reaches other nodes.
    pub overlay: overlay::Config,
    /// What the user has chosen for this node.
    pub options: NetworkOptions,
    /// The address on which metrics are served.
    pub metrics: SocketAddr,
}

pub(super) async fn start(config: NetworkConfig, scope: &ProcessScope) -> Result<()> {
    let client = config.connection.connect("coracle-network")?;
    config.overlay.validate()?;
    overlay::preflight(config.overlay.backend).await?;
    let endpoints = Endpoints::new(coracle_client::metrics::encode);
    super::serve_plain(super::bind(config.metrics, "--metrics-bind-address").await?, &endpoints, scope);

    let names = HostNames::of(&instance_name(config.data_dir.root()));
    let is_cni = config.overlay.backend == overlay::Backend::Cni;
    let pod_cidrs = assigned_pod_cidrs(&client, &config.overlay.node_name, !is_cni, scope).await?;
    coracle_instance::host_resources::record_data_dir(&names.run_dir, config.data_dir.root())?;
    let socket = network_socket::path(&names);
    ensure!(
        !network_socket::is_served(&socket),
        "another `coracle network` is running on {}: stop it first",
        socket.display()
    );
    // This process does not know the cluster's pod networks.
    config.options.check(is_cni, &[])?;
    if is_cni {
        crate::agent::cni::serve_plugin(
            &names,
            coracle_instance::configs::cni_plugins(&config.options.cni, pod_cidrs, &config.data_dir),
            scope,
        )
        .await?;
        crate::load_balancer::start_node(&config.overlay, &names, None, Vec::new(), &client, scope);
        endpoints.set_ready(true);
        return Ok(());
    }
    let network = start_network(&config, &names, pod_cidrs.clone()).await?;

    scope.spawn(
        "service CIDR routes",
        crate::agent::sync_service_cidrs(network.clone(), client.clone(), scope.stop.clone()),
    );
    let gated =
        crate::agent::network_policy::start(&config.overlay.node_name, &names, network.clone(), client.clone(), scope)?;
    crate::load_balancer::start_node(&config.overlay, &names, Some(network.clone()), Vec::new(), &client, scope);
    scope.run("overlay", overlay::run(config.overlay, network, client, scope.stop.clone()));
    crate::agent::cni::serve_plugin(&names, gated, scope).await?;
    endpoints.set_ready(true);
    tracing::info!(?pod_cidrs, bridge = names.bridge, "the pod network is up");
    Ok(())
}

async fn start_network(config: &NetworkConfig, names: &HostNames, pod_cidrs: Vec<IpNet>) -> Result<Arc<Network>> {
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let table = &names.network_table;
    let chosen = config.options.open_to_pods.as_ref();
    let ran_before = host.has_table(Family::Ip, table).await? || host.has_table(Family::Ip6, table).await?;
    let mut open_to_pods = host_guard::open_to_pods(chosen, &config.data_dir, ran_before);
    if let OpenToPods::Ports(ports) = &mut open_to_pods {
        ports.extend(COMPONENT_TCP_PORTS.map(|port| (Proto::Tcp, port)));
        ports.push((Proto::Udp, ports::DNS));
    }
    let settings = coracle_network::Config {
        pod_cidrs,
        reserved_ports: config.overlay.backend.port().into_iter().collect(),
        open_to_pods,
        ..names.network_config()
    };
    let network = Network::start(config.options.apply(settings), host).await.context("set up the pod network")?;
    host_guard::record_open_to_pods(chosen, &config.data_dir, &network)?;
    Ok(network)
}

/// Returns the Node's pod CIDRs. If they are `required`, waits until it has some.
async fn assigned_pod_cidrs(client: &Client, node_name: &str, required: bool, scope: &Scope) -> Result<Vec<IpNet>> {
    let stop = scope.stop.child_token();
    let _guard = stop.clone().drop_guard();
    let params = ListParams::default().fields(&format!("metadata.name={node_name}"));
    let informer = Informer::<Node>::start(Api::all(client), params, stop);
    let mut changes = informer.subscribe();
    informer.wait_synced().await;
    let mut logged = false;
    loop {
        let cidrs = informer.get("", node_name).and_then(|node| node.spec.as_ref()?.pod_cidrs.clone());
        if let Some(cidrs) = cidrs.filter(|cidrs| !cidrs.is_empty()) {
            let parse = |cidr: &String| cidr.parse().with_context(|| format!("pod CIDR {cidr:?} of Node {node_name}"));
            return cidrs.iter().map(parse).collect();
        }
        if !required {
            return Ok(Vec::new());
        }
        if !std::mem::replace(&mut logged, true) {
            tracing::info!(
                "waiting for spec.podCIDRs of Node {node_name}, which the controller manager sets with --allocate-node-cidrs"
            );
        }
        changes.next().await;
    }
}
