//! Response types: status, statistics, streams and events.

use std::collections::BTreeMap;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use crate::config::*;

/// What a Node reports as `name://version`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeVersion {
    /// Such as `containerd`.
    pub runtime_name: String,
    /// The runtime's own version, not that of the CRI.
    pub runtime_version: String,
}

/// Source: CRI `RuntimeStatus` conditions `RuntimeReady` and `NetworkReady`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeStatus {
    /// `Err` holds the reason why the runtime is not ready.
    pub runtime_ready: std::result::Result<(), String>,
    /// `Err` holds the reason why pods cannot get a network yet.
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
    /// What pods with this handler can use.
    pub features: RuntimeFeatures,
}

/// Optional features that work on this host. Source: CRI `RuntimeHandlerFeatures`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RuntimeFeatures {
    /// Whether [`crate::Mount::recursive_read_only`] works.
    pub recursive_read_only_mounts: bool,
    /// Whether pods can have `hostUsers: false`.
    pub user_namespaces: bool,
}

/// Whether containers can run in a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxState {
    /// Its namespaces and network are set up.
    Ready,
    /// It was stopped or has died, and never becomes ready again.
    NotReady,
}

/// Status of a sandbox. Source: CRI `PodSandboxStatus`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodSandboxStatus {
    /// Chosen by the runtime at creation.
    pub id: String,
    /// The pod that the sandbox is for.
    pub metadata: PodSandboxMetadata,
    /// Whether containers can run in it.
    pub state: SandboxState,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// Empty for `hostNetwork` pods.
    pub ips: Vec<String>,
    /// As given at creation.
    pub labels: BTreeMap<String, String>,
    /// As given at creation.
    pub annotations: BTreeMap<String, String>,
    /// The RuntimeClass's handler; empty for the default.
    pub runtime_handler: String,
    /// As given at creation.
    pub namespaces: NamespaceOptions,
}

/// The stage of the container's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// Not started yet.
    Created,
    /// Started, and not yet exited.
    Running,
    /// It ended or failed to start, and will not run again.
    Exited,
    /// The runtime cannot tell.
    Unknown,
}

/// Status of a container. Times are nanoseconds since the epoch, or 0 if not reached yet. Source: CRI
/// `ContainerStatus`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// Chosen by the runtime at creation.
    pub id: String,
    /// The ID of the pod's sandbox.
    pub sandbox_id: String,
    /// The container's name and restart count.
    pub metadata: ContainerMetadata,
    /// The stage of the container's life.
    pub state: ContainerState,
    /// When the container was created.
    pub created_at: i64,
    /// When its process started.
    pub started_at: i64,
    /// When its process exited.
    pub finished_at: i64,
    /// 128 + signal for a killed process.
    pub exit_code: i32,
    /// The signal that terminated the container, or 0.
    pub signal: i32,
    /// `OOMKilled`, `Completed`, `Error`, `StartError`, `ContainerCannotRun`.
    pub reason: String,
    /// Details of `reason`, such as why the start failed.
    pub message: String,
    /// The image as the pod names it, if the runtime knows that.
    pub image: String,
    /// `repository@sha256:...`, or the image id when it has no digest.
    pub image_ref: String,
    /// The runtime's ID of the image.
    pub image_id: String,
    /// As given at creation.
    pub labels: BTreeMap<String, String>,
    /// As given at creation.
    pub annotations: BTreeMap<String, String>,
    /// As given at creation.
    pub mounts: Vec<Mount>,
    /// An absolute path.
    pub log_path: String,
    /// The limits as read from the cgroup.
    pub resources: LinuxContainerResources,
    /// User of the first process (KEP-3619).
    pub user: Option<LinuxContainerUser>,
    /// The name of the signal that stops the container, such as `SIGTERM`.
    pub stop_signal: String,
    /// The PID on the host while the container runs.
    pub pid: Option<i32>,
}

/// The IDs that a container's first process started with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinuxContainerUser {
    /// The user, as seen in the container.
    pub uid: i64,
    /// The primary group.
    pub gid: i64,
    /// The other groups, including any from the image's `/etc/group`.
    pub supplemental_groups: Vec<i64>,
}

/// Source: CRI `Image`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// `sha256:...` of the image's configuration.
    pub id: String,
    /// The image's names, as `repository:tag`.
    pub repo_tags: Vec<String>,
    /// The image's names, as `repository@sha256:...`.
    pub repo_digests: Vec<String>,
    /// Bytes.
    pub size: u64,
    /// Numeric user of the image's configuration.
    pub uid: Option<i64>,
    /// The user of the image's configuration, if that is a name and not a number.
    pub username: String,
    /// Never removed by garbage collection.
    pub pinned: bool,
}

/// The result of a command that ran to its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSync {
    /// What the command wrote to stdout.
    pub stdout: Vec<u8>,
    /// What the command wrote to stderr.
    pub stderr: Vec<u8>,
    /// 128 + signal for a killed process.
    pub exit_code: i32,
}

/// A bidirectional byte stream.
pub trait Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + 'static {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + 'static> Stream for T {}
/// A connection in both directions, of any type.
pub type BoxStream = Pin<Box<dyn Stream>>;
/// The reading end of a stream, of any type.
pub type BoxRead = Pin<Box<dyn tokio::io::AsyncRead + Send>>;
/// The writing end of a stream, of any type.
pub type BoxWrite = Pin<Box<dyn tokio::io::AsyncWrite + Send>>;

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    /// Columns.
    pub width: u16,
    /// Rows.
    pub height: u16,
}

/// The streams of a running command. With a terminal, `stderr` is `None` and all output is in `stdout`.
/// Dropping it ends the session: a command started by exec is sent SIGHUP, then killed.
pub struct ExecStreams {
    /// The command's input, if it was requested.
    pub stdin: Option<BoxWrite>,
    /// The command's output, if it was requested.
    pub stdout: Option<BoxRead>,
    /// The command's error output, if it was requested and there is no terminal.
    pub stderr: Option<BoxRead>,
    /// Accepts terminal resizes.
    pub resize: tokio::sync::mpsc::Sender<TerminalSize>,
    /// Yields the exit code (for attach, the container's), or 128 + signal if the process was killed.
    pub exit: tokio::sync::oneshot::Receiver<crate::Result<i32>>,
}

/// Source: CRI `ContainerStats`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerStats {
    /// The ID of the container.
    pub id: String,
    /// The ID of the pod's sandbox.
    pub sandbox_id: String,
    /// The container's name in the pod's spec.
    pub name: String,
    /// Nanoseconds since the epoch.
    pub timestamp: i64,
    /// Nanoseconds of CPU used since the start.
    pub cpu_usage_core_nanos: u64,
    /// Bytes in use, excluding inactive file pages.
    pub memory_working_set: u64,
    /// Bytes in use, including the page cache.
    pub memory_usage: u64,
    /// Bytes of anonymous memory.
    pub memory_rss: u64,
    /// What the container has written to its root file system.
    pub writable_layer: FsUsage,
    /// The number of processes and threads.
    pub pids: u64,
    /// Path of the container's cgroup from the root of the hierarchy.
    pub cgroup: String,
}

/// The resource usage of a whole pod. Source: CRI `PodSandboxStats`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodSandboxStats {
    /// The ID of the sandbox.
    pub id: String,
    /// The pod that the sandbox is for.
    pub metadata: PodSandboxMetadata,
    /// When it was measured, in nanoseconds since the epoch.
    pub timestamp: i64,
    /// Nanoseconds of CPU used since the start.
    pub cpu_usage_core_nanos: u64,
    /// Bytes in use, excluding inactive file pages.
    pub memory_working_set: u64,
    /// Every interface but loopback. Empty for a pod in the host's network namespace.
    pub interfaces: Vec<InterfaceStats>,
    /// The number of processes and threads.
    pub pids: u64,
    /// Path of the pod's cgroup from the root of the hierarchy.
    pub cgroup: String,
}

/// Counters of one network interface. Source: CRI `NetworkInterfaceUsage`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceStats {
    /// The name inside the pod, such as `eth0`.
    pub name: String,
    /// Traffic into the pod.
    pub receive: TrafficStats,
    /// Traffic out of the pod.
    pub transmit: TrafficStats,
}

/// Counters of one direction of a network interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficStats {
    /// Bytes since the interface was created.
    pub bytes: u64,
    /// Packets since the interface was created.
    pub packets: u64,
    /// Packets that were malformed or failed to transmit.
    pub errors: u64,
    /// Packets that were discarded, for example by a full queue.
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

/// The space that something takes on a file system. Source: CRI `FilesystemUsage`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FsUsage {
    /// A path that identifies the file system.
    pub mountpoint: String,
    /// Bytes taken by what is measured, not by the whole file system.
    pub used_bytes: u64,
    /// Inodes taken by what is measured.
    pub inodes_used: u64,
}

/// A lifecycle event of a container or sandbox. The receiver fetches the status itself. Source: CRI
/// `ContainerEventResponse`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// A container's process began to run.
    ContainerStarted {
        /// The ID of the container.
        container_id: String,
        /// The ID of the pod's sandbox.
        sandbox_id: String,
        /// The UID of the pod.
        pod_uid: String,
    },
    /// A container's process ended.
    ContainerExited {
        /// The ID of the container.
        container_id: String,
        /// The ID of the pod's sandbox.
        sandbox_id: String,
        /// The UID of the pod.
        pod_uid: String,
    },
    /// A container no longer exists.
    ContainerRemoved {
        /// The ID of the container.
        container_id: String,
        /// The ID of the pod's sandbox.
        sandbox_id: String,
        /// The UID of the pod.
        pod_uid: String,
    },
    /// Sent only by a runtime in another process, where a sandbox can appear after its creation has timed out.
    SandboxStarted {
        /// The ID of the sandbox.
        sandbox_id: String,
        /// The UID of the pod.
        pod_uid: String,
    },
    /// A sandbox is no longer ready.
    SandboxStopped {
        /// The ID of the sandbox.
        sandbox_id: String,
        /// The UID of the pod.
        pod_uid: String,
    },
    /// Events were dropped; the receiver must relist.
    Lagged,
}

/// A subscription to a runtime's [`RuntimeEvent`]s.
pub struct EventReceiver(tokio::sync::broadcast::Receiver<RuntimeEvent>);

impl EventReceiver {
    /// Wraps a receiver of the channel on which the runtime broadcasts.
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
