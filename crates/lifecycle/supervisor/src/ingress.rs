//! Starts the parts of the built-in Ingress controller: on each node an agent and the proxy, and the control plane's half.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use coracle_addons::report::Reporter;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::Addon;
use coracle_client::{Client, Informer};
use coracle_detached::ingress as proxy;
use coracle_http_proxy::{Marks, Model};
use coracle_ingress::{agent, control_plane};
use coracle_instance::Scope;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::nodes::{AGENT_ANNOTATION, DNS_MONITOR_PORT, DNS_PORT, is_ready};
use coracle_rootless::{Forward, Protocol, Publisher};
use coracle_well_known::names::DEPARTED_NODE;
use coracle_well_known::ports;
use tokio::sync::watch;

use crate::agent::clients::Identity;
use crate::agent::{AgentContext, cluster_dns, host_guard, host_sockets};

/// Which Secrets nodes may read for routes, and the warnings for whoever writes one.
pub(crate) const ROUTE_RULES: coracle_apiserver::RouteRules = {
    use coracle_plan_routes::access::{COLLECTIONS, lent_secrets, node_may_read, references};
    let warnings = coracle_plan_routes::warnings;
    coracle_apiserver::RouteRules { collections: COLLECTIONS, references, node_may_read, lent_secrets, warnings }
};

/// The usual TCP ports of the components, which other nodes have even if this one does not.
const CLUSTER_PORTS: [u16; 14] = [
    DNS_PORT,
    DNS_MONITOR_PORT,
    ports::BGP,
    ports::ETCD_CLIENT,
    ports::ETCD_PEER,
    ports::ETCD_METRICS,
    ports::API_SERVER,
    ports::KUBELET_HEALTH,
    ports::PROXY_METRICS,
    ports::KUBELET,
    ports::PROXY_HEALTH,
    ports::CONTROLLER_MANAGER,
    ports::CLOUD_CONTROLLER_MANAGER,
    ports::SCHEDULER,
];
const BUFFER_BYTES_MAX: u64 = 8 << 30;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn start_proxy(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, names, host, clients, scope, .. } = *context;
    let (model_sender, models) = watch::channel(None);
    let (mut unbound, unbound_receiver) = watch::channel(BTreeMap::new());
    let node_name = config.settings.node_name.clone();
    let kept_directory = Some(config.data_dir.node().join("last-valid-certificates"));
    let agent_config = agent::Config { node_name, unreachable_nodes: host.network.unreachable_nodes(), kept_directory };
    let client = clients.client(Identity::Agent, "coracle-ingress");
    offer_to_self_test(context, models.clone(), unbound_receiver.clone())?;
    scope.spawn("Ingress routes", agent::run(agent_config, client, model_sender, unbound_receiver));
    let published = &config.options.published;
    if !published.mappings().is_empty() {
        scope.spawn("published Ingress ports", report_ports(models.clone(), published.ingress_ports.clone()));
    }
    // Local nodes have network namespaces of their own.
    if coracle_rootless::is_inside() && coracle_instance::names::cluster_of(&config.data_dir).is_none() {
        let publisher = Publisher::new(&names.host.run_dir, "ingress");
        let (of_proxy, from_proxy) = watch::channel(BTreeMap::new());
        scope.spawn("Ingress port failures", join_failures(from_proxy, publisher.failures(), unbound));
        scope.spawn("Ingress ports", forward_from_localhost(publisher, models.clone(), published.private_ports()));
        unbound = of_proxy;
    }
    let server = proxy::server(&names.host.cgroup_root, &names.host.run_dir);
    let network = host.network.clone();
    let tasks = scope.tasks.clone();
    let supervisor = proxy::Supervisor { config: proxy_config(context)?, server, models, unbound, network, tasks };
    scope.spawn("Ingress proxy", supervisor.run());
    Ok(())
}

/// Ports, each with the reason why it is not available.
type Failures = BTreeMap<u16, String>;

/// Lets `coracle status` find the ports that have routes.
fn offer_to_self_test(
    context: &AgentContext<'_>,
    models: watch::Receiver<Option<Arc<Model>>>,
    unbound: watch::Receiver<Failures>,
) -> Result<()> {
    let config = proxy_config(context)?;
    let ports = move || {
        let state = |port: &u16| match unbound.borrow().get(port) {
            Some(reason) => Some((*port, Err(reason.clone()))),
            None => Some((*port, Ok(config.addresses_of(*port).next()?))),
        };
        models.borrow().iter().flat_map(|model| model.listeners.keys()).filter_map(state).collect()
    };
    context.self_test.watch_ingress(Box::new(ports));
    Ok(())
}

/// A port that is not forwarded from localhost is of as little use as one that is not bound.
async fn join_failures(
    mut unbound: watch::Receiver<Failures>,
    mut unforwarded: watch::Receiver<Failures>,
    all: watch::Sender<Failures>,
) {
    loop {
        tokio::select! {
            Ok(()) = unbound.changed() => {}
            Ok(()) = unforwarded.changed() => {}
            else => std::future::pending().await,
        }
        all.send_replace(unbound.borrow().clone().into_iter().chain(unforwarded.borrow().clone()).collect());
    }
}

/// Tells the relays of `--publish` which ports have routes.
async fn report_ports(mut models: watch::Receiver<Option<Arc<Model>>>, ports: watch::Sender<BTreeSet<u16>>) {
    loop {
        let model = models.borrow_and_update().clone();
        let new: BTreeSet<u16> = model.iter().flat_map(|model| model.listeners.keys().copied()).collect();
        ports.send_if_modified(|old| std::mem::replace(old, new.clone()) != new);
        drop(model);

        if models.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Makes the proxy of an ordinary user's cluster reachable from the host, except at the ports that are `published`.
async fn forward_from_localhost(
    mut publisher: Publisher,
    mut models: watch::Receiver<Option<Arc<Model>>>,
    published: Vec<(Protocol, u16)>,
) {
    let is_shared = |port: &&u16| !published.contains(&(Protocol::Tcp, **port));
    let forward = |port: &u16| {
        let forward = Forward::from_localhost(Protocol::Tcp, (Ipv4Addr::LOCALHOST, *port).into());
        (forward, format!("Port {port} of the Ingress proxy"))
    };
    loop {
        let forwards = models
            .borrow_and_update()
            .as_ref()
            .map(|model| model.listeners.keys().filter(is_shared).map(forward).collect());
        let keep = async {
            match forwards {
                Some(forwards) => publisher.keep(forwards).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = keep => {}
            Ok(()) = models.changed() => {}
        }
    }
}

fn proxy_config(context: &AgentContext<'_>) -> Result<coracle_http_proxy::Config> {
    let AgentContext { config, names, host, .. } = *context;
    let servers = host_guard::proxy_config(&config.settings, &config.options, names, &config.etcd_servers)?.servers;
    // Behind a load balancer the API may have the port of HTTPS, which routes need.
    let remote = servers.into_iter().map(|(_, port)| port).filter(|port| ![80, 443].contains(port));
    let own = host_sockets(config, names).into_iter().map(|socket| socket.port());
    let name_servers = if config.settings.runs(Addon::Dns) { vec![names.gateway] } else { cluster_dns(config, names) };
    let listen: IpAddr =
        if host.ips[0].is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let network = ClusterNetwork::of(&config.settings)?;
    let networks = [network.cluster_cidrs(), network.service_cidrs(), names.pod_cidrs()].concat();
    Ok(coracle_http_proxy::Config {
        listen,
        cluster_ports: BTreeSet::from_iter(own.chain(remote).chain(CLUSTER_PORTS)),
        cluster_addresses: vec![names.kubernetes],
        cluster_networks: networks.into_iter().map(Into::into).collect(),
        is_host_guarded: true,
        name_servers: name_servers.into_iter().map(|address| SocketAddr::new(address, DNS_PORT)).collect(),
        cluster_domain: config.settings.cluster_domain.clone(),
        marks: Some(Marks { service: coracle_nft::MARK_INGRESS, external: coracle_nft::MARK_EXTERNAL }),
        // The process lowers it to its own limit.
        open_files_max: u64::MAX,
        head_timeout: HEAD_TIMEOUT,
        buffer_directory: std::path::absolute(config.data_dir.node())?,
        buffer_bytes_max: BUFFER_BYTES_MAX,
        relayed_ports: relayed_ports(),
        published: config.options.published.proxy_listeners(names.gateway),
    })
}

/// For an ordinary user, returns the ports of localhost that stand for 80 and 443.
fn relayed_ports() -> Option<[u16; 2]> {
    coracle_rootless::is_inside().then(|| [80, 443].map(coracle_rootless::localhost_port))
}

/// Returns what clients connect to, unless that is the nodes themselves.
fn relay(config: &crate::Config) -> Option<control_plane::Relay> {
    let (ip, ports) = match config.agent.published.web().filter(|[http, _]| http.is_private) {
        Some([http, https]) => (http.address().ip(), [http.host.port(), https.host.port()]),
        None => (Ipv4Addr::LOCALHOST.into(), relayed_ports()?),
    };
    Some(control_plane::Relay { node_name: config.settings.node_name.clone(), ip, ports })
}

pub(crate) fn start_controller(
    config: &crate::Config,
    admin: &Client,
    nodes: &Informer<Node>,
    reporter: Reporter,
    scope: &Scope,
) {
    if !config.parts.ingress {
        return;
    }

    let client = admin.with_user_agent("coracle-ingress");
    let acme = config.parts.acme.clone();
    let report = Box::new(move |what: &str, refusal: Option<&str>| reporter.note_write(what, refusal, Instant::now()));
    scope
        .spawn("Ingress controller", control_plane::run(client, nodes.clone(), can_serve, relay(config), acme, report));
}

/// A node that is held since its deletion cannot read the certificates.
fn can_serve(node: &Node) -> bool {
    node.annotation(AGENT_ANNOTATION).is_some() && node.annotation(DEPARTED_NODE).is_none() && is_ready(node)
}
