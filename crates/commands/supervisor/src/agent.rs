//! The agent, which runs the components of a node: network, runtime, kubelet, service proxy, DNS and volume provisioner.
//!
//! It reaches the control plane only through [`Clients`]. [`start_components`] lists what runs beside the kubelet.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_host_net::Kernel;
use coracle_image::ImageStore;
use coracle_kubelet::{Kubelet, ServingTls};
use coracle_network::{Network, Proto};
use coracle_runtime::Runtime;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::claims::Claims;
use crate::clients::{Clients, Identity};
use crate::cri::{NodeRuntime, RuntimeSetup};
use crate::names::HostNames;
use crate::scope::Scope;
use crate::{AgentOptions, Names, Registries, Step};

/// The annotation of Nodes that run an agent. Its value is Coracle's version.
pub(crate) const AGENT_ANNOTATION: &str = "coracle.local/agent";
/// How long the node may take to become Ready.
/// Source: kubeadm's `kubeletHealthCheck`.
const READY_TIMEOUT: Duration = Duration::from_secs(240);
/// How long cluster DNS may take after that.
const DNS_TIMEOUT: Duration = Duration::from_secs(60);
const DNS_RETRY_DELAY: Duration = Duration::from_secs(1);
pub(crate) const DNS_PORT: u16 = 53;
/// Source: CoreDNS' plugin `prometheus`.
pub(crate) const DNS_MONITOR_PORT: u16 = 9153;

/// Configuration of an agent.
#[derive(Debug, Clone)]
pub(crate) struct AgentConfig {
    pub data_dir: DataDir,
    pub settings: ClusterSettings,
    pub options: AgentOptions,
    /// Where the API server listens, if it runs in this process.
    pub api: Option<SocketAddr>,
}

/// A running agent.
pub(crate) struct Agent {
    pub runtime: NodeRuntime,
    pub kubelet: Kubelet,
}

/// What the components of an agent are started with.
pub(crate) struct AgentContext<'a> {
    pub config: &'a AgentConfig,
    pub names: &'a Names,
    pub host: &'a NodeHost,
    pub runtime: &'a Arc<Runtime>,
    pub clients: &'a Clients,
    pub scope: &'a Scope,
}

/// What is set up on the host before the agent starts.
pub(crate) struct NodeHost {
    pub network: Arc<Network>,
    pub claims: Claims,
    /// The node's addresses, the primary one first.
    pub ips: Vec<IpAddr>,
}

impl NodeHost {
    /// Creates the bridge, on whose address DNS and a local API server listen.
    pub async fn prepare(
        config: &AgentConfig,
        names: &mut Names,
        claims: Claims,
        ips: Vec<IpAddr>,
        scope: &Scope,
    ) -> Result<Self> {
        names.kubelet = Some(claims.kubelet_listener.local_addr()?);
        let host = Arc::new(Kernel::new().context("open netlink")?);
        let network = coracle_network::Config { host_sockets: guarded_sockets(config, names), ..network_config(names) };
        let network = Network::start(network, host).await.context("set up the pod network")?;
        let _ = scope.opened.network.set(network.clone());
        Ok(Self { network, claims, ips })
    }

    pub fn steps(&self, config: &AgentConfig) -> Result<[Step; 3]> {
        let Claims { kubelet_listener, kubelet_root, logs } = &self.claims;
        let address = SocketAddr::new(self.ips[0], kubelet_listener.local_addr()?.port());
        Ok([
            Step::done("node", config.settings.node_name.clone()),
            Step::done("kubelet", format!("https://{address}, root {}", kubelet_root.display())),
            Step::done("pod logs", format!("{}, links in {}", logs.pods.display(), logs.containers.display())),
        ])
    }
}

/// Returns whether the Node's Ready condition is true.
pub(crate) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the runtime's directories and resource names.
pub(crate) fn runtime_config(data_dir: &DataDir, shim: &Path, names: &HostNames) -> coracle_runtime::Config {
    coracle_runtime::Config {
        data_dir: data_dir.node().join("runtime"),
        run_dir: names.run_dir.join("runtime"),
        shim_exe: shim.to_owned(),
        shim_cgroup: format!("{}/shims", names.cgroup_root),
        netns_prefix: names.netns_prefix.clone(),
        oci_runtimes: BTreeMap::new(),
    }
}

/// Returns the pod network's configuration.
pub(crate) fn network_config(names: &Names) -> coracle_network::Config {
    coracle_network::Config {
        pod_cidrs: names.bridge_cidrs(),
        service_cidrs: names.service_cidrs(),
        ..names.host.network_config()
    }
}

pub(crate) fn proxy_config(node_name: &str, names: &Names) -> coracle_proxy::Config {
    coracle_proxy::Config {
        pod_cidrs: names.pod_sources(),
        service_cidrs: names.service_cidrs(),
        ..names.host.proxy_config(node_name)
    }
}

/// Keeps the host's routes in sync with the ServiceCIDR objects.
pub(crate) async fn sync_service_cidrs(network: Arc<Network>, client: Client, stop: CancellationToken) {
    let networks = Informer::<ServiceCIDR>::start(Api::all(&client), ListParams::default(), stop);
    let mut changes = networks.subscribe();
    loop {
        changes.next().await;
        if let Err(error) = network.set_service_cidrs(&coracle_proxy::service_cidrs(&networks)).await {
            tracing::warn!(%error, "failed to route the service CIDRs");
        }
    }
}

/// Returns the TCP sockets whose ports no pod may use as a `hostPort`: those of a local API server (also on the bridge's
/// address), the service proxy and the kubelet.
fn host_sockets(config: &AgentConfig, names: &Names) -> Vec<SocketAddr> {
    let api = config.api.into_iter().flat_map(|api| [api, SocketAddr::new(names.gateway, api.port())]);
    api.chain([config.options.proxy.healthz, config.options.proxy.metrics]).chain(names.kubelet).collect()
}

/// Returns the sockets that are exempt from DNAT. A pod may use the DNS ports, except on the bridge's address.
fn guarded_sockets(config: &AgentConfig, names: &Names) -> Vec<(Proto, SocketAddr)> {
    let [dns, monitor] = [DNS_PORT, DNS_MONITOR_PORT].map(|port| SocketAddr::new(names.gateway, port));
    let tcp = host_sockets(config, names).into_iter().chain([dns, monitor]);
    tcp.map(|socket| (Proto::Tcp, socket)).chain([(Proto::Udp, dns)]).collect()
}

fn node_annotations(config: &AgentConfig, names: &Names) -> BTreeMap<String, String> {
    let sockets: Vec<String> = host_sockets(config, names).iter().map(SocketAddr::to_string).collect();
    BTreeMap::from([
        (AGENT_ANNOTATION.to_owned(), env!("CARGO_PKG_VERSION").to_owned()),
        (coracle_scheduler::HOST_SOCKETS_ANNOTATION.to_owned(), sockets.join(",")),
    ])
}

/// Opens the image store of a data directory.
pub(crate) async fn open_images(data_dir: &DataDir, registries: Registries) -> Result<ImageStore> {
    let config = coracle_image::Config {
        dir: data_dir.node().join("images"),
        insecure_registries: registries.insecure,
        mirrors: registries.mirrors,
        proxies: registries.proxies,
        ca_file: registries.ca_file,
        hosts_dirs: registries.hosts_dirs,
        node_credentials: registries.node_credentials,
    };
    let open = move || ImageStore::open(config);
    Ok(tokio::task::spawn_blocking(open).await??)
}

impl Agent {
    /// Starts the components. None of them waits for a remote API server.
    pub async fn start(
        config: &AgentConfig,
        names: &Names,
        host: &NodeHost,
        tls: ServingTls,
        clients: &Clients,
        scope: &Scope,
    ) -> Result<Self> {
        // Usually absent. If removal fails, `reset` refuses to run, which is harmless.
        let _ = std::fs::remove_file(crate::traces::released_marker(&config.data_dir));
        let images =
            open_images(&config.data_dir, config.options.registries.clone()).await.context("open the images")?;
        if let Err(error) = images.save_registries() {
            tracing::warn!(%error, "failed to save the registry settings for image commands");
        }
        let (node_name, client) = (&config.settings.node_name, clients.client(Identity::Agent, "coracle-network"));
        let pod_network = if names.cni_cidrs.is_some() {
            crate::network_policy::hand_over(&names.host).await?;
            crate::cni::plugins(&config.options.cni, names.pod_cidrs(), &config.data_dir)
        } else {
            crate::network_policy::start(node_name, &names.host, host.network.clone(), client, scope)?
        };
        let (options, data_dir, shim) = (&config.options.runtime, &config.data_dir, config.options.shim.as_path());
        let setup = RuntimeSetup { options, data_dir, shim, names: &names.host, images, network: pod_network.clone() };
        let runtime = NodeRuntime::start(setup, scope).await?;
        runtime.serve(&crate::cri::socket_path(&names.host), scope)?;
        if options.remote.is_some() && names.cni_cidrs.is_some() {
            crate::cri::remove_plugin(data_dir, &names.host)?;
        } else if options.remote.is_some() {
            crate::cni::serve_plugin(&names.host, pod_network, scope).await?;
            crate::cri::install_plugin(&config.options.cni, shim, data_dir, &names.host)?;
        }
        let context = AgentContext { config, names, host, runtime: &runtime.builtin, clients, scope };
        let kubelet = start_kubelet(&context, &runtime, tls).await?;
        start_components(&context).await?;
        Ok(Self { runtime, kubelet })
    }

    /// Waits until the kubelet has reported the node Ready and DNS responds.
    pub async fn wait_ready(&self, config: &AgentConfig, names: &Names) -> Result<Step> {
        let domain = &config.settings.cluster_domain;
        // A CNI plugin is installed through the running cluster, and the node is not Ready before.
        if names.cni_cidrs.is_none() {
            let is_ready = timeout(READY_TIMEOUT, self.kubelet.wait_ready()).await;
            let is_ready = is_ready.with_context(|| format!("the node is not ready after {READY_TIMEOUT:?}"))?;
            ensure!(is_ready, "the kubelet stopped before it was ready");
        }
        let (server, name) = (SocketAddr::new(names.gateway, DNS_PORT), format!("kubernetes.default.svc.{domain}"));
        let resolves = async {
            while let Err(error) = crate::demo::resolve(server, &name).await {
                tracing::warn!("waiting for cluster DNS: {error:#}");
                tokio::time::sleep(DNS_RETRY_DELAY).await;
            }
        };
        let failure = || format!("the node is not ready after {DNS_TIMEOUT:?}: cluster DNS does not resolve {name}");
        timeout(DNS_TIMEOUT, resolves).await.with_context(failure)?;
        Ok(Step::done("DNS", format!("{domain} at {}", names.dns)))
    }
}

/// Starts the components that run on every node beside the kubelet.
async fn start_components(context: &AgentContext<'_>) -> Result<()> {
    start_overlay(context)?;
    start_proxy(context).await?;
    start_provisioner(context);
    crate::ingress::start_proxy(context);
    start_dns(context).await?;
    crate::control::serve(&context.config.settings.instance, context.runtime, context.scope)
}

async fn start_kubelet(context: &AgentContext<'_>, node_runtime: &NodeRuntime, tls: ServingTls) -> Result<Kubelet> {
    let AgentContext { config, names, host, runtime, clients, scope } = *context;
    let root_dir = crate::claims::kubelet_dir(&config.data_dir);
    std::fs::create_dir_all(root_dir.join("pods")).with_context(|| format!("create {}", root_dir.display()))?;
    host.claims.expose_root(&config.data_dir).await?;
    let (options, defaults) = (&config.options, coracle_kubelet::Config::default());
    let settings = coracle_kubelet::Config {
        node_name: config.settings.node_name.clone(),
        node_ips: host.ips.clone(),
        root_dir,
        logs: host.claims.logs.clone(),
        static_pod_dir: Some(config.data_dir.manifests()),
        listener: Some(host.claims.kubelet_listener.clone()),
        host_sockets: host_sockets(config, names),
        tls: Some(tls),
        cgroup_root: names.host.cgroup_root.trim_start_matches('/').to_owned(),
        cgroup_driver: node_runtime.cgroup_driver(),
        node_credentials: options.registries.node_credentials.clone(),
        credential_providers: options.registries.credential_providers.clone(),
        cluster_dns: vec![names.dns],
        resolv_conf: options.resolv_conf.clone(),
        cluster_domain: config.settings.cluster_domain.clone(),
        version: crate::KUBERNETES_VERSION.to_owned(),
        pod_pids_max: options.pod_pids_max,
        pods_max: options.node.max_pods.unwrap_or(defaults.pods_max),
        labels: options.node.labels.clone(),
        annotations: node_annotations(config, names),
        taints: options.node.taints.clone(),
        cloud: options.node.cloud.clone(),
        reserved: options.node.reserved,
        cpu_policy: options.node.cpu_policy.clone(),
        shutdown_periods: options.node.shutdown_periods.clone(),
        ..defaults
    };
    let client = clients.client(Identity::Kubelet, "kubelet");
    let (runtime, images) = node_runtime.services(crate::local_nodes::image_service(&config.data_dir, runtime)?);
    let deps = coracle_kubelet::Deps { client, runtime, images };
    let kubelet = Kubelet::start(settings, deps, scope.stop.clone()).await.context("start the kubelet")?;
    scope.opened.shutdown.get_or_init(|| kubelet.shutdown());
    Ok(kubelet)
}

fn start_overlay(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, host, clients, scope, .. } = *context;
    let overlay =
        crate::cluster_network::ClusterNetwork::of(&config.settings)?.overlay_config(&config.settings.node_name)?;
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

async fn start_proxy(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, names, host, clients, scope, .. } = *context;
    let proxy = coracle_proxy::Config {
        host_sockets: guarded_sockets(config, names),
        mode: config.options.proxy_backend.mode,
        ipvs_scheduler: config.options.proxy_backend.ipvs_scheduler.clone(),
        healthz: Some(config.options.proxy.healthz),
        metrics: Some(config.options.proxy.metrics),
        ..proxy_config(&config.settings.node_name, names)
    };
    coracle_proxy::preflight(&proxy).await?;
    let client = clients.client(Identity::Agent, "coracle-network");
    scope.spawn(sync_service_cidrs(host.network.clone(), client, scope.stop.clone()));
    let client = clients.client(Identity::Proxy, "kube-proxy");
    scope.run("service rules", coracle_proxy::run(proxy, client, scope.stop.clone()));
    Ok(())
}

async fn start_dns(context: &AgentContext<'_>) -> Result<()> {
    let AgentContext { config, names, clients, scope, .. } = *context;
    let dns = coracle_dns::Config {
        listen: vec![SocketAddr::new(names.gateway, DNS_PORT)],
        upstreams: coracle_dns::Upstreams::ResolvConf(config.options.resolv_conf.clone()),
        cluster_domain: config.settings.cluster_domain.clone(),
        ..coracle_dns::Config::default()
    };
    // On the bridge's address only: the host's own programs may use the port on other addresses.
    let monitor = SocketAddr::new(names.gateway, DNS_MONITOR_PORT);
    let client = clients.client(Identity::Dns, "coracle-dns");
    let feed = coracle_dns::Feed::start(&client, &config.settings.node_name, &scope.stop);
    match clients {
        Clients::InProcess { .. } => crate::dns::start(dns, monitor, feed, &names.host, scope).await,
        Clients::Remote(_) => crate::dns::start_in_background(dns, monitor, feed, &names.host, scope).await,
    }
}

fn start_provisioner(context: &AgentContext<'_>) {
    let AgentContext { config, clients, scope, .. } = *context;
    let volumes = coracle_provisioner::Config {
        node_name: config.settings.node_name.clone(),
        volumes_dir: config.data_dir.volumes(),
        reclaim_manual_volumes: config.api.is_some(),
    };
    let client = clients.client(Identity::Provisioner, "local-path-provisioner");
    let nodes = coracle_client::Api::all(&clients.client(Identity::Kubelet, "local-path-provisioner"));
    scope.run("volumes", coracle_provisioner::run(volumes, client, nodes, scope.stop.clone()));
}
