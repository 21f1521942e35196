//! Response types: status, statistics, streams and events.

use std::collections::BTreeMap;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use crate::config::*;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeVersion {
    pub runtime_name: String,
    pub runtime_version: String,
}

/// Source: CRI `RuntimeStatus` conditions `RuntimeReady` and `NetworkReady`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeStatus {
    /// `Err` holds the reason why the runtime is not ready.
    pub runtime_ready: std::result::Result<(), String>,
    pub network_ready: std::result::Result<(), String>,
    /// Empty if the runtime does not report them.
    pub handlers: Vec<RuntimeHandler>,
    /// Whether `supplemental_groups_strict` is implemented.
    pub supplemental_groups_policy: bool,
}

/// A valid value of `RuntimeClass.handler`. Source: CRI `RuntimeHandler`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeHandler {
    /// Empty for the default handler.
    pub name: String,
    pub features: RuntimeFeatures,
}

/// Optional features that work on this host. Source: CRI `RuntimeHandlerFeatures`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RuntimeFeatures {
    pub recursive_read_only_mounts: bool,
    pub user_namespaces: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxState {
    Ready,
    NotReady,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodSandboxStatus {
    pub id: String,
    pub metadata: PodSandboxMetadata,
    pub state: SandboxState,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// Empty for `hostNetwork` pods.
    pub ips: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub runtime_handler: String,
    pub namespaces: NamespaceOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    Created,
    Running,
    Exited,
    Unknown,
}

/// Status of a container. Times are nanoseconds since the epoch, or 0 if not reached yet. Source: CRI
/// `ContainerStatus`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerStatus {
    pub id: String,
    pub sandbox_id: String,
    pub metadata: ContainerMetadata,
    pub state: ContainerState,
    pub created_at: i64,
    pub started_at: i64,
    pub finished_at: i64,
    /// 128 + signal for a killed process.
    pub exit_code: i32,
    /// The signal that terminated the container, or 0.
    pub signal: i32,
    /// `OOMKilled`, `Completed`, `Error`, `StartError`, `ContainerCannotRun`.
    pub reason: String,
    pub message: String,
    pub image: String,
    /// `repository@sha256:...`, or the image id when it has no digest.
    pub image_ref: String,
    pub image_id: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    /// An absolute path.
    pub log_path: String,
    /// The limits as read from the cgroup.
    pub resources: LinuxContainerResources,
    /// User of the first process (KEP-3619).
    pub user: Option<LinuxContainerUser>,
    pub stop_signal: String,
    /// The PID on the host while the container runs.
    pub pid: Option<i32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinuxContainerUser {
    pub uid: i64,
    pub gid: i64,
    pub supplemental_groups: Vec<i64>,
}

/// Source: CRI `Image`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// `sha256:...` of the image's configuration.
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    /// Bytes.
    pub size: u64,
    /// Numeric user of the image's configuration.
    pub uid: Option<i64>,
    pub username: String,
    /// Never removed by garbage collection.
    pub pinned: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSync {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub exit_code: i32,
}

/// A bidirectional byte stream.
pub trait Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + 'static {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + 'static> Stream for T {}
pub type BoxStream = Pin<Box<dyn Stream>>;
pub type BoxRead = Pin<Box<dyn tokio::io::AsyncRead + Send>>;
pub type BoxWrite = Pin<Box<dyn tokio::io::AsyncWrite + Send>>;

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub width: u16,
    pub height: u16,
}

/// The streams of a running command. With a terminal, `stderr` is `None` and all output is in `stdout`.
/// Dropping it ends the session: a command started by exec is sent SIGHUP, then killed.
pub struct ExecStreams {
    pub stdin: Option<BoxWrite>,
    pub stdout: Option<BoxRead>,
    pub stderr: Option<BoxRead>,
    /// Accepts terminal resizes.
    pub resize: tokio::sync::mpsc::Sender<TerminalSize>,
    /// Yields the exit code (for attach, the container's), or 128 + signal if the process was killed.
    pub exit: tokio::sync::oneshot::Receiver<crate::Result<i32>>,
}

/// Source: CRI `ContainerStats`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerStats {
    pub id: String,
    pub sandbox_id: String,
    pub name: String,
    /// Nanoseconds since the epoch.
    pub timestamp: i64,
    /// Nanoseconds of CPU used since the start.
    pub cpu_usage_core_nanos: u64,
    /// Bytes in use, excluding inactive file pages.
    pub memory_working_set: u64,
    pub memory_usage: u64,
    pub memory_rss: u64,
    pub writable_layer: FsUsage,
    pub pids: u64,
    /// Path of the container's cgroup from the root of the hierarchy.
    pub cgroup: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodSandboxStats {
    pub id: String,
    pub metadata: PodSandboxMetadata,
    pub timestamp: i64,
    pub cpu_usage_core_nanos: u64,
    pub memory_working_set: u64,
    /// Every interface but loopback. Empty for a pod in the host's network namespace.
    pub interfaces: Vec<InterfaceStats>,
    pub pids: u64,
    /// Path of the pod's cgroup from the root of the hierarchy.
    pub cgroup: String,
}

/// Counters of one network interface. Source: CRI `NetworkInterfaceUsage`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceStats {
    pub name: String,
    pub receive: TrafficStats,
    pub transmit: TrafficStats,
}

/// Counters of one direction of a network interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficStats {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

impl InterfaceStats {
    /// Parses `/proc/net/dev`, skipping the loopback interface. Source: proc_pid_net(5).
    #[must_use]
    pub fn parse_all(net_dev: &str) -> Vec<Self> {
        let parse = |line: &str| {
            let (name, counters) = line.rsplit_once(':')?;
            let counters: Vec<u64> = counters.split_whitespace().map_while(|text| text.parse().ok()).collect();
            let traffic = |first: usize| match *counters.get(first..first + 4)? {
                [bytes, packets, errors, dropped] => Some(TrafficStats { bytes, packets, errors, dropped }),
                _ => None,
            };
            Some(Self { name: name.trim().to_owned(), receive: traffic(0)?, transmit: traffic(8)? })
        };
        net_dev.lines().filter_map(parse).filter(|interface| interface.name != "lo").collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FsUsage {
    pub mountpoint: String,
    pub used_bytes: u64,
    pub inodes_used: u64,
}

/// A lifecycle event of a container or sandbox. The receiver fetches the status itself. Source: CRI
/// `ContainerEventResponse`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    ContainerStarted {
        container_id: String,
        sandbox_id: String,
        pod_uid: String,
    },
    ContainerExited {
        container_id: String,
        sandbox_id: String,
        pod_uid: String,
    },
    ContainerRemoved {
        container_id: String,
        sandbox_id: String,
        pod_uid: String,
    },
    /// Sent only by a runtime in another process, where a sandbox can appear after its creation has timed out.
    SandboxStarted {
        sandbox_id: String,
        pod_uid: String,
    },
    SandboxStopped {
        sandbox_id: String,
        pod_uid: String,
    },
    /// Events were dropped; the receiver must relist.
    Lagged,
}

pub struct EventReceiver(tokio::sync::broadcast::Receiver<RuntimeEvent>);

impl EventReceiver {
    #[must_use]
    pub fn new(inner: tokio::sync::broadcast::Receiver<RuntimeEvent>) -> Self {
        Self(inner)
    }

    /// Returns the next event, or `None` once the runtime has stopped.
    pub async fn recv(&mut self) -> Option<RuntimeEvent> {
        use tokio::sync::broadcast::error::RecvError;
        match self.0.recv().await {
            Ok(event) => Some(event),
            Err(RecvError::Lagged(_)) => Some(RuntimeEvent::Lagged),
            Err(RecvError::Closed) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_interface_counters() {
        let text = "Inter-| Receive\n    lo: 1 0 0 0 0 0 0 0 1 0 0 0\n  eth0: 10 1 2 3 0 0 0 0 20 4 5 6 0 0 0 0\n";
        let receive = TrafficStats { bytes: 10, packets: 1, errors: 2, dropped: 3 };
        let transmit = TrafficStats { bytes: 20, packets: 4, errors: 5, dropped: 6 };
        assert_eq!(InterfaceStats::parse_all(text), [InterfaceStats { name: "eth0".to_owned(), receive, transmit }]);
    }
}
