//! Configuration and dependencies of a kubelet.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_cri::{ImageService, RuntimeService};
use k8s_openapi::api::core::v1::Taint;

use crate::{ContainerGcPolicy, EvictionPolicy, HostPaths, ImageGcPolicy, LogDirs, PolicyError};

/// The kubelet's root as the manifests of plugins know it.
const STANDARD_ROOT: &str = "/var/lib/kubelet";

/// The configuration of a kubelet.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of the Node object.
    pub node_name: String,
    /// Initial addresses of the node, the primary one first. See [`crate::Updater::set_node_ips`].
    pub node_ips: Vec<IpAddr>,
    /// The addresses that the Node lists as `ExternalIP`.
    pub external_ips: Vec<IpAddr>,
    /// Holds the volumes and other files of pods.
    pub root_dir: PathBuf,
    /// Where containers' logs are written and linked.
    pub logs: LogDirs,
    /// Where the paths of `hostPath` volumes lead.
    pub host_paths: HostPaths,
    /// The directory of static pod manifests.
    pub static_pod_dir: Option<PathBuf>,
    /// Socket of the kubelet API. `None`: the API is served in-process only.
    pub listener: Option<Arc<TcpListener>>,
    /// Other TCP addresses that the node's components listen on, which pods cannot use as host ports.
    pub host_sockets: Vec<SocketAddr>,
    /// If `None`, the API is served only in-process.
    pub tls: Option<ServingTls>,
    /// The cipher suites and key exchange groups of the API. TLS 1.2 is served if it has a suite.
    pub tls_provider: Arc<rustls::crypto::CryptoProvider>,
    /// Whether the API serves the host's `/var/log`. Source: `enableSystemLogHandler`.
    pub serves_host_logs: bool,
    /// The fields of `/configz` that the caller implements, such as `healthzPort`. They are merged into the others.
    pub outer_fields: coracle_json::Value,
    /// There is no API server, so the kubelet has no Node and runs only static pods.
    pub is_standalone: bool,
    /// The hosts on which the kubelet refuses to start.
    pub host_demands: crate::HostDemands,
    /// The cgroup of the runtime's own processes, for `/stats/summary`.
    pub runtime_cgroup: Option<String>,
    /// Serves the node's part of `coracle backup`. Without it, that route does not exist.
    pub exporter: Option<Arc<dyn crate::Exporter>>,
    /// Shows the kubelet's root to pods with `hostPID`.
    pub stand_in: Option<Arc<crate::StandIn>>,
    /// Serves the node's part of `coracle upgrade` in the same way.
    pub upgrader: Option<Arc<dyn crate::Exporter>>,
    /// Serves the node's part of `coracle status` at `/healthz/self-test`.
    pub self_test: Option<Arc<dyn crate::SelfTest>>,
    /// Exchanges images with other nodes. Without it, pods use only this node's images and registries.
    pub shared_images: Option<Arc<dyn crate::SharedImages>>,
    /// The parent of all pod cgroups.
    pub cgroup_root: String,
    /// Set for a runtime in another process, which leaves the cgroups of pods to the kubelet.
    pub cgroup_driver: Option<coracle_cri::CgroupDriver>,
    /// The name servers of pods with the DNS policy `ClusterFirst`.
    pub cluster_dns: Vec<IpAddr>,
    /// For example, `cluster.local`.
    pub cluster_domain: String,
    /// The host's resolver configuration.
    pub resolv_conf: PathBuf,
    /// Labels for the Node, besides the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Where this node keeps the volumes of `local-path` now. Their PVs name the place at which they were created.
    pub volumes_dir: Option<PathBuf>,
    /// Annotations to set on the Node at every start.
    pub annotations: BTreeMap<String, String>,
    /// Taints to register the node with.
    pub taints: Vec<Taint>,
    /// What is left to a cloud controller manager.
    pub cloud: crate::Cloud,
    /// The Node's capacity for pods.
    pub pods_max: u32,
    /// The sysctls that pods may set beyond the safe ones.
    pub unsafe_sysctls: Vec<crate::SysctlPattern>,
    /// Sum of `--kube-reserved` and `--system-reserved`.
    pub reserved: Reserved,
    /// Whether containers can get exclusive CPUs.
    pub cpu_policy: crate::CpuPolicy,
    /// Whether the host's GPUs are devices of this node without a plugin. That needs the built-in runtime.
    pub offers_gpus: bool,
    /// Whether CPU limits are enforced. Source: `cpuCFSQuota`.
    pub has_cpu_quota: bool,
    /// Source: `cpuCFSQuotaPeriod`.
    pub cpu_quota_period: Duration,
    /// Whether an OOM kill takes one process and not its container. On cgroup v1 it always does.
    pub single_process_oom_kill: bool,
    /// Whether Burstable containers may use the host's swap. Source: `LimitedSwap`.
    pub allows_swap: bool,
    /// Whether containers without a seccomp profile get the runtime's default one.
    pub seccomp_default: bool,
    /// The longest delay before a container restarts. Source: `crashLoopBackOff.maxContainerRestartPeriod`.
    pub restart_delay_max: Duration,
    /// Which images on the node a pod must show credentials for.
    pub pull_verification: crate::PullVerification,
    /// Grace periods at a shutdown of the node, by the lowest pod priority that they apply to. See [`crate::Shutdown`].
    pub shutdown_periods: BTreeMap<i32, Duration>,
    /// The limit of processes and threads per pod. If `None`, it is at most 90% of the node's limit, so that a fork bomb leaves
    /// PIDs for other pods. Source: `podPidsLimit`.
    pub pod_pids_max: Option<u64>,
    /// How many images are pulled at once.
    pub image_pulls_parallel_max: usize,
    /// Docker configuration files whose credentials every pod may use.
    pub node_credentials: coracle_keyring::ConfigFiles,
    /// Source: `--image-credential-provider-config`.
    pub credential_providers: Vec<coracle_keyring::ProviderConfig>,
    /// The size at which a container's log is rotated.
    pub container_log_bytes_max: u64,
    /// How many log files a container keeps, including the current one. Less than 2 counts as 2.
    pub container_log_files_max: usize,
    /// Replaces the runtime's name in the container IDs of pod statuses.
    pub container_id_prefix: Option<String>,
    /// When unused images are removed.
    pub image_gc: ImageGcPolicy,
    /// How many dead containers are kept.
    pub container_gc: ContainerGcPolicy,
    /// When the node is under pressure and evicts pods.
    pub eviction: EvictionPolicy,
    /// Whether the cgroup of all pods is limited to what is not reserved, and pods are evicted before they reach that
    /// limit. Source: `--enforce-node-allocatable=pods`.
    pub enforce_node_allocatable: bool,
    /// How often the eviction signals, the sizes of logs and the wall clock are checked. Garbage collection runs at
    /// multiples of it.
    pub monitor_interval: Duration,
    /// The wall clock, which a test can make jump.
    pub clock: coracle_tasks::Clock,
    /// The duration of the Node's Lease, which is its heartbeat.
    pub lease_duration: Duration,
}

impl Default for Config {
    /// Upstream's defaults. The caller sets names, addresses and directories.
    fn default() -> Self {
        Self {
            node_name: String::new(),
            node_ips: Vec::new(),
            external_ips: Vec::new(),
            root_dir: PathBuf::from(STANDARD_ROOT),
            logs: LogDirs::standard("coracle"),
            host_paths: HostPaths::default(),
            static_pod_dir: None,
            listener: None,
            host_sockets: Vec::new(),
            tls: None,
            tls_provider: coracle_tls::provider(),
            serves_host_logs: true,
            outer_fields: coracle_json::json!({}),
            is_standalone: false,
            host_demands: crate::HostDemands::default(),
            runtime_cgroup: None,
            exporter: None,
            stand_in: None,
            upgrader: None,
            self_test: None,
            shared_images: None,
            cgroup_root: "coracle".to_owned(),
            cgroup_driver: None,
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            labels: BTreeMap::new(),
            volumes_dir: None,
            annotations: BTreeMap::new(),
            taints: Vec::new(),
            cloud: crate::Cloud::default(),
            pods_max: 110,
            unsafe_sysctls: Vec::new(),
            reserved: Reserved::default(),
            cpu_policy: crate::CpuPolicy::None,
            offers_gpus: false,
            has_cpu_quota: true,
            cpu_quota_period: Duration::from_millis(100),
            single_process_oom_kill: false,
            allows_swap: false,
            seccomp_default: false,
            restart_delay_max: coracle_plan_pods::CONTAINER_BACKOFF_MAX,
            pull_verification: crate::PullVerification::default(),
            shutdown_periods: BTreeMap::new(),
            pod_pids_max: None,
            image_pulls_parallel_max: 5,
            node_credentials: coracle_keyring::ConfigFiles::default(),
            credential_providers: Vec::new(),
            container_log_bytes_max: 10 << 20,
            container_log_files_max: 5,
            container_id_prefix: None,
            image_gc: ImageGcPolicy::default(),
            container_gc: ContainerGcPolicy::default(),
            eviction: EvictionPolicy::default(),
            enforce_node_allocatable: true,
            monitor_interval: Duration::from_secs(10),
            clock: coracle_tasks::Clock::system(),
            lease_duration: Duration::from_secs(40),
        }
    }
}

impl Config {
    /// Fails if the eviction or garbage collection settings contradict each other.
    pub fn validate(&self) -> Result<(), PolicyError> {
        self.eviction.validate()?;
        self.image_gc.validate()
    }

    /// Maps a path below `/var/lib/kubelet` to this kubelet's root. On a host with several nodes, a plugin's unchanged
    /// manifest would otherwise register it with the first. The same goes for `/var/log` and log collectors.
    pub(crate) fn host_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(STANDARD_ROOT) {
            Ok(inner) if !path.starts_with(&self.root_dir) && !self.has_standard_root() => self.root_dir.join(inner),
            _ => self.logs.host_path(path),
        }
    }

    /// Returns where a plugin has the kubelet's root, judging by the path that it gives for its socket.
    pub(crate) fn root_seen_from(&self, endpoint: &Path) -> PathBuf {
        let is_standard = endpoint.starts_with(STANDARD_ROOT) || self.has_standard_root();
        if is_standard && !endpoint.starts_with(&self.root_dir) { STANDARD_ROOT.into() } else { self.root_dir.clone() }
    }

    fn has_standard_root(&self) -> bool {
        use std::os::unix::fs::MetadataExt as _;
        let identity = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        identity(Path::new(STANDARD_ROOT)) == identity(&self.root_dir)
    }
}

/// Resources that pods cannot use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// Millicores.
    pub cpu_millis: u64,
    /// Bytes.
    pub memory: u64,
    /// Bytes.
    pub ephemeral_storage: u64,
    /// Process IDs.
    pub pids: u64,
}

/// The kubelet's serving certificate and client CA.
#[derive(Clone)]
pub struct ServingTls {
    /// The server's certificate, followed by any intermediates.
    pub cert_chain_pem: Vec<u8>,
    /// The private key of the first certificate.
    pub key_pem: Vec<u8>,
    /// The CA that signs client certificates, including the API server's.
    pub client_ca_pem: Vec<u8>,
}

impl std::fmt::Debug for ServingTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServingTls").finish_non_exhaustive()
    }
}

/// The services that a kubelet uses.
#[derive(Clone)]
pub struct Deps {
    /// Authenticates as the node.
    pub client: Client,
    /// Runs sandboxes and containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// Pulls and removes the images of `runtime`.
    pub images: Arc<dyn ImageService>,
}
