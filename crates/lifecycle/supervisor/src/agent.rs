//! The agent, which runs the components of a node: network, runtime, kubelet, service proxy, DNS and volume provisioner.
//!
//! It reaches the control plane only through [`Clients`]. [`start_components`] lists what runs beside the kubelet.

pub(crate) mod clients;
pub(crate) mod cni;
mod cni_chain;
pub(crate) mod control;
pub(crate) mod cri;
pub(crate) mod host_guard;
mod mirrors;
mod name_server;
pub(crate) mod network_policy;
pub(crate) mod network_socket;
pub(crate) mod old_copies;
mod pod_addresses;
pub(crate) mod rollback;
mod shared_images;
pub(crate) mod shutdown;
mod static_pods;
pub(crate) mod upgrade;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use coracle_bootstrap::{Addon, ClusterSettings, DataDir};
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_controllers::stand_ins;
use coracle_detached::{dns, ingress};
use coracle_host_net::Kernel;
use coracle_instance::configs::{network_config, open_images, proxy_config};
use coracle_instance::nodes::{AGENT_ANNOTATION, DNS_MONITOR_PORT, DNS_PORT};
use coracle_instance::reservations::Reservations;
use coracle_instance::{Names, Step};
use coracle_kubelet::{Kubelet, ServingTls};
use coracle_network::{Network, Proto};
use coracle_status::self_test::{self, SelfTest, TrialPod};
use coracle_tasks::warn_limited;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::clients::{Clients, Identity};
use self::cri::NodeRuntime;
use crate::AgentOptions;
use crate::node::{self, Prepared};
use crate::scope::ProcessScope;

/// How long the node may take to become Ready.
/// Source: kubeadm's `kubeletHealthCheck`.
const READY_TIMEOUT: Duration = Duration::from_secs(240);
/// How long cluster DNS may take after that.
const DNS_TIMEOUT: Duration = Duration::from_secs(60);
const DNS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Configuration of an agent.
#[derive(Debug, Clone)]
pub(crate) struct AgentConfig {
    pub data_dir: DataDir,
    pub settings: ClusterSettings,
    pub options: AgentOptions,
    /// Where the API server listens, if it runs in this process.
    pub api: Option<SocketAddr>,
    /// Where the scheduler and the controller manager serve their metrics, if they run in this process.
    pub control_plane_sockets: Vec<(stand_ins::Component, SocketAddr)>,
    /// The URLs of the etcd of an API server in this process.
    pub etcd_servers: Vec<String>,
}

/// A running agent.
pub(crate) struct Agent {
    pub runtime: NodeRuntime,
    pub kubelet: Kubelet,
    pub upgrade: Arc<upgrade::Route>,
}

/// What the components of an agent are started with.
pub(crate) struct AgentContext<'a> {
    pub config: &'a AgentConfig,
    pub names: &'a Names,
    pub host: &'a NodeHost,
    pub runtime: &'a NodeRuntime,
    pub clients: &'a Clients,
    pub scope: &'a ProcessScope,
    /// Whether the plugins of CNI add-ons run for new pods.
    pub runs_cni_plugins: bool,
    pub self_test: Arc<SelfTest>,
}

impl AgentContext<'_> {
    /// Returns a pod that proves that the node can start one. `name` is that of the pod and its image.
    fn trial_pod(&self, name: &'static str) -> TrialPod {
        let options = &self.config.options;
        TrialPod {
            name,
            node_name: self.config.settings.node_name.clone(),
            binary: options.node.shim.clone(),
            client: self.clients.client(Identity::Agent, name),
            has_cni_network: self.names.cni_cidrs.is_some(),
            cni_conf_dir: self.runs_cni_plugins.then(|| options.node.network.cni.conf_dir.clone()),
            has_remote_runtime: options.node.runtime.remote.is_some(),
            store: self.runtime.builtin.images().clone(),
            images: self.runtime.services(self.runtime.builtin.clone()).1,
            runtime: tokio::runtime::Handle::current(),
        }
    }
}

/// What is set up on the host before the agent starts.
pub(crate) struct NodeHost {
    pub network: Arc<Network>,
    pub reservations: Reservations,
    /// The node's addresses, the primary one first.
    pub ips: Vec<IpAddr>,
    /// The saved state of a worker with `--start-offline`.
    pub offline: Option<Arc<coracle_offline::Cache>>,
}

impl NodeHost {
    /// Creates the bridge, on whose address DNS and a local API server listen.
    pub async fn prepare(
        config: &AgentConfig,
        names: &mut Names,
        reservations: Reservations,
        ips: Vec<IpAddr>,
        scope: &ProcessScope,
    ) -> Result<Self> {
        names.kubelet = Some(reservations.kubelet_listener.local_addr()?);
        let host = Arc::new(Kernel::new().context("open netlink")?);
        let network = coracle_network::Config {
            bridge: coracle_instance::bridge::choose(names, &host).await?,
            host_sockets: guarded_sockets(config, names),
            reserved_ports: host_guard::reserved_ports(&config.settings)?,
            open_to_pods: host_guard::open_to_pods_of_node(&config.options, &config.data_dir),
            has_run: config.settings.begun && !config.settings.is_joining(),
            nodes_bridge: coracle_local_nodes::Switch::bridge(&config.settings),
            ..network_config(names, &config.data_dir)
        };
        let network = config.options.node.network.apply(network);
        let network = Network::start(network, host).await.context("set up the pod network")?;
        let _ = scope.network.set(network.clone());
        ingress::reopen_ports(&ingress::server(&names.host.cgroup_root, &names.host.run_dir), &network).await;
        Ok(Self { network, reservations, ips, offline: None })
    }

    pub fn steps(&self, config: &AgentConfig) -> Result<[Step; 3]> {
        let Reservations { kubelet_listener, kubelet_root, logs } = &self.reservations;
        let address = SocketAddr::new(self.ips[0], kubelet_listener.local_addr()?.port());
        Ok([
            Step::done("node", config.settings.node_name.clone()),
            Step::done("kubelet", format!("https://{address}, root {}", kubelet_root.display())),
            Step::done("pod logs", format!("{}, links in {}", logs.pods.display(), logs.containers.display())),
        ])
    }
}

/// Keeps the host's routes in sync with the ServiceCIDR objects.
pub(crate) async fn sync_service_cidrs(network: Arc<Network>, client: Client, stop: CancellationToken) {
    let networks = Informer::<ServiceCIDR>::start(Api::all(&client), ListParams::default(), stop);
    let mut changes = networks.subscribe();
    loop {
        changes.next().await;
        if let Err(error) = network.set_service_cidrs(&coracle_proxy::service_cidrs(&networks)).await {
            warn_limited!(%error, "failed to route the service CIDRs");
        }
    }
}

/// Returns the TCP sockets whose ports no pod may use as a `hostPort`: those of a local API server (also on the bridge's
/// address), scheduler and controller manager, the service proxy and the kubelet.
pub(crate) fn host_sockets(config: &AgentConfig, names: &Names) -> Vec<SocketAddr> {
    let api = config.api.into_iter().flat_map(|api| [api, SocketAddr::new(names.gateway, api.port())]);
    let api = api.chain(config.control_plane_sockets.iter().map(|(_, socket)| *socket));
    let proxy =
        config.settings.runs(Addon::Proxy).then_some([config.options.proxy.healthz, config.options.proxy.metrics]);
    let kubelet = names.kubelet.into_iter().chain(config.options.kubelet_addresses.healthz);
    api.chain(proxy.into_iter().flatten()).chain(kubelet).collect()
}

/// Returns the sockets that are exempt from DNAT. A pod may use the DNS ports, except on the bridge's address.
fn guarded_sockets(config: &AgentConfig, names: &Names) -> Vec<(Proto, SocketAddr)> {
    let mut sockets: Vec<_> = host_sockets(config, names).into_iter().map(|socket| (Proto::Tcp, socket)).collect();
    if config.settings.runs(Addon::Dns) {
        let [dns, monitor] = [DNS_PORT, DNS_MONITOR_PORT].map(|port| SocketAddr::new(names.gateway, port));
        sockets.extend([(Proto::Tcp, dns), (Proto::Tcp, monitor), (Proto::Udp, dns)]);
    }
    // Added nodes reach the API at the host's addresses on their bridge.
    if let Some((api, gateway)) = config.api.zip(coracle_local_nodes::gateway(&config.settings)) {
        let addresses = config.options.node.kubelet.node_ips.iter().copied().chain([gateway]);
        sockets.extend(addresses.map(|address| (Proto::Tcp, SocketAddr::new(address, api.port()))));
    }
    sockets
}

/// Returns where the components of this process serve their metrics.
fn metrics_sockets(config: &AgentConfig, names: &Names) -> Vec<(stand_ins::Component, SocketAddr)> {
    let mut sockets = config.control_plane_sockets.clone();
    if config.settings.runs(Addon::Proxy) {
        sockets.push((stand_ins::PROXY, config.options.proxy.metrics));
    }
    // With CNI plugins, the servers of all nodes have the same address.
    if config.settings.runs(Addon::Dns) && names.cni_cidrs.is_none() {
        sockets.push((stand_ins::DNS, SocketAddr::new(names.gateway, DNS_MONITOR_PORT)));
    }
    sockets
}

fn node_annotations(context: &AgentContext<'_>) -> BTreeMap<String, String> {
    let AgentContext { config, names, runs_cni_plugins, .. } = *context;
    let sockets: Vec<String> = host_sockets(config, names).iter().map(SocketAddr::to_string).collect();
    let mut annotations = BTreeMap::from([
        (AGENT_ANNOTATION.to_owned(), env!("CARGO_PKG_VERSION").to_owned()),
        (coracle_scheduler::HOST_SOCKETS_ANNOTATION.to_owned(), sockets.join(",")),
        (coracle_provisioner::DIRECTORY_ANNOTATION.to_owned(), config.data_dir.volumes().display().to_string()),
        (coracle_well_known::names::RUNS_CNI_PLUGINS.to_owned(), runs_cni_plugins.to_string()),
        (stand_ins::ANNOTATION.to_owned(), stand_ins::annotation(&metrics_sockets(config, names))),
    ]);
    if config.settings.behind_nat {
        annotations.insert(coracle_well_known::names::BEHIND_NAT.to_owned(), "true".to_owned());
    }
    annotations
}

impl Agent {
    /// Starts the components. None of them waits for a remote API server.
    pub async fn start(
        config: &AgentConfig,
        names: &Names,
        host: &NodeHost,
        tls: ServingTls,
        clients: &Clients,
        scope: &ProcessScope,
    ) -> Result<Self> {
        // Usually absent. If removal fails, `reset` refuses to run, which is harmless.
        let _ = std::fs::remove_file(coracle_instance::host_resources::released_marker(&config.data_dir));
        remove_disabled(config, names).await?;
        host_guard::record_open_to_pods(
            config.options.node.network.open_to_pods.as_ref(),
            &config.data_dir,
            &host.network,
        )?;
        let images =
            open_images(&config.data_dir, config.options.node.registries.clone()).await.context("open the images")?;
        mirrors::start(&images, config, clients, scope);
        let node_name = &config.settings.node_name;
        let client = clients.client(Identity::Agent, "coracle-network");
        let pods_outside = watch::Sender::new(false);
        let pod_network: Arc<dyn coracle_cri::PodNetwork> = if let Some(cluster_cidrs) = &names.cni_cidrs {
            network_policy::hand_over(&names.host).await?;
            if let Err(error) = coracle_instance::iptables_hint::create(&names.host).await {
                tracing::info!("CNI plugins get no hint about which iptables the host uses: {error:#}");
            }
            let state_dir = coracle_instance::configs::cni_state_dir(&config.data_dir);
            let plugins = coracle_network::cni::Plugins::new(
                config.options.node.network.cni.clone(),
                names.pod_cidrs(),
                &state_dir,
            );
            Arc::new(plugins.report_pods_outside(cluster_cidrs.clone(), pods_outside.clone()))
        } else if config.settings.runs(Addon::NetworkPolicy) {
            network_policy::start(node_name, &names.host, host.network.clone(), client, scope)?
        } else {
            network_policy::hand_over(&names.host).await?;
            host.network.clone()
        };
        // A CNI plugin may reject a pod that is not in the API.
        let probed_network = names.cni_cidrs.is_none().then(|| pod_network.clone());
        let pod_network = match host.offline.as_ref().filter(|_| names.cni_cidrs.is_none()) {
            Some(cache) => cache.pod_network(pod_network, &names.pod_cidrs()),
            None => pod_network,
        };
        let (pod_network, runs_cni_plugins) =
            cni_chain::around(pod_network, config, names, clients.client(Identity::Kubelet, "kubelet"), scope)?;
        let prepared = Prepared {
            data_dir: &config.data_dir,
            names: &names.host,
            images,
            network: pod_network.clone(),
            ips: host.ips.clone(),
            tls,
            client: clients.client(Identity::Kubelet, "kubelet"),
        };
        let complete = async |runtime: &NodeRuntime| {
            offer_network_to_remote_runtime(config, names, pod_network, scope).await?;
            let self_test = start_self_test(config, names, host, probed_network, scope).await;
            let context = AgentContext { config, names, host, runtime, clients, scope, runs_cni_plugins, self_test };
            let upgrade = upgrade::Route::new(&context);
            Ok((kubelet_settings(&context, upgrade.clone()).await?, (context.self_test, upgrade)))
        };
        let (runtime, kubelet, (self_test, upgrade)) =
            node::assemble(&config.options.node, prepared, scope, complete).await?;
        let context =
            AgentContext { config, names, host, runtime: &runtime, clients, scope, runs_cni_plugins, self_test };
        context.self_test.watch_pods(&kubelet, context.trial_pod("coracle-status"));
        start_components(&context, pods_outside.subscribe()).await?;
        Ok(Self { runtime, kubelet, upgrade })
    }

    /// Waits until the kubelet has reported the node Ready and DNS responds.
    pub async fn wait_ready(&self, config: &AgentConfig, names: &Names) -> Result<Step> {
        let domain = &config.settings.cluster_domain;
        // A CNI plugin is installed through the running cluster, and the node is not Ready before.
        if names.cni_cidrs.is_none() {
            self.wait_for_kubelet(config.settings.begun).await?;
        }
        if !config.settings.runs(Addon::Dns) {
            let servers = coracle_instance::names::comma_separated(&cluster_dns(config, names));
            return Ok(Step::done("DNS", format!("disabled; pods ask {servers} for {domain}")));
        }
        let server = SocketAddr::new(names.gateway, DNS_PORT);
        let name = format!("kubernetes.default.svc.{domain}");
        // A first start reports a firewall that drops UDP. A later one must not end a cluster over it.
        let resolve = || async {
            match config.settings.begun {
                true => coracle_instance::dns_probe::resolve_over_udp_or_tcp(server, &name).await,
                false => coracle_instance::dns_probe::resolve(server, &name).await,
            }
        };
        let resolves = async {
            while let Err(error) = resolve().await {
                tracing::warn!("waiting for cluster DNS: {error:#}");
                tokio::time::sleep(DNS_RETRY_DELAY).await;
            }
        };
        let failure = || format!("the node is not ready after {DNS_TIMEOUT:?}: cluster DNS does not resolve {name}");
        timeout(DNS_TIMEOUT, resolves).await.with_context(failure)?;
        Ok(Step::done("DNS", format!("{domain} at {}", names.dns)))
    }

    /// A node that `has_run` before does not wait for a write that is refused, because it may run the webhook's pod.
    async fn wait_for_kubelet(&self, has_run: bool) -> Result<()> {
        tokio::select! {
            is_ready = timeout(READY_TIMEOUT, self.kubelet.wait_ready()) => {
                let is_ready = is_ready.with_context(|| format!("the node is not ready after {READY_TIMEOUT:?}"))?;
                ensure!(is_ready, "the kubelet stopped before it was ready");
            }
            Some(refusal) = self.kubelet.wait_refused(), if has_run => {
                tracing::warn!("the node runs its pods, but cannot report that it is Ready: {refusal}");
            }
        }
        Ok(())
    }
}

/// Removes the process and the rules that an earlier start has left of the parts that are turned off now.
async fn remove_disabled(config: &AgentConfig, names: &Names) -> Result<()> {
    if !config.settings.runs(Addon::Dns) {
        let server = dns::server(&names.host.cgroup_root, &names.host.run_dir);
        coracle_tasks::spawn_blocking(move || dns::remove(&server)).await?.context("stop the DNS server")?;
    }
    if !config.settings.runs(Addon::Proxy) {
        if config.options.proxy_backend.mode != coracle_proxy::Mode::default() {
            tracing::warn!("--proxy-mode has no effect: the cluster runs with --disable proxy");
        }
        let proxy = proxy_config(&config.settings.node_name, names);
        let kernel = Kernel::new().context("open netlink")?;
        coracle_proxy::reset(&proxy, &kernel).await.context("remove the Service rules")?;
    }
    Ok(())
}

/// A runtime in another process reaches the built-in network through a CNI plugin.
async fn offer_network_to_remote_runtime(
    config: &AgentConfig,
    names: &Names,
    pod_network: Arc<dyn coracle_cri::PodNetwork>,
    scope: &ProcessScope,
) -> Result<()> {
    let node = &config.options.node;
    if node.runtime.remote.is_some() && names.cni_cidrs.is_some() {
        cri::remove_plugin(&config.data_dir, &names.host)?;
    } else if node.runtime.remote.is_some() {
        cni::serve_plugin(&names.host, pod_network, scope).await?;
        cri::install_plugin(&node.network.cni, &node.shim, &config.data_dir, &names.host)?;
    }
    Ok(())
}

async fn start_self_test(
    config: &AgentConfig,
    names: &Names,
    host: &NodeHost,
    pod_network: Option<Arc<dyn coracle_cri::PodNetwork>>,
    scope: &ProcessScope,
) -> Arc<SelfTest> {
    let probed = self_test::Config {
        data_dir: &config.data_dir,
        settings: &config.settings,
        names,
        address: host.ips[0],
        name_server: cluster_dns(config, names)[0],
        pod_logs: &host.reservations.logs.pods,
        has_control_plane: config.api.is_some(),
        host_network: host.network.clone(),
        pod_network,
    };
    SelfTest::start(probed, scope).await
}

/// Returns the name servers of pods.
pub(crate) fn cluster_dns(config: &AgentConfig, names: &Names) -> Vec<IpAddr> {
    let chosen = &config.options.node.kubelet.cluster_dns;
    if chosen.is_empty() { vec![names.dns] } else { chosen.clone() }
}

/// Starts the components that run on every node beside the kubelet.
async fn start_components(context: &AgentContext<'_>, has_pods_outside: watch::Receiver<bool>) -> Result<()> {
    start_overlay(context)?;
    let AgentContext { config, host, clients, scope, .. } = *context;
    let client = clients.client(Identity::Agent, "coracle-network");
    scope.spawn("service CIDR routes", sync_service_cidrs(host.network.clone(), client, scope.stop.clone()));
    if config.settings.runs(Addon::Proxy) {
        start_proxy(context, has_pods_outside).await?;
    }
    start_provisioner(context);
    static_pods::report_ignored(context);
    crate::ingress::start_proxy(context)?;
    if config.settings.runs(Addon::Dns) {
        name_server::start(context).await?;
    }
    control::serve(
        &context.config.settings.instance,
        &context.runtime.builtin,
        Some(context.self_test.clone()),
        context.scope,
    )
}

/// Prepares the host for the kubelet, and returns its settings with the agent's part of them.
async fn kubelet_settings(context: &AgentContext<'_>, upgrade: Arc<upgrade::Route>) -> Result<coracle_kubelet::Config> {
    let AgentContext { config, names, host, runtime, scope, .. } = *context;
    node::create_root(&config.data_dir, &host.reservations).await?;
    let options = &config.options;
    if let Some(address) = options.kubelet_addresses.healthz {
        crate::standalone::serve_kubelet_healthz(address, "--kubelet-healthz-port", scope).await?;
    }
    let exporter = coracle_backup::NodeData::start(
        &config.data_dir,
        runtime.builtin.images().clone(),
        options.containers,
        options.node.shim.clone(),
        &names.host.run_dir,
    );
    // The added nodes of `up --nodes` have the flags and the cgroups of the first one's host.
    let is_added = coracle_instance::names::cluster_of(&config.data_dir).is_some();
    let cgroup_root = options.node.runtime.cgroup_root.as_deref().filter(|_| !is_added);
    Ok(coracle_kubelet::Config {
        exporter: Some(Arc::new(exporter)),
        upgrader: Some(upgrade),
        self_test: Some(context.self_test.clone()),
        // Another runtime has a store of its own.
        shared_images: options.node.runtime.remote.is_none().then(|| shared_images::new(context)).transpose()?,
        node_name: config.settings.node_name.clone(),
        volumes_dir: Some(config.data_dir.volumes()),
        outer_fields: crate::standalone::address_fields(
            host.reservations.kubelet_listener.local_addr().ok(),
            options.kubelet_addresses.healthz,
        ),
        stand_in: (!is_added).then(|| Arc::new(coracle_kubelet::StandIn::new(host.reservations.kubelet_root.clone()))),
        logs: host.reservations.logs.clone(),
        static_pod_dir: Some(static_pods::directory(config)),
        listener: Some(host.reservations.kubelet_listener.clone()),
        host_sockets: host_sockets(config, names),
        cgroup_root: coracle_instance::pod_cgroups::claim(&names.host, cgroup_root)?,
        cluster_dns: cluster_dns(config, names),
        cluster_domain: config.settings.cluster_domain.clone(),
        annotations: node_annotations(context),
        ..options.node.kubelet.clone()
    })
}

fn start_overlay(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, host, clients, scope, .. } = *context;
    let mut overlay = coracle_instance::cluster_network::ClusterNetwork::of(&config.settings)?
        .overlay_config(&config.settings.node_name)?;
    overlay.external_ips.clone_from(&config.options.node.kubelet.external_ips);
    let client = clients.client(Identity::Agent, "coracle-network");
    let sockets = host_sockets(config, context.names);
    crate::load_balancer::start_node(
        &overlay,
        &context.names.host,
        Some(host.network.clone()),
        sockets,
        &client,
        scope,
    );
    scope.run("pod network", coracle_network::overlay::run(overlay, host.network.clone(), client, scope.stop.clone()));
    Ok(())
}

async fn start_proxy(context: &AgentContext<'_>, has_pods_outside: watch::Receiver<bool>) -> Result<()> {
    let AgentContext { config, names, clients, scope, .. } = *context;
    let proxy = coracle_proxy::Config {
        host_sockets: guarded_sockets(config, names),
        healthz: Some(config.options.proxy.healthz),
        metrics: Some(config.options.proxy.metrics),
        unreachable_nodes: context.host.network.unreachable_nodes(),
        has_pods_outside,
        ..host_guard::proxy_config(&config.settings, &config.options, names, &config.etcd_servers)?
    };
    let proxy = config.options.proxy_backend.apply(proxy);
    coracle_proxy::preflight(&proxy).await?;
    config.options.proxy_backend.tune_conntrack(&names.host, scope)?;
    let client = clients.client(Identity::Proxy, "kube-proxy");
    scope.run("service rules", coracle_proxy::run(proxy, client, scope.stop.clone()));
    Ok(())
}

fn start_provisioner(context: &AgentContext<'_>) {
    let AgentContext { config, clients, scope, .. } = *context;
    let volumes = coracle_provisioner::node::Config {
        node_name: config.settings.node_name.clone(),
        volumes_dir: config.data_dir.volumes(),
    };
    let client = clients.client(Identity::Kubelet, "local-path-provisioner");
    scope.run("volume directories", coracle_provisioner::node::run(volumes, client, scope.stop.clone()));
}
