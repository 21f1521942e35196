//! What a kubelet is told at its start.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_cri::{ImageService, RuntimeService};
use k8s_openapi::api::core::v1::Taint;

use crate::LogDirs;

/// Settings of one node.
#[derive(Debug, Clone)]
pub struct Config {
    pub node_name: String,
    /// Initial addresses of the node, the primary one first. See [`crate::Updater::set_node_ips`].
    pub node_ips: Vec<IpAddr>,
    /// Volumes and files of pods are kept below it.
    pub root_dir: PathBuf,
    pub logs: LogDirs,
    /// Manifests of static pods.
    pub static_pod_dir: Option<PathBuf>,
    /// Socket of the kubelet API. `None`: the API is served in-process only.
    pub listener: Option<Arc<TcpListener>>,
    /// Where else this machine answers over TCP, at ports that pods cannot have.
    pub host_sockets: Vec<SocketAddr>,
    /// `None`: the API is served in-process only.
    pub tls: Option<ServingTls>,
    /// First part of every pod's cgroup.
    pub cgroup_root: String,
    pub cluster_dns: Vec<IpAddr>,
    /// `cluster.local`
    pub cluster_domain: String,
    /// Resolver configuration of the host.
    pub resolv_conf: PathBuf,
    /// `v1.36.2`
    pub version: String,
    pub labels: BTreeMap<String, String>,
    /// Of the node when it is registered.
    pub taints: Vec<Taint>,
    pub pods_max: u32,
    /// Sum of `--kube-reserved` and `--system-reserved`.
    pub reserved: Reserved,
    /// Processes and threads of one pod; `None`: nine tenths of what the machine can have, so that one that multiplies
    /// without end leaves room for the others. Source: `podPidsLimit`.
    pub pod_pids_max: Option<u64>,
    pub image_pulls_parallel_max: usize,
    /// Docker configuration files whose credentials every pod may use.
    pub node_credentials: coracle_keyring::ConfigFiles,
    /// Source: `--image-credential-provider-config`.
    pub credential_providers: Vec<coracle_keyring::ProviderConfig>,
    pub container_log_bytes_max: u64,
    pub container_log_files_max: usize,
    pub image_gc_high_percent: u64,
    pub image_gc_low_percent: u64,
    /// Bytes; with more than this available no image is removed, whatever the percentage: disks are large today.
    pub image_gc_disk_available: u64,
    /// Bytes that must stay available before pods are evicted.
    pub eviction_memory_available: u64,
    pub eviction_disk_available_percent: u64,
    /// Bytes; with more than this available there is no disk pressure, whatever the percentage.
    pub eviction_disk_available: u64,
    /// How long the node says that it is short after it no longer is.
    pub eviction_pressure_transition: Duration,
    pub lease_duration: Duration,
}

impl Default for Config {
    /// Upstream's defaults; names, addresses and folders are the caller's to set.
    fn default() -> Self {
        Self {
            node_name: String::new(),
            node_ips: Vec::new(),
            root_dir: PathBuf::from("/var/lib/kubelet"),
            logs: LogDirs::standard("coracle"),
            static_pod_dir: None,
            listener: None,
            host_sockets: Vec::new(),
            tls: None,
            cgroup_root: "coracle".to_owned(),
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            version: "v1.36.2".to_owned(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            pods_max: 110,
            reserved: Reserved::default(),
            pod_pids_max: None,
            image_pulls_parallel_max: 5,
            node_credentials: coracle_keyring::ConfigFiles::default(),
            credential_providers: Vec::new(),
            container_log_bytes_max: 10 << 20,
            container_log_files_max: 5,
            image_gc_high_percent: 85,
            image_gc_low_percent: 80,
            image_gc_disk_available: 2 << 30,
            eviction_memory_available: 100 << 20,
            eviction_disk_available_percent: 5,
            eviction_disk_available: 1 << 30,
            eviction_pressure_transition: Duration::from_secs(300),
            lease_duration: Duration::from_secs(40),
        }
    }
}

/// Resources that pods cannot use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    pub cpu_millis: u64,
    /// Bytes.
    pub memory: u64,
    /// Bytes.
    pub ephemeral_storage: u64,
    pub pids: u64,
}

/// The kubelet's serving certificate, and whose clients it believes.
#[derive(Clone)]
pub struct ServingTls {
    pub cert_chain_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    /// CA of the API server's client certificate.
    pub client_ca_pem: Vec<u8>,
}

impl std::fmt::Debug for ServingTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServingTls").finish_non_exhaustive()
    }
}

/// What a kubelet works with.
#[derive(Clone)]
pub struct Deps {
    /// As the node's user.
    pub client: Client,
    pub runtime: Arc<dyn RuntimeService>,
    pub images: Arc<dyn ImageService>,
}
