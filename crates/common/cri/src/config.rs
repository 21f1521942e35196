//! Request types: the configuration of sandboxes and containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Identity of a sandbox. Source: CRI `PodSandboxMetadata`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSandboxMetadata {
    /// The name of the pod.
    pub name: String,
    /// The UID of the pod.
    pub uid: String,
    /// The namespace of the pod.
    pub namespace: String,
    /// Number of earlier sandboxes of the same pod.
    pub attempt: u32,
}

/// Source: CRI `PodSandboxConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PodSandboxConfig {
    /// The pod that the sandbox is for.
    pub metadata: PodSandboxMetadata,
    /// Empty for `hostNetwork` pods.
    pub hostname: String,
    /// Absolute path of the directory for the pod's container logs.
    pub log_directory: String,
    /// `None` uses the host's `/etc/resolv.conf`.
    pub dns_config: Option<DnsConfig>,
    /// Ports of the host that are forwarded to the pod.
    pub port_mappings: Vec<PortMapping>,
    /// Opaque to the runtime, which returns them in the status. The kubelet finds its pods by them.
    pub labels: BTreeMap<String, String>,
    /// Stored and returned in the status.
    pub annotations: BTreeMap<String, String>,
    /// The cgroup, namespaces and sysctls.
    pub linux: LinuxPodSandboxConfig,
}

/// Source: CRI `LinuxPodSandboxConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinuxPodSandboxConfig {
    /// Cgroup of the pod, from the root of the hierarchy: `/coracle/burstable/pod<uid>`.
    pub cgroup_parent: String,
    /// The namespaces and the identity of the sandbox.
    pub security_context: SandboxSecurityContext,
    /// Set in the pod's namespaces, by dotted name.
    pub sysctls: BTreeMap<String, String>,
    /// Limits of the pod as a whole, set on `cgroup_parent`.
    pub resources: Option<LinuxContainerResources>,
    /// The caller sets the limits of `cgroup_parent` and removes it, as over gRPC. `resources` is then informational.
    #[serde(default)]
    pub external_cgroup: bool,
}

/// Source: CRI `LinuxSandboxSecurityContext`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SandboxSecurityContext {
    /// Which namespaces the pod has, and which it shares with the node.
    pub namespaces: NamespaceOptions,
    /// The pod's `runAsUser`, for runtimes that run a pause container.
    pub run_as_user: Option<i64>,
    /// The pod's `runAsGroup`.
    pub run_as_group: Option<i64>,
    /// The pod's `fsGroup` and `supplementalGroups`.
    pub supplemental_groups: Vec<i64>,
    /// Must be set if any container of the pod is privileged.
    pub privileged: bool,
    /// The profile of the sandbox itself. Containers have their own.
    pub seccomp: SecurityProfile,
    /// The pod's `seLinuxOptions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux: Option<SeLinuxOptions>,
}

/// The parts of an SELinux label. The runtime chooses those that are empty. Source: CRI `SELinuxOption`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeLinuxOptions {
    /// Such as `system_u`.
    pub user: String,
    /// Such as `system_r`.
    pub role: String,
    /// The type, such as `container_t`.
    pub kind: String,
    /// Such as `s0:c1,c2`.
    pub level: String,
}

/// Source: CRI `NamespaceMode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceMode {
    /// Shared by the pod's containers.
    #[default]
    Pod,
    /// Private to each container.
    Container,
    /// Shared with the host.
    Node,
    /// Shared with the container `NamespaceOptions::target_id`. Used for the PID namespace of ephemeral containers.
    Target,
}

/// Source: CRI `NamespaceOption`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceOptions {
    /// `Node` with `hostNetwork`, otherwise `Pod`.
    pub network: NamespaceMode,
    /// `Container` by default; `Pod` with `shareProcessNamespace`.
    pub pid: NamespaceMode,
    /// `Node` with `hostIPC`, otherwise `Pod`.
    pub ipc: NamespaceMode,
    /// `Some`: the pod runs in a user namespace with these mappings (`hostUsers: false`, KEP-127).
    pub user: Option<UserNamespace>,
    /// A container of the same pod; empty unless a mode is `Target`.
    #[serde(default)]
    pub target_id: String,
}

impl Default for NamespaceOptions {
    fn default() -> Self {
        Self {
            network: NamespaceMode::Pod,
            pid: NamespaceMode::Container,
            ipc: NamespaceMode::Pod,
            user: None,
            target_id: String::new(),
        }
    }
}

/// Source: CRI `UserNamespace`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespace {
    /// The ranges of user IDs.
    pub uids: Vec<IdMapping>,
    /// The ranges of group IDs.
    pub gids: Vec<IdMapping>,
}

/// Source: CRI `IDMapping`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMapping {
    /// The first ID on the host.
    pub host_id: u32,
    /// The first ID in the namespace.
    pub container_id: u32,
    /// The number of consecutive IDs.
    pub length: u32,
}

/// Source: CRI `SecurityProfile`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityProfile {
    /// No profile applies.
    #[default]
    Unconfined,
    /// The profile that comes with the runtime.
    RuntimeDefault,
    /// For seccomp, the absolute path of a profile on the node; for AppArmor, the name of a loaded profile.
    Localhost(String),
}

/// Source: CRI `DNSConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsConfig {
    /// The `nameserver` lines of the pod's `resolv.conf`.
    pub servers: Vec<String>,
    /// The domains of its `search` line.
    pub searches: Vec<String>,
    /// The words of its `options` line, such as `ndots:5`.
    pub options: Vec<String>,
}

/// The transport protocol of a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// IP protocol 6.
    #[default]
    Tcp,
    /// IP protocol 17.
    Udp,
    /// IP protocol 132.
    Sctp,
}

/// Source: CRI `PortMapping`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    /// The protocol of both ports.
    pub protocol: Protocol,
    /// The port in the pod's network namespace.
    pub container_port: u16,
    /// The port on the node; 0 if the container's port is not published.
    pub host_port: u16,
    /// Empty means all addresses of the node.
    pub host_ip: String,
}

/// Source: CRI `ContainerMetadata`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMetadata {
    /// The container's name in the pod's spec.
    pub name: String,
    /// Restart count within the pod.
    pub attempt: u32,
}

/// Source: CRI `ContainerConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerConfig {
    /// The container's name and restart count.
    pub metadata: ContainerMetadata,
    /// The image ID returned by `pull_image` or `image_status`.
    pub image: String,
    /// The image reference from the pod spec, reported in the status.
    pub user_specified_image: String,
    /// Overrides the image's entrypoint when not empty.
    pub command: Vec<String>,
    /// Overrides the image's cmd when not empty.
    pub args: Vec<String>,
    /// Defaults to the image's working directory. Created if missing.
    pub working_dir: String,
    /// Added to the image's environment, overriding it.
    pub envs: Vec<(String, String)>,
    /// The exact values of those `envs` that are not UTF-8, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub binary_envs: BTreeMap<String, Vec<u8>>,
    /// Volumes and files, such as `/etc/hosts`.
    pub mounts: Vec<Mount>,
    /// Device files of the host that the container may use.
    pub devices: Vec<Device>,
    /// Qualified names of CDI devices, such as `vendor.com/gpu=0`.
    #[serde(default)]
    pub cdi_devices: Vec<String>,
    /// Opaque to the runtime, which returns them in the status. The kubelet finds its pods by them.
    pub labels: BTreeMap<String, String>,
    /// Stored and returned in the status.
    pub annotations: BTreeMap<String, String>,
    /// Log file, relative to the sandbox's `log_directory`.
    pub log_path: String,
    /// Keeps stdin open, so that clients can attach to it.
    pub stdin: bool,
    /// Closes stdin when the first attached client's input ends.
    pub stdin_once: bool,
    /// Gives the process a terminal, which merges stderr into stdout.
    pub tty: bool,
    /// Resource limits and privileges.
    pub linux: LinuxContainerConfig,
    /// Signal name (`SIGQUIT`) that replaces the image's stop signal.
    pub stop_signal: Option<String>,
}

impl ContainerConfig {
    /// Returns a configuration that has only these variables. Of two with the same name, the later one counts.
    #[must_use]
    pub fn with_envs(variables: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        let mut config = Self::default();
        for (name, value) in variables {
            config.binary_envs.remove(&name);
            let text = String::from_utf8_lossy(&value).into_owned();
            if text.as_bytes() != value {
                config.binary_envs.insert(name.clone(), value);
            }
            config.envs.push((name, text));
        }
        config
    }
}

/// Source: CRI `MountPropagation`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountPropagation {
    /// Later mounts are seen only by the side that made them (`rprivate`).
    #[default]
    Private,
    /// The container sees later mounts of the host (`rslave`).
    HostToContainer,
    /// Each side sees the other's later mounts (`rshared`).
    Bidirectional,
}

/// Source: CRI `Mount`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The mount point in the container.
    pub container_path: String,
    /// The file or directory to bind.
    pub host_path: String,
    /// Forbids writes through this mount, but not through its submounts.
    pub readonly: bool,
    /// Also makes submounts read-only (KEP-3857).
    pub recursive_read_only: bool,
    /// Whether later mounts below it cross between the host and the container.
    pub propagation: MountPropagation,
    /// Id of an image whose root file system is mounted instead of `host_path` (KEP-4639).
    pub image: Option<String>,
    /// The directory of the image to mount.
    pub image_sub_path: String,
    /// Gives the files the container's SELinux label, if it has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub selinux_relabel: bool,
    /// A missing `host_path` is an error, and is not created. CRI over gRPC has no such field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_exist: bool,
}

/// Source: CRI `Device`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Where the device appears in the container.
    pub container_path: String,
    /// The device file on the host.
    pub host_path: String,
    /// A subset of `rwm`.
    pub permissions: String,
}

/// Source: CRI `LinuxContainerConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinuxContainerConfig {
    /// Set on the container's cgroup.
    pub resources: LinuxContainerResources,
    /// The user, the privileges and the confinement.
    pub security_context: ContainerSecurityContext,
}

/// Source: CRI `LinuxContainerSecurityContext`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerSecurityContext {
    /// Added to the default set, by name such as `NET_ADMIN`, or `ALL`.
    pub add_capabilities: Vec<String>,
    /// Removed from the default set, by name or `ALL`.
    pub drop_capabilities: Vec<String>,
    /// Gives all capabilities and the host's devices.
    pub privileged: bool,
    /// The UID. With `None`, `run_as_username` or the image decides.
    pub run_as_user: Option<i64>,
    /// The GID. With `None`, the user's primary group applies.
    pub run_as_group: Option<i64>,
    /// Resolved in the image's `/etc/passwd`.
    pub run_as_username: Option<String>,
    /// Mounts the root file system read-only. Other mounts are not affected.
    pub readonly_rootfs: bool,
    /// GIDs in addition to the primary one.
    pub supplemental_groups: Vec<i64>,
    /// `Strict`: groups of the image's `/etc/group` are not added (KEP-3619).
    pub supplemental_groups_strict: bool,
    /// Keeps setuid programs and file capabilities from raising privileges.
    pub no_new_privs: bool,
    /// Paths that are hidden, such as `/proc/kcore`.
    pub masked_paths: Vec<String>,
    /// Paths that are made read-only, such as `/proc/sys`.
    pub readonly_paths: Vec<String>,
    /// The system call filter.
    pub seccomp: SecurityProfile,
    /// `None` selects the default profile on hosts with AppArmor, and none elsewhere.
    #[serde(default)]
    pub apparmor: Option<SecurityProfile>,
    /// Changes to the SELinux label of the sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux: Option<SeLinuxOptions>,
    /// Which namespaces the container shares, and with whom.
    pub namespaces: NamespaceOptions,
}

/// Resource limits. Zero or empty fields are unset. Source: CRI `LinuxContainerResources`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinuxContainerResources {
    /// Microseconds.
    pub cpu_period: u64,
    /// Microseconds in each period; 0: no limit.
    pub cpu_quota: i64,
    /// 2 to 262144 (cgroup v1 scale).
    pub cpu_shares: u64,
    /// Bytes; 0: no limit.
    pub memory_limit: i64,
    /// From -1000 to 1000. The kernel's OOM killer prefers higher values.
    pub oom_score_adj: i32,
    /// The allowed CPUs, such as `0-3,6`.
    pub cpuset_cpus: String,
    /// The allowed NUMA nodes, such as `0-1`.
    pub cpuset_mems: String,
    /// Maximum number of processes and threads.
    pub pids_limit: i64,
    /// Page size (`2MB`) and limit in bytes.
    pub hugepage_limits: Vec<(String, u64)>,
    /// Additional cgroup v2 files and their values.
    pub unified: BTreeMap<String, String>,
}

/// Credentials for one registry. Source: CRI `AuthConfig`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthConfig {
    /// For basic authentication, at the registry or its token service.
    pub username: String,
    /// The password of `username`.
    pub password: String,
    /// Exchanged for a bearer token at the registry's token service.
    pub identity_token: String,
    /// A bearer token that is sent to the registry unchanged.
    pub registry_token: String,
}

impl std::fmt::Debug for AuthConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthConfig").field("username", &self.username).finish_non_exhaustive()
    }
}

/// A command to start in a running container, and the streams that it gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecRequest {
    /// The program and its arguments. No shell is involved.
    pub command: Vec<String>,
    /// Whether the command has a terminal, which merges stderr into stdout.
    pub tty: bool,
    /// Whether the client sends input.
    pub stdin: bool,
    /// Whether the client receives stdout.
    pub stdout: bool,
    /// Whether the client receives stderr.
    pub stderr: bool,
}

/// The streams of a container's first process to attach to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AttachRequest {
    /// Whether the container has a terminal.
    pub tty: bool,
    /// Whether the client sends input.
    pub stdin: bool,
    /// Whether the client receives stdout.
    pub stdout: bool,
    /// Whether the client receives stderr.
    pub stderr: bool,
}

/// Describes a sandbox to the pod network. Source: CNI runtime configuration with `portMappings`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetworkRequest {
    /// The ID of the pod's sandbox.
    pub sandbox_id: String,
    /// The name of the pod.
    pub pod_name: String,
    /// The namespace of the pod.
    pub pod_namespace: String,
    /// The UID of the pod.
    pub pod_uid: String,
    /// The bind mount of the network namespace: `/run/netns/<name>`.
    pub netns_path: String,
    /// Ports of the host that are forwarded to the pod.
    pub port_mappings: Vec<PortMapping>,
    /// The sandbox's addresses; empty before the first setup.
    pub ips: Vec<String>,
    /// The pod's annotations, among them its bandwidth limits.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    /// The pod's cgroup; empty if unknown.
    #[serde(default)]
    pub cgroup_parent: String,
    /// The pod's resolver configuration.
    #[serde(default)]
    pub dns_config: Option<DnsConfig>,
}

/// The result of connecting a sandbox to the pod network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetworkStatus {
    /// Addresses without prefix length, the primary one first.
    pub ips: Vec<String>,
}
