//! Request types: the configuration of sandboxes and containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Identity of a sandbox. Source: CRI `PodSandboxMetadata`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSandboxMetadata {
    pub name: String,
    pub uid: String,
    pub namespace: String,
    /// Number of earlier sandboxes of the same pod.
    pub attempt: u32,
}

/// Source: CRI `PodSandboxConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PodSandboxConfig {
    pub metadata: PodSandboxMetadata,
    /// Empty for `hostNetwork` pods.
    pub hostname: String,
    /// Absolute path of the directory for the pod's container logs.
    pub log_directory: String,
    /// `None` uses the host's `/etc/resolv.conf`.
    pub dns_config: Option<DnsConfig>,
    pub port_mappings: Vec<PortMapping>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub linux: LinuxPodSandboxConfig,
}

/// Source: CRI `LinuxPodSandboxConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinuxPodSandboxConfig {
    /// Cgroup of the pod, from the root of the hierarchy: `/coracle/burstable/pod<uid>`.
    pub cgroup_parent: String,
    pub security_context: SandboxSecurityContext,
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
    pub namespaces: NamespaceOptions,
    pub run_as_user: Option<i64>,
    pub run_as_group: Option<i64>,
    pub supplemental_groups: Vec<i64>,
    pub privileged: bool,
    pub seccomp: SecurityProfile,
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
    pub network: NamespaceMode,
    /// `Container` by default; `Pod` with `shareProcessNamespace`.
    pub pid: NamespaceMode,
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
    pub uids: Vec<IdMapping>,
    pub gids: Vec<IdMapping>,
}

/// Source: CRI `IDMapping`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMapping {
    pub host_id: u32,
    pub container_id: u32,
    pub length: u32,
}

/// Source: CRI `SecurityProfile`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityProfile {
    #[default]
    Unconfined,
    RuntimeDefault,
    /// For seccomp, the absolute path of a profile on the node; for AppArmor, the name of a loaded profile.
    Localhost(String),
}

/// Source: CRI `DNSConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsConfig {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// Source: CRI `PortMapping`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    pub protocol: Protocol,
    pub container_port: u16,
    pub host_port: u16,
    /// Empty means all addresses of the node.
    pub host_ip: String,
}

/// Source: CRI `ContainerMetadata`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMetadata {
    pub name: String,
    /// Restart count within the pod.
    pub attempt: u32,
}

/// Source: CRI `ContainerConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerConfig {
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
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    /// Qualified names of CDI devices, such as `vendor.com/gpu=0`.
    #[serde(default)]
    pub cdi_devices: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Log file, relative to the sandbox's `log_directory`.
    pub log_path: String,
    pub stdin: bool,
    pub stdin_once: bool,
    pub tty: bool,
    pub linux: LinuxContainerConfig,
    /// Signal name (`SIGQUIT`) that replaces the image's stop signal.
    pub stop_signal: Option<String>,
}

/// Source: CRI `MountPropagation`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountPropagation {
    #[default]
    Private,
    HostToContainer,
    Bidirectional,
}

/// Source: CRI `Mount`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub container_path: String,
    pub host_path: String,
    pub readonly: bool,
    /// Also makes submounts read-only (KEP-3857).
    pub recursive_read_only: bool,
    pub propagation: MountPropagation,
    /// Id of an image whose root file system is mounted instead of `host_path` (KEP-4639).
    pub image: Option<String>,
    /// The directory of the image to mount.
    pub image_sub_path: String,
}

/// Source: CRI `Device`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub container_path: String,
    pub host_path: String,
    /// A subset of `rwm`.
    pub permissions: String,
}

/// Source: CRI `LinuxContainerConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinuxContainerConfig {
    pub resources: LinuxContainerResources,
    pub security_context: ContainerSecurityContext,
}

/// Source: CRI `LinuxContainerSecurityContext`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerSecurityContext {
    pub add_capabilities: Vec<String>,
    pub drop_capabilities: Vec<String>,
    pub privileged: bool,
    pub run_as_user: Option<i64>,
    pub run_as_group: Option<i64>,
    /// Resolved in the image's `/etc/passwd`.
    pub run_as_username: Option<String>,
    pub readonly_rootfs: bool,
    pub supplemental_groups: Vec<i64>,
    /// `Strict`: groups of the image's `/etc/group` are not added (KEP-3619).
    pub supplemental_groups_strict: bool,
    pub no_new_privs: bool,
    pub masked_paths: Vec<String>,
    pub readonly_paths: Vec<String>,
    pub seccomp: SecurityProfile,
    /// `None` selects the default profile on hosts with AppArmor, and none elsewhere.
    #[serde(default)]
    pub apparmor: Option<SecurityProfile>,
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
    pub oom_score_adj: i32,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub pids_limit: i64,
    /// Page size (`2MB`) and limit in bytes.
    pub hugepage_limits: Vec<(String, u64)>,
    /// Additional cgroup v2 files and their values.
    pub unified: BTreeMap<String, String>,
}

/// Credentials for one registry. Source: CRI `AuthConfig`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthConfig {
    pub username: String,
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

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecRequest {
    pub command: Vec<String>,
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AttachRequest {
    /// Whether the container has a terminal.
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

/// Describes a sandbox to the pod network. Source: CNI runtime configuration with `portMappings`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetworkRequest {
    pub sandbox_id: String,
    pub pod_name: String,
    pub pod_namespace: String,
    pub pod_uid: String,
    /// The bind mount of the network namespace: `/run/netns/<name>`.
    pub netns_path: String,
    pub port_mappings: Vec<PortMapping>,
    /// The sandbox's addresses; empty before the first setup.
    pub ips: Vec<String>,
    /// The pod's annotations, among them its bandwidth limits.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetworkStatus {
    /// Addresses without prefix length, the primary one first.
    pub ips: Vec<String>,
}
