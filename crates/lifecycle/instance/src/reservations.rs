//! Reservations of the ports and paths that exist once per host.
//!
//! The first cluster gets upstream's: port 10250, `/var/lib/kubelet` and `/var/log/pods`. Later clusters, and clusters beside
//! another kubelet, get other ports and use their data directories. The choice is stored in the data directory and kept over
//! restarts.

mod defaults;
mod paths;

use std::fs::{File, TryLockError};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, DataDir, named};
use coracle_kubelet::LogDirs;
use coracle_well_known::ports;
use paths::HostPaths;
use serde::{Deserialize, Serialize};

pub use defaults::Defaults;

/// Source: `ports.KubeletPort`.
const KUBELET_PORT: u16 = ports::KUBELET;
/// Kubelet ports of further clusters, clear of those of other Kubernetes components.
const OTHER_KUBELET_PORTS: std::ops::Range<u16> = 11250..11750;
const LOCK_WAIT_MAX: Duration = Duration::from_secs(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a cluster chose at its first start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// A copied data directory has the record of another instance.
    instance: String,
    /// Inode of the network namespace, which is the scope of ports and CIDRs.
    network_namespace: u64,
    kubelet_port: u16,
    standard_root: bool,
    standard_logs: bool,
}

impl Record {
    fn read(data_dir: &DataDir) -> Option<Self> {
        coracle_json::from_slice(&std::fs::read(data_dir.claims()).ok()?).ok()
    }
}

/// The ports and paths of this start.
pub struct Reservations {
    /// Holds the kubelet's port.
    pub kubelet_listener: Arc<TcpListener>,
    /// Where drivers find the kubelet's root directory.
    pub kubelet_root: PathBuf,
    /// Where the pods' logs are.
    pub logs: LogDirs,
}

impl Reservations {
    /// Takes the recorded port and paths, or else the first that are free. With `ipv6` the port serves both IP families.
    pub async fn acquire(data_dir: &DataDir, instance: &str, ipv6: bool) -> Result<Self> {
        let host = HostPaths::standard();
        let _lock = host.lock().await;
        let recorded = Record::read(data_dir).filter(|record| record.instance == instance);
        // The host's paths are for a cluster's first node.
        let is_local_node = crate::names::cluster_of(data_dir).is_some();
        let may_claim = !is_local_node;
        let standard_root =
            recorded.as_ref().map_or(may_claim, |record| record.standard_root) && host.claim_root(data_dir);
        let standard_logs =
            recorded.as_ref().map_or(may_claim, |record| record.standard_logs) && host.claim_logs(data_dir, instance);

        let preferred = match &recorded {
            Some(record) => Some(record.kubelet_port),
            // Another kubelet needs its port even if it is stopped at the moment. A local node has ports of its own.
            None => (standard_root || is_local_node || !host.has_foreign_root()).then_some(KUBELET_PORT),
        };
        let peers = peers(data_dir);
        let reserved = |port: &u16| peers.iter().any(|peer| peer.kubelet_port == Some(*port));
        let own = preferred.filter(|port| recorded.is_some() || !reserved(port));
        let listener = bind_first(ipv6, own.into_iter().chain(OTHER_KUBELET_PORTS.filter(|port| !reserved(port))))?;

        let kubelet_port = listener.local_addr()?.port();
        let network_namespace = network_namespace();
        let current =
            Record { instance: instance.to_owned(), network_namespace, kubelet_port, standard_root, standard_logs };
        // A fallback lasts for one run: the next start tries the recorded choice again.
        let record = recorded.clone().map_or_else(|| current.clone(), |record| Record { network_namespace, ..record });
        if record != current {
            tracing::warn!("the kubelet's usual port or directories are taken; using others until the next start");
        }
        if recorded.as_ref() != Some(&record) {
            coracle_host::fs::replace(&data_dir.claims(), &coracle_json::to_vec(&record)?, true)?;
        }
        Ok(Self {
            kubelet_listener: Arc::new(listener),
            kubelet_root: if standard_root { host.kubelet_root.clone() } else { kubelet_dir(data_dir) },
            logs: if standard_logs { host.shared_logs(data_dir, instance) } else { private_logs(data_dir, instance) },
        })
    }

    /// Moves the kubelet's socket to the address and the port that the user has chosen, if any.
    pub fn listen_on(self, ip: Option<IpAddr>, port: Option<u16>) -> Result<Self> {
        let current = self.kubelet_listener.local_addr()?;
        let chosen = std::net::SocketAddr::new(ip.unwrap_or(current.ip()), port.unwrap_or(current.port()));
        if chosen == current {
            return Ok(self);
        }
        drop(self.kubelet_listener);
        let listener = TcpListener::bind(chosen)
            .with_context(|| format!("listen on {chosen} (see --kubelet-address and --kubelet-port)"))?;
        Ok(Self { kubelet_listener: Arc::new(listener), kubelet_root: self.kubelet_root, logs: self.logs })
    }

    /// Completes the claim on the kubelet's root once that directory exists in the data directory.
    pub async fn expose_root(&self, data_dir: &DataDir) -> Result<()> {
        let host = HostPaths::standard();
        if self.kubelet_root != host.kubelet_root || host.kubelet_root.is_symlink() {
            return Ok(());
        }
        let _lock = host.lock().await;
        host.mount_root(data_dir)
            .with_context(|| format!("mount the kubelet's root at {}", host.kubelet_root.display()))
    }
}

/// Says so, with the remedies, if the files of another kubelet keep a new node from taking the usual port.
#[must_use]
pub fn other_kubelet() -> Option<String> {
    let host = HostPaths::standard();
    host.has_foreign_root().then(|| {
        format!(
            "{} has the files of another kubelet, so a new node leaves port {KUBELET_PORT} to it and takes {} or higher. \
             Open that port in the firewall or, if that kubelet is gone, pass --kubelet-port {KUBELET_PORT}",
            host.kubelet_root.display(),
            OTHER_KUBELET_PORTS.start
        )
    })
}

/// Returns the real location of the kubelet's root directory.
pub fn kubelet_dir(data_dir: &DataDir) -> PathBuf {
    data_dir.node().join("kubelet")
}

fn private_logs(data_dir: &DataDir, instance: &str) -> LogDirs {
    let pods = data_dir.node().join("logs");
    let containers = data_dir.node().join("container-logs");
    if crate::names::cluster_of(data_dir).is_some() {
        // With this layout, the pods of an added node get the directory in place of `/var/log`.
        let root = data_dir.node().join("var-log");
        let former_pods = Some(pods);
        let pods = root.join("pods");
        let containers = root.join("containers");
        return LogDirs { pods, containers, former_pods, owner: instance.to_owned() };
    }
    LogDirs { pods, containers, former_pods: None, owner: instance.to_owned() }
}

/// Whether [`release`] deletes the cluster's logs in `/var/log`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logs {
    /// The logs stay, and another cluster may take the directories.
    Keep,
    /// The logs are deleted.
    Remove,
}

/// Gives up the paths of a stopped cluster. Returns what could not be removed.
pub async fn release(data_dir: Option<&DataDir>, instance: &str, logs: Logs) -> Vec<String> {
    let host = HostPaths::standard();
    let _lock = host.lock().await;
    host.release(data_dir, instance, logs)
}

/// Returns the instances and data directories of deleted clusters that still hold a path.
pub(crate) fn abandoned() -> Vec<(String, PathBuf)> {
    let mut owners = HostPaths::standard().owners();
    owners.retain(|(_, path)| !DataDir::new(path).exists());
    owners
}

/// Listens on all addresses, as upstream's kubelet does, so the socket outlives an address change.
fn bind_first(ipv6: bool, ports: impl Iterator<Item = u16>) -> Result<TcpListener> {
    let any: IpAddr = if ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    for port in ports {
        match TcpListener::bind((any, port)) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
            result => return result.with_context(|| format!("listen on port {port} for the kubelet")),
        }
    }
    anyhow::bail!("no port is free for the kubelet: tried {KUBELET_PORT} and {OTHER_KUBELET_PORTS:?}")
}

/// Another cluster in this network namespace, running or stopped.
struct Peer {
    settings: ClusterSettings,
    kubelet_port: Option<u16>,
}

/// Returns the pod, service and local node CIDRs of the other clusters on this host.
pub fn peer_cidrs(own: &DataDir) -> Vec<ipnet::IpNet> {
    let cidrs = peers(own).into_iter().flat_map(|Peer { settings, .. }| {
        let (pods, services) = settings.secondary.map(|other| (other.pod_cidr, other.service_cidr)).unzip();
        [Some(settings.pod_cidr), Some(settings.service_cidr), settings.local_nodes_cidr, pods, services]
    });
    cidrs.filter_map(|cidr| cidr?.parse().ok()).collect()
}

fn peers(own: &DataDir) -> Vec<Peer> {
    let owners = HostPaths::standard().owners().into_iter().map(|(_, path)| path);
    let paths = crate::host_resources::recorded_data_dirs().into_iter().chain(owners);
    let data_dirs = paths.map(|path| DataDir::new(&path)).filter(|data_dir| data_dir != own);
    let peer = |data_dir: DataDir| {
        let record = Record::read(&data_dir);
        if record.as_ref().is_some_and(|record| record.network_namespace != network_namespace()) {
            return None;
        }
        let settings = coracle_bootstrap::load_settings(&data_dir).ok()?;
        Some(Peer { settings, kubelet_port: record.map(|record| record.kubelet_port) })
    };
    data_dirs.filter_map(peer).chain(named_peers(own)).collect()
}

/// A stopped named cluster leaves no trace on the host, and must still find its ports and networks free. So must the
/// default cluster beside named ones.
fn named_peers(own: &DataDir) -> Vec<Peer> {
    let is_root = crate::is_root() && !coracle_host::rootless::is_active();
    let home = named::home(is_root);
    let default = named::name_of(own.root()).map(|_| DataDir::new(&DataDir::default_path(is_root)));
    let data_dirs = named::names(&home).into_iter().map(|name| named::data_dir(&home, &name)).chain(default);

    // A local node has a network namespace of its own.
    let is_peer = |data_dir: &DataDir| data_dir != own && crate::names::cluster_of(own).is_none();
    let peer = |data_dir: DataDir| {
        let settings = coracle_bootstrap::load_settings(&data_dir).ok()?;
        Some(Peer { settings, kubelet_port: Record::read(&data_dir).map(|record| record.kubelet_port) })
    };
    data_dirs.filter(is_peer).filter_map(peer).collect()
}

fn network_namespace() -> u64 {
    std::fs::metadata("/proc/self/ns/net").map_or(0, |metadata| metadata.ino())
}

/// Takes `flock` on an existing directory, which leaves no lock file behind. Any user can hold such a lock, so the caller
/// proceeds without it after [`LOCK_WAIT_MAX`].
async fn lock_dir(path: &Path) -> Option<File> {
    let dir = File::open(path).ok()?;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match dir.try_lock() {
            Ok(()) => return Some(dir),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to lock out other starting clusters");
                return None;
            }
        }
    }
}
