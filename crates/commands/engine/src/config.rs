//! The configuration of a container. It is stored, so these types may only gain fields.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;

use coracle_host::cgroup::IoLimitKind;
use serde::{Deserialize, Serialize};

/// How long a container may take to exit after its stop signal, unless configured otherwise.
const STOP_SECONDS_DEFAULT: i64 = 10;

/// The address of an entry in `/etc/hosts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostAddress {
    Ip(IpAddr),
    /// The address at which the container reaches the host, which is known only when it starts.
    HostGateway,
}

impl FromStr for HostAddress {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        if text == "host-gateway" { Ok(Self::HostGateway) } else { text.trim_matches(['[', ']']).parse().map(Self::Ip) }
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => write!(formatter, "{ip}"),
            Self::HostGateway => formatter.write_str("host-gateway"),
        }
    }
}

impl TryFrom<String> for HostAddress {
    type Error = AddrParseError;

    fn try_from(text: String) -> Result<Self, AddrParseError> {
        text.parse()
    }
}

impl From<HostAddress> for String {
    fn from(address: HostAddress) -> Self {
        address.to_string()
    }
}

/// The settings of a container. When it is created, empty fields are filled in from the image.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    pub name: String,
    /// The image as the user named it.
    pub image: String,
    /// `Some` replaces the image's entrypoint and drops its command.
    pub entrypoint: Option<Vec<String>>,
    pub command: Vec<String>,
    /// `NAME=value` entries.
    pub environment: Vec<String>,
    /// `user[:group]`.
    pub user: String,
    pub groups: Vec<String>,
    pub working_dir: String,
    pub hostname: String,
    pub labels: BTreeMap<String, String>,
    pub tty: bool,
    pub open_stdin: bool,
    /// Closes stdin when the first attached client does.
    pub stdin_once: bool,
    pub auto_remove: bool,
    pub restart: RestartPolicy,
    pub stop_signal: String,
    /// Seconds; negative to wait forever.
    pub stop_timeout: Option<i64>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    pub network: NetworkMode,
    /// `port/protocol` entries.
    pub exposed_ports: BTreeSet<String>,
    pub ports: Vec<PortBinding>,
    pub publish_all: bool,
    pub dns: Dns,
    pub extra_hosts: Vec<(String, HostAddress)>,
    pub sysctls: BTreeMap<String, String>,
    pub shm_size: Option<u64>,
    pub resources: Resources,
    pub security: Security,
}

impl Config {
    /// Returns the entrypoint followed by the command.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        self.entrypoint.iter().flatten().chain(&self.command).cloned().collect()
    }

    pub(crate) fn stop_signal_number(&self) -> i32 {
        crate::signal_number(&self.stop_signal).unwrap_or(libc::SIGTERM)
    }

    /// Returns the grace period, which `seconds` overrides. `None` is unlimited.
    pub(crate) fn stop_seconds(&self, seconds: Option<i64>) -> Option<u64> {
        u64::try_from(seconds.or(self.stop_timeout).unwrap_or(STOP_SECONDS_DEFAULT)).ok()
    }

    pub(crate) fn volume_names(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => Some(name.as_str()),
            _ => None,
        })
    }
}

/// When a container is started again after it exits by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    #[default]
    No,
    Always,
    UnlessStopped,
    /// After a non-zero exit code, at most this often; 0 is unlimited.
    OnFailure(u32),
}

impl RestartPolicy {
    /// Returns the name that `--restart` takes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Always => "always",
            Self::UnlessStopped => "unless-stopped",
            Self::OnFailure(_) => "on-failure",
        }
    }
}

/// A mount in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub source: MountSource,
    pub target: PathBuf,
    pub read_only: bool,
}

/// What a [`Mount`] mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// An existing file or directory of the host.
    Bind(PathBuf),
    /// A volume, which is created if it is missing. An empty name requests an anonymous one. With `populate`, an empty
    /// volume is filled with the image's files.
    Volume {
        name: String,
        populate: bool,
    },
    Tmpfs {
        size: Option<u64>,
        mode: Option<u32>,
        exec: bool,
    },
}

/// A device of the host that the container may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub source: String,
    pub target: String,
    /// A subset of `rwm`.
    pub permissions: String,
}

/// The network namespace of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkMode {
    /// Its own, with an address on the engine's bridge.
    #[default]
    Bridge,
    Host,
    /// Its own, with only a loopback interface.
    None,
    /// That of another container.
    Container(String),
}

impl fmt::Display for NetworkMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge => formatter.write_str("bridge"),
            Self::Host => formatter.write_str("host"),
            Self::None => formatter.write_str("none"),
            Self::Container(id) => write!(formatter, "container:{id}"),
        }
    }
}

/// The protocol of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Self::Tcp { "tcp" } else { "udp" })
    }
}

/// A port of the host that is forwarded to the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortBinding {
    pub container_port: u16,
    pub protocol: Protocol,
    /// Unspecified for every address of the host.
    pub host_ip: Ipv4Addr,
    /// 0 for any free port.
    pub host_port: u16,
}

impl PortBinding {
    /// Returns the container's side, such as `80/tcp`.
    #[must_use]
    pub fn exposed_port(&self) -> String {
        format!("{}/{}", self.container_port, self.protocol)
    }
}

/// Replacements for parts of the host's `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dns {
    pub servers: Vec<IpAddr>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

/// Resource limits. Zero and empty fields are unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub memory: u64,
    /// Memory plus swap; -1 for unlimited swap.
    pub memory_swap: i64,
    pub memory_reservation: u64,
    /// Billionths of a CPU, as an alternative to a period and quota.
    pub nano_cpus: u64,
    pub cpu_period: u64,
    pub cpu_quota: i64,
    pub cpu_shares: u64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub pids: i64,
    pub io_weight: u16,
    pub io_rates: Vec<IoRate>,
    pub oom_score_adj: i32,
}

/// A rate limit on a block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoRate {
    pub kind: IoLimitKind,
    pub device: PathBuf,
    pub rate: u64,
}

/// Privileges and isolation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    pub privileged: bool,
    pub read_only: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub no_new_privileges: bool,
    pub seccomp: Seccomp,
    /// The name of a loaded profile, or `unconfined`.
    pub apparmor: Option<String>,
    pub user_namespace: bool,
    pub host_pid: bool,
    pub host_ipc: bool,
}

/// The system call filter of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    #[default]
    Default,
    Unconfined,
    /// The absolute path of a profile.
    File(String),
}
