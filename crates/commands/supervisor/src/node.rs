//! Starts the node components: network, runtime, kubelet, service proxy, DNS and volume provisioner.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::UserInfo;
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use coracle_bootstrap::Credentials;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_cri::PodNetwork;
use coracle_host_net::Kernel;
use coracle_image::ImageStore;
use coracle_kubelet::{Kubelet, Updater};
use coracle_network::{Network, Proto};
use coracle_runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::Names;
use crate::claims::Claims;
use crate::cluster::{Config, Registries, Scope};
use crate::control_plane::{ControlPlane, system_account};

/// Opens in-process connections to the kubelet.
pub(crate) use coracle_kubelet::InProcessConnector as KubeletConnector;

/// How long the node may take to become Ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the cluster DNS Service is reconciled.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
const DNS_PORT: u16 = 53;
/// Source: CoreDNS' plugin `prometheus`.
const DNS_MONITOR_PORT: u16 = 9153;

pub(crate) struct Node {
    pub runtime: Arc<Runtime>,
    kubelet: Kubelet,
}

/// What was set up on the host before the node starts.
pub(crate) struct NodeHost {
    pub network: Arc<Network>,
    pub claims: Claims,
    /// The node's addresses, the primary one first.
    pub ips: Vec<IpAddr>,
}

/// Returns the runtime's directories and resource names.
pub(crate) fn runtime_config(config: &Config, names: &Names) -> coracle_runtime::Config {
    coracle_runtime::Config {
        data_dir: config.data_dir.node().join("runtime"),
        run_dir: names.host.run_dir.join("runtime"),
        shim_exe: config.shim.clone(),
        shim_cgroup: format!("{}/shims", names.host.cgroup_root),
        netns_prefix: names.host.netns_prefix.clone(),
    }
}

/// Returns the pod network's configuration.
pub(crate) fn network_config(names: &Names) -> coracle_network::Config {
    coracle_network::Config {
        pod_cidrs: vec![names.pod_cidr],
        service_cidrs: vec![names.service_cidr],
        ..names.host.network_config()
    }
}

pub(crate) fn proxy_config(node_name: &str, names: &Names) -> coracle_proxy::Config {
    coracle_proxy::Config {
        pod_cidrs: vec![names.pod_cidr],
        service_cidrs: vec![names.service_cidr],
        ..names.host.proxy_config(node_name)
    }
}

/// Keeps the host's routes in sync with the ServiceCIDR objects.
async fn sync_service_cidrs(network: Arc<Network>, client: Client, stop: CancellationToken) {
    let networks = Informer::<ServiceCIDR>::start(Api::all(&client), ListParams::default(), stop);
    let mut changes = networks.subscribe();
    loop {
        changes.next().await;
        if let Err(error) = network.set_service_cidrs(&coracle_proxy::service_cidrs(&networks)).await {
            tracing::warn!(%error, "failed to route the service CIDRs");
        }
    }
}

/// Creates the bridge, on whose address the API server and DNS listen.
pub(crate) async fn start_network(config: &Config, names: &Names, api: SocketAddr) -> Result<Arc<Network>> {
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let network =
        coracle_network::Config { host_sockets: guarded_sockets(config, names, api), ..network_config(names) };
    Network::start(network, host).await.context("set up the pod network")
}

/// Returns the TCP sockets whose ports no pod may use as a `hostPort`: those of the API server (`api` and the bridge's
/// address), the service proxy and the kubelet.
pub(crate) fn host_sockets(config: &Config, names: &Names, api: SocketAddr) -> Vec<SocketAddr> {
    let fixed = [api, SocketAddr::new(names.gateway, api.port()), config.proxy.healthz, config.proxy.metrics];
    fixed.into_iter().chain(names.kubelet).collect()
}

/// Returns the sockets that are exempt from DNAT. A pod may use the DNS ports, except on the bridge's address.
fn guarded_sockets(config: &Config, names: &Names, api: SocketAddr) -> Vec<(Proto, SocketAddr)> {
    let [dns, monitor] = [DNS_PORT, DNS_MONITOR_PORT].map(|port| SocketAddr::new(names.gateway, port));
    let tcp = host_sockets(config, names, api).into_iter().chain([dns, monitor]);
    tcp.map(|socket| (Proto::Tcp, socket)).chain([(Proto::Udp, dns)]).collect()
}

/// Opens the image store of a data directory.
pub(crate) async fn open_images(data_dir: &coracle_bootstrap::DataDir, registries: Registries) -> Result<ImageStore> {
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

impl Node {
    pub async fn start(
        config: &Config,
        names: &Names,
        credentials: &Credentials,
        host: &NodeHost,
        plane: &ControlPlane,
        scope: &Scope,
    ) -> Result<Self> {
        // Usually absent. If removal fails, `reset` refuses to run, which is harmless.
        let _ = std::fs::remove_file(crate::traces::released_marker(&config.data_dir));
        let images = open_images(&config.data_dir, config.registries.clone()).await.context("open the images")?;
        let pod_network: Arc<dyn PodNetwork> = host.network.clone();
        let runtime =
            Runtime::start(runtime_config(config, names), images, pod_network).await.context("start the runtime")?;
        let kubelet = start_kubelet(config, names, credentials, host, runtime.clone(), plane, scope).await?;
        plane.kubelets.set_local(&config.settings.node_name, kubelet.connector());
        let client = plane.client(UserInfo::authenticated("system:kube-proxy", &[]), "kube-proxy");
        let proxy = coracle_proxy::Config {
            host_sockets: guarded_sockets(config, names, plane.listen),
            healthz: Some(config.proxy.healthz),
            metrics: Some(config.proxy.metrics),
            ..proxy_config(&config.settings.node_name, names)
        };
        let sync = sync_service_cidrs(host.network.clone(), client.clone(), scope.stop.clone());
        scope.tasks.spawn(scope.stop.clone().run_until_cancelled_owned(sync));
        scope.run("service rules", coracle_proxy::run(proxy, client, scope.stop.clone()));
        start_dns(config, names, plane, scope).await?;
        start_provisioner(config, plane, scope).await?;
        Ok(Self { runtime, kubelet })
    }

    pub fn kubelet_updater(&self) -> Updater {
        self.kubelet.updater()
    }

    /// Waits until the kubelet has reported the node Ready and DNS responds.
    pub async fn wait_ready(&self, names: &Names, config: &Config) -> Result<()> {
        let ready = async {
            if !self.kubelet.wait_ready().await {
                bail!("the kubelet stopped before it was ready");
            }
            let name = format!("kubernetes.default.svc.{}", config.settings.cluster_domain);
            crate::demo::resolve(SocketAddr::new(names.gateway, DNS_PORT), &name).await.context("query cluster DNS")
        };
        let limit = tokio::time::timeout(READY_TIMEOUT, ready).await;
        limit.with_context(|| format!("the node is not ready after {READY_TIMEOUT:?}"))?.map(drop)
    }
}

async fn start_kubelet(
    config: &Config,
    names: &Names,
    credentials: &Credentials,
    host: &NodeHost,
    runtime: Arc<Runtime>,
    plane: &ControlPlane,
    scope: &Scope,
) -> Result<Kubelet> {
    let node_name = &config.settings.node_name;
    let root_dir = crate::claims::kubelet_dir(&config.data_dir);
    std::fs::create_dir_all(root_dir.join("pods")).with_context(|| format!("create {}", root_dir.display()))?;
    host.claims.expose_root(&config.data_dir).await?;
    let (options, defaults) = (&config.node_options, coracle_kubelet::Config::default());
    let settings = coracle_kubelet::Config {
        node_name: node_name.clone(),
        node_ips: host.ips.clone(),
        root_dir,
        logs: host.claims.logs.clone(),
        static_pod_dir: Some(config.data_dir.manifests()),
        listener: Some(host.claims.kubelet_listener.clone()),
        host_sockets: host_sockets(config, names, plane.listen),
        tls: Some(crate::refresh::kubelet_tls(credentials)),
        cgroup_root: names.host.cgroup_root.trim_start_matches('/').to_owned(),
        node_credentials: config.registries.node_credentials.clone(),
        credential_providers: config.registries.credential_providers.clone(),
        cluster_dns: vec![names.dns],
        resolv_conf: config.resolv_conf.clone(),
        cluster_domain: config.settings.cluster_domain.clone(),
        version: crate::KUBERNETES_VERSION.to_owned(),
        pod_pids_max: config.pod_pids_max,
        pods_max: options.max_pods.unwrap_or(defaults.pods_max),
        labels: options.labels.clone(),
        taints: options.taints.clone(),
        reserved: options.reserved,
        ..defaults
    };
    let user = UserInfo::authenticated(&format!("system:node:{node_name}"), &["system:nodes"]);
    let deps =
        coracle_kubelet::Deps { client: plane.client(user, "kubelet"), runtime: runtime.clone(), images: runtime };
    Kubelet::start(settings, deps, scope.stop.clone()).await.context("start the kubelet")
}

async fn start_dns(config: &Config, names: &Names, plane: &ControlPlane, scope: &Scope) -> Result<()> {
    // The Service is created by the cluster administrator, as with an add-on.
    let installer = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle-dns");
    let service = coracle_dns::DnsService {
        cluster_ip: names.dns,
        endpoints: vec![names.gateway],
        endpoint_port: DNS_PORT,
        monitor_port: DNS_MONITOR_PORT,
        node_name: config.settings.node_name.clone(),
    };
    coracle_dns::ensure_service(&installer, &service).await?;
    let reconcile = async move {
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            if let Err(error) = coracle_dns::ensure_service(&installer, &service).await {
                tracing::warn!(%error, "failed to reconcile the cluster DNS Service");
            }
        }
    };
    scope.tasks.spawn(scope.stop.clone().run_until_cancelled_owned(reconcile));
    let client = plane.client(system_account("coredns"), "coracle-dns");
    let dns = coracle_dns::Config {
        listen: vec![SocketAddr::new(names.gateway, DNS_PORT)],
        upstreams: coracle_dns::Upstreams::ResolvConf(config.resolv_conf.clone()),
        cluster_domain: config.settings.cluster_domain.clone(),
        ..coracle_dns::Config::default()
    };
    // On the bridge's address only: the host's own programs may use the port on other addresses.
    let monitor = SocketAddr::new(names.gateway, DNS_MONITOR_PORT);
    let feed = coracle_dns::Feed::start(&client, &config.settings.node_name, &scope.stop);
    crate::dns::start(dns, monitor, feed, &names.host, scope).await
}

/// Starts the local volume provisioner. Its StorageClass is recreated if it is missing.
async fn start_provisioner(config: &Config, plane: &ControlPlane, scope: &Scope) -> Result<()> {
    let installer = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle");
    coracle_provisioner::ensure_class(&installer).await.context("create the StorageClass")?;
    let volumes = coracle_provisioner::Config {
        node_name: config.settings.node_name.clone(),
        volumes_dir: config.data_dir.volumes(),
    };
    let client = plane.client(system_account("local-path-provisioner"), "local-path-provisioner");
    scope.run("volumes", coracle_provisioner::run(volumes, client, scope.stop.clone()));
    Ok(())
}
