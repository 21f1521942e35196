//! Everything that runs pods on this machine: network, runtime, kubelet, service rules, DNS.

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

/// The way into the kubelet of this process.
pub(crate) use coracle_kubelet::Door as KubeletDoor;

/// How long the node may take to become Ready.
const READY_TIME_MAX: Duration = Duration::from_secs(60);
/// How often it is looked whether the Service of cluster DNS is as it should be.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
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

/// The folders and names of the runtime.
pub(crate) fn runtime_config(config: &Config, names: &Names) -> coracle_runtime::Config {
    coracle_runtime::Config {
        data_dir: config.folder.node().join("runtime"),
        run_dir: names.host.run_dir.join("runtime"),
        shim_exe: config.shim.clone(),
        shim_cgroup: format!("{}/shims", names.host.cgroup_root),
        netns_prefix: names.host.netns_prefix.clone(),
    }
}

/// What the network may use of the host.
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

/// Keeps the host's way to the networks of Services that are added while the cluster runs.
async fn follow_service_cidrs(network: Arc<Network>, client: Client, stop: CancellationToken) {
    let networks = Informer::<ServiceCIDR>::start(Api::all(&client), ListParams::default(), stop);
    let mut changes = networks.subscribe();
    loop {
        changes.next().await;
        if let Err(error) = network.set_service_cidrs(&coracle_proxy::service_cidrs(&networks)).await {
            tracing::warn!(%error, "the host does not reach all Services");
        }
    }
}

/// Makes the bridge, whose address the API server and DNS listen on.
pub(crate) async fn start_network(config: &Config, names: &Names, api: SocketAddr) -> Result<Arc<Network>> {
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let network =
        coracle_network::Config { host_sockets: guarded_sockets(config, names, api), ..network_config(names) };
    Network::start(network, host).await.context("set up the pod network")
}

/// Where this process answers over TCP at ports that no pod can have: the API server, which listens on `api` and on the
/// bridge's address, the service proxy and the kubelet.
pub(crate) fn host_sockets(config: &Config, names: &Names, api: SocketAddr) -> Vec<SocketAddr> {
    let fixed = [api, SocketAddr::new(names.gateway, api.port()), config.proxy.healthz, config.proxy.metrics];
    fixed.into_iter().chain(names.kubelet).collect()
}

/// What no packet rule may lead elsewhere. A pod can have the ports of DNS, but not on the bridge's address.
fn guarded_sockets(config: &Config, names: &Names, api: SocketAddr) -> Vec<(Proto, SocketAddr)> {
    let [dns, monitor] = [DNS_PORT, DNS_MONITOR_PORT].map(|port| SocketAddr::new(names.gateway, port));
    let tcp = host_sockets(config, names, api).into_iter().chain([dns, monitor]);
    tcp.map(|socket| (Proto::Tcp, socket)).chain([(Proto::Udp, dns)]).collect()
}

/// Opens the images of a data folder.
pub(crate) async fn open_images(
    folder: &coracle_bootstrap::ClusterFolder,
    registries: Registries,
) -> Result<ImageStore> {
    let config = coracle_image::Config {
        dir: folder.node().join("images"),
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
        // Mostly there is none. One that stays refuses a reset, which harms nothing.
        let _ = std::fs::remove_file(crate::traces::released_mark(&config.folder));
        let images = open_images(&config.folder, config.registries.clone()).await.context("open the images")?;
        let pod_network: Arc<dyn PodNetwork> = host.network.clone();
        let runtime =
            Runtime::start(runtime_config(config, names), images, pod_network).await.context("start the runtime")?;
        let kubelet = start_kubelet(config, names, credentials, host, runtime.clone(), plane, scope).await?;
        plane.kubelets.set_own(&config.settings.node_name, kubelet.door());
        let client = plane.client(UserInfo::authenticated("system:kube-proxy", &[]), "kube-proxy");
        let proxy = coracle_proxy::Config {
            host_sockets: guarded_sockets(config, names, plane.listen),
            healthz: Some(config.proxy.healthz),
            metrics: Some(config.proxy.metrics),
            ..proxy_config(&config.settings.node_name, names)
        };
        let follow = follow_service_cidrs(host.network.clone(), client.clone(), scope.stop.clone());
        scope.tasks.spawn(scope.stop.clone().run_until_cancelled_owned(follow));
        scope.run("service rules", coracle_proxy::run(proxy, client, scope.stop.clone()));
        start_dns(config, names, plane, scope).await?;
        start_provisioner(config, plane, scope).await?;
        Ok(Self { runtime, kubelet })
    }

    pub fn kubelet_updater(&self) -> Updater {
        self.kubelet.updater()
    }

    /// Waits until the kubelet has reported the node Ready and DNS answers.
    pub async fn wait_ready(&self, names: &Names, config: &Config) -> Result<()> {
        let ready = async {
            if !self.kubelet.wait_ready().await {
                bail!("the kubelet stopped before it was ready");
            }
            let name = format!("kubernetes.default.svc.{}", config.settings.cluster_domain);
            crate::demo::resolve(SocketAddr::new(names.gateway, DNS_PORT), &name).await.context("ask cluster DNS")
        };
        let limit = tokio::time::timeout(READY_TIME_MAX, ready).await;
        limit.with_context(|| format!("the node is not ready after {READY_TIME_MAX:?}"))?.map(drop)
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
    let root_dir = crate::claims::kubelet_dir(&config.folder);
    std::fs::create_dir_all(root_dir.join("pods")).with_context(|| format!("create {}", root_dir.display()))?;
    host.claims.expose_root(&config.folder).await?;
    let (options, defaults) = (&config.node_options, coracle_kubelet::Config::default());
    let settings = coracle_kubelet::Config {
        node_name: node_name.clone(),
        node_ips: host.ips.clone(),
        root_dir,
        logs: host.claims.logs.clone(),
        static_pod_dir: Some(config.folder.manifests()),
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
    // Making its Service is a matter of whoever sets the cluster up.
    let installer = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle-dns");
    let service = coracle_dns::DnsService {
        cluster_ip: names.dns,
        endpoints: vec![names.gateway],
        endpoint_port: DNS_PORT,
        monitor_port: DNS_MONITOR_PORT,
        node_name: config.settings.node_name.clone(),
    };
    coracle_dns::ensure_service(&installer, &service).await?;
    let keep = async move {
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            if let Err(error) = coracle_dns::ensure_service(&installer, &service).await {
                tracing::warn!(%error, "bring back the Service of cluster DNS");
            }
        }
    };
    scope.tasks.spawn(scope.stop.clone().run_until_cancelled_owned(keep));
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

/// Volumes on this machine's disk. Like the other parts of a cluster, its class is made again when it is missing.
async fn start_provisioner(config: &Config, plane: &ControlPlane, scope: &Scope) -> Result<()> {
    let installer = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle");
    coracle_provisioner::ensure_class(&installer).await.context("make the storage class")?;
    let volumes =
        coracle_provisioner::Config { node_name: config.settings.node_name.clone(), folder: config.folder.volumes() };
    let client = plane.client(system_account("local-path-provisioner"), "local-path-provisioner");
    scope.run("volumes", coracle_provisioner::run(volumes, client, scope.stop.clone()));
    Ok(())
}
