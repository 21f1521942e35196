//! The configuration of a container. It is stored, so these types may only gain fields.

mod mount;
mod security;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use coracle_host::cgroup::IoLimitKind;
use serde::{Deserialize, Serialize};

pub use self::mount::{Mount, MountOptions, MountSource, Propagation, Relabel};
pub use self::security::{IpcMode, Seccomp, Security};
use crate::{DeviceRequest, Endpoint, Healthcheck, Ulimit};

/// How long a container may take to exit after its stop signal, unless configured otherwise.
const STOP_SECONDS_DEFAULT: i64 = 10;

/// The address of an entry in `/etc/hosts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostAddress {
    /// A fixed address.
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
    /// Unique among the engine's containers. If it is empty, one is generated.
    pub name: String,
    /// The image as the user named it.
    pub image: String,
    /// `Some` replaces the image's entrypoint and drops its command.
    pub entrypoint: Option<Vec<String>>,
    /// Follows the entrypoint, or is the whole command line if there is none.
    pub command: Vec<String>,
    /// `NAME=value` entries.
    pub environment: Vec<String>,
    /// `user[:group]`.
    pub user: String,
    /// Supplementary groups, as names or numbers.
    pub groups: Vec<String>,
    /// The directory in the container in which the command starts.
    pub working_dir: String,
    /// If it is empty, the start of the container's ID, or the name that goes with a shared network.
    pub hostname: String,
    /// The NIS domain name, which also follows the host name in `/etc/hosts`.
    pub domainname: String,
    /// Added to the image's labels.
    pub labels: BTreeMap<String, String>,
    /// Gives the process a terminal.
    pub tty: bool,
    /// Keeps stdin open, so that clients can attach to it.
    pub open_stdin: bool,
    /// Closes stdin when the first attached client does.
    pub stdin_once: bool,
    /// Removes the container and its anonymous volumes when it exits. It excludes a restart policy.
    pub auto_remove: bool,
    /// What happens when the container exits by itself.
    pub restart: RestartPolicy,
    /// A signal's name or number; empty for `SIGTERM`.
    pub stop_signal: String,
    /// Seconds; negative to wait forever.
    pub stop_timeout: Option<i64>,
    /// Each must have a target of its own.
    pub mounts: Vec<Mount>,
    /// `container[:ro]` entries, whose volumes and host paths are added to `mounts` at creation.
    pub volumes_from: Vec<String>,
    /// Device files of the host that the container may use, or directories of them.
    pub devices: Vec<Device>,
    /// GPUs and other devices that CDI specs describe.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub device_requests: Vec<DeviceRequest>,
    /// The name that was given for Docker's `--runtime`. With `nvidia`, `NVIDIA_VISIBLE_DEVICES` chooses GPUs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
    /// Further devices that it may use, such as `c 189:* rwm`.
    pub device_rules: Vec<String>,
    /// The network namespace to run in.
    pub network: NetworkMode,
    /// The networks of [`NetworkMode::Bridge`]; if there are none at creation, the default one. The first that is not internal
    /// has the default route and the published ports.
    pub networks: Vec<Endpoint>,
    /// `port/protocol` entries.
    pub exposed_ports: BTreeSet<String>,
    /// The published ports, which have an effect only with [`NetworkMode::Bridge`].
    pub ports: Vec<PortBinding>,
    /// Also publishes each other exposed port, on any free port of the host.
    pub publish_all: bool,
    /// Changes to the container's `resolv.conf`.
    pub dns: Dns,
    /// Names and addresses to add to `/etc/hosts`.
    pub extra_hosts: Vec<(String, HostAddress)>,
    /// By dotted name. Only those of the container's own namespaces are allowed.
    pub sysctls: BTreeMap<String, String>,
    /// The size of `/dev/shm` in bytes; `None` for the default.
    pub shm_size: Option<u64>,
    /// The limits of its cgroup.
    pub resources: Resources,
    /// The cgroup or the systemd slice that its cgroup is created in; empty for the engine's default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cgroup_parent: String,
    /// Its privileges and isolation.
    pub security: Security,
    /// Fields that are zero are taken from the image's check.
    pub healthcheck: Option<Healthcheck>,
    /// Runs a health check's command line; empty for `/bin/sh -c`.
    pub shell: Vec<String>,
    /// Runs the command below a process that forwards signals and reaps orphans.
    pub init: bool,
    /// Limits of each of its processes.
    pub ulimits: Vec<Ulimit>,
    /// What is kept of its output.
    pub log: LogConfig,
    /// Mounts the files of lxcfs, so that `/proc` shows the container's limits.
    pub lxcfs: bool,
    /// The anonymous volumes that were created for this container, which alone may be removed with it. `None` in a record
    /// of release 0.3.0 or earlier.
    pub own_volumes: Option<Vec<String>>,
    /// Stored for the creator, and not read by the engine.
    pub client_settings: coracle_json::Value,
}

impl Config {
    /// Returns the entrypoint followed by the command.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        self.entrypoint.iter().flatten().chain(&self.command).cloned().collect()
    }

    /// Returns the names of its networks, or else its network mode.
    #[must_use]
    pub fn network_names(&self) -> Vec<String> {
        match &self.network {
            NetworkMode::Bridge => self.networks.iter().map(|endpoint| endpoint.network.clone()).collect(),
            other => vec![other.to_string()],
        }
    }

    /// Returns Docker's `NetworkMode`: the first of [`Self::network_names`].
    #[must_use]
    pub fn network_name(&self) -> String {
        self.network_names().into_iter().next().unwrap_or_else(|| self.network.to_string())
    }

    /// Returns the size of its own `/dev/shm`.
    pub(crate) fn shm_bytes(&self) -> u64 {
        self.shm_size.unwrap_or(64 << 20)
    }

    pub(crate) fn stop_signal_number(&self) -> i32 {
        crate::signal_number(&self.stop_signal).unwrap_or(libc::SIGTERM)
    }

    /// Returns the grace period, which `seconds` overrides. `None` is unlimited.
    pub(crate) fn stop_seconds(&self, seconds: Option<i64>) -> Option<u64> {
        u64::try_from(seconds.or(self.stop_timeout).unwrap_or(STOP_SECONDS_DEFAULT)).ok()
    }

    /// Returns the names of the volumes that are mounted.
    pub fn volume_names(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => Some(name.as_str()),
            _ => None,
        })
    }
}

/// When a container is started again after it exits by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    /// Never.
    #[default]
    No,
    /// Whatever the exit code, and after a reboot even if it was stopped.
    Always,
    /// Like [`Self::Always`], but a stopped container stays stopped after a reboot.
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

/// What is kept of a container's output.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    /// The name of one of Docker's log drivers; empty for `json-file`.
    pub driver: String,
    /// The driver's options, with Docker's names.
    pub options: BTreeMap<String, String>,
}

/// A device of the host that the container may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The device file on the host.
    pub source: String,
    /// Where it appears in the container.
    pub target: String,
    /// A subset of `rwm`.
    pub permissions: String,
}

/// The network namespace of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkMode {
    /// Its own, with an address on each of [`Config::networks`].
    #[default]
    Bridge,
    /// The host's own.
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
    /// Published by default.
    Tcp,
    /// Published with the suffix `/udp`.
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
    /// The port that the container listens on.
    pub container_port: u16,
    /// The protocol of both ports.
    pub protocol: Protocol,
    /// Unspecified for every address of the host.
    pub host_ip: IpAddr,
    /// Whether the user has named no address, so that it is published for IPv6 too. `None` in a record of release 0.3.0 or
    /// earlier, for which that holds only if the container has an IPv6 address.
    #[serde(default)]
    pub dual_stack: Option<bool>,
    /// 0 for any free port.
    pub host_port: u16,
    /// If it is above `host_port`, the first free port up to this one is taken.
    #[serde(default)]
    pub host_port_last: u16,
}

impl PortBinding {
    /// Returns a binding to any free port, of `host_ip` or else of all addresses.
    #[must_use]
    pub fn new(container_port: u16, protocol: Protocol, host_ip: Option<IpAddr>) -> Self {
        let dual_stack = Some(host_ip.is_none());
        let host_ip = host_ip.map_or(Ipv4Addr::UNSPECIFIED.into(), |ip| ip.to_canonical());
        Self { container_port, protocol, host_ip, dual_stack, host_port: 0, host_port_last: 0 }
    }

    /// Returns the host's side.
    #[must_use]
    pub fn host_address(&self) -> SocketAddr {
        (self.host_ip, self.host_port).into()
    }

    /// Returns whether the user has named no address.
    pub(crate) fn is_for_any_address(&self) -> bool {
        self.dual_stack.unwrap_or_else(|| self.host_ip.is_unspecified())
    }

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
    /// If there are any, they replace the name servers.
    pub servers: Vec<IpAddr>,
    /// If there are any, they replace the search domains. `.` alone means none.
    pub searches: Vec<String>,
    /// If there are any, they replace the options.
    pub options: Vec<String>,
}

/// Resource limits. Zero and empty fields are unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// The hard limit in bytes, at least 6 MiB.
    pub memory: u64,
    /// Memory plus swap; -1 for unlimited swap.
    pub memory_swap: i64,
    /// The soft limit in bytes, which matters when the host is short of memory.
    pub memory_reservation: u64,
    /// Billionths of a CPU, as an alternative to a period and quota.
    pub nano_cpus: u64,
    /// The period of `cpu_quota`, in microseconds.
    pub cpu_period: u64,
    /// Microseconds of CPU in each period; -1 for no limit.
    pub cpu_quota: i64,
    /// The weight among other cgroups, from 2 to 262144.
    pub cpu_shares: u64,
    /// The allowed CPUs, such as `0-3,6`.
    pub cpuset_cpus: String,
    /// The allowed NUMA nodes, such as `0-1`.
    pub cpuset_mems: String,
    /// Maximum number of processes and threads.
    pub pids: i64,
    /// The weight for block IO, from 10 to 1000.
    pub io_weight: u16,
    /// Limits on single block devices.
    pub io_rates: Vec<IoRate>,
    /// From -1000 to 1000. The kernel's OOM killer prefers higher values.
    pub oom_score_adj: i32,
}

/// A rate limit on a block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoRate {
    /// What is counted.
    pub kind: IoLimitKind,
    /// The block device's file on the host.
    pub device: PathBuf,
    /// The maximum per second, in bytes or operations.
    pub rate: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_grace_period_overrides_the_containers() {
        for (of_command, of_container, expected) in [
            (None, None, Some(10)),
            (None, Some(3), Some(3)),
            (Some(0), Some(3), Some(0)),
            (None, Some(-1), None),
            (Some(5), Some(-1), Some(5)),
            (Some(-1), None, None),
        ] {
            let config = Config { stop_timeout: of_container, ..Config::default() };
            assert_eq!(config.stop_seconds(of_command), expected, "{of_command:?} {of_container:?}");
        }
    }
}
