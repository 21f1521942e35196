//! The stored state of a container. These types may only gain fields.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use coracle_host::userns::{IdMap, IdRange};
use serde::{Deserialize, Serialize};

use crate::names::short_id;
use crate::{Config, Endpoint, Error, Health, HealthStatus, Network, PortBinding, Result};

/// The number of user and group IDs in a container's user namespace.
pub(crate) const USER_NAMESPACE_IDS: u32 = 65_536;

/// A container as it was when it was loaded.
#[derive(Debug, Clone)]
pub struct Container {
    /// Its identity and settings.
    pub record: Record,
    /// Its current or last run.
    pub status: Status,
    /// The directory that holds its files.
    pub dir: PathBuf,
}

/// The identity and settings of a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// 64 random hexadecimal digits.
    pub id: String,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// The ID of its image in the store; empty for a build step.
    pub image_id: String,
    /// The settings, merged with the image's.
    pub config: Config,
    /// The host ID of the container's root, if it has a user namespace.
    pub first_host_id: Option<u32>,
    /// `None` if SELinux does not confine it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) selinux: Option<coracle_selinux::Labels>,
    pub(crate) step: Option<StepDirs>,
    /// Whether its log driver takes effect. A container of release 0.6.0 or earlier must go on starting without a receiver.
    pub(crate) sends_log: bool,
    /// 0 for a record from before there were several networks.
    pub(crate) format: u32,
}

impl Record {
    /// The format that this release writes.
    pub(crate) const FORMAT: u32 = 1;

    /// Converts a record of an earlier format.
    pub(crate) fn migrate(mut self) -> Self {
        if self.format == 0 && self.config.network == crate::NetworkMode::Bridge {
            self.config.networks = vec![Endpoint::on(crate::DEFAULT_NETWORK)];
        }
        self.format = self.format.max(Self::FORMAT);
        self
    }

    /// Returns the names that the container has on a user-defined network, its own first.
    #[must_use]
    pub fn dns_names(&self, endpoint: &Endpoint) -> Vec<String> {
        let Config { name, hostname, domainname, .. } = &self.config;
        let full = (!domainname.is_empty()).then(|| format!("{hostname}.{domainname}"));
        let others = [short_id(&self.id).to_owned(), hostname.clone()].into_iter().chain(full);
        let mut names = vec![name.clone()];
        for name in endpoint.aliases.iter().cloned().chain(others) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

/// The overlay of a build step, which has no image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StepDirs {
    pub layers: Vec<PathBuf>,
    pub upper: PathBuf,
    pub work: PathBuf,
}

/// Where a container is in its life.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// It has never been started.
    #[default]
    Created,
    /// Its first process is alive.
    Running,
    /// Never stored: the cgroup knows it.
    Paused,
    /// Waiting to be started again.
    Restarting,
    /// It has run, and stays stopped until it is started again.
    Exited,
}

impl Phase {
    /// Returns whether the container has a monitor.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }

    /// Returns whether the container has processes.
    #[must_use]
    pub fn has_processes(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }

    /// Returns the name that `inspect` prints.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
        }
    }
}

/// The current or last run of a container. Times are nanoseconds since the epoch, or 0.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Whether it runs.
    pub phase: Phase,
    /// The host's ID of its first process while it has one, otherwise 0.
    pub pid: i32,
    pub(crate) shim_pid: i32,
    /// Of the last run: 128 + signal for a killed process, and 255 if the exit was not observed.
    pub exit_code: i32,
    /// Whether the kernel killed a process of the last run for lack of memory.
    pub oom_killed: bool,
    /// Why it could not start or its exit is unknown; otherwise empty.
    pub error: String,
    /// When the current or last run began.
    pub started_at: i64,
    /// When the last run ended.
    pub finished_at: i64,
    /// How often the restart policy has started it again.
    pub restart_count: u32,
    /// Its IPv4 address on its first network, while it runs.
    pub address: Option<Address>,
    /// Its interfaces, while it runs.
    pub attachments: Vec<Attachment>,
    /// Set if it has a health check and has been started.
    pub health: Option<Health>,
    /// Whether the last run was ended by the host's shutdown or its monitor's death, and no user has stopped it since.
    pub interrupted: bool,
    /// The host's boot in which it was last started.
    pub(crate) boot_id: String,
    /// The published ports, with the host ports that were chosen.
    pub ports: Vec<PortBinding>,
    /// The IPv6 side of those that name no address.
    pub implied_ports: Vec<PortBinding>,
    /// Set while it runs. Without it, the commands of release 0.8.0 would not connect it to a macvlan network.
    pub(crate) knows_network_options: bool,
}

impl Status {
    /// Records the end of a run.
    pub(crate) fn end(&mut self, phase: Phase, exit_code: i32) {
        let finished_at = coracle_host::info::now_nanos();
        let Self { started_at, restart_count, .. } = *self;
        let health = self.health.take().map(|health| Health { status: HealthStatus::Unhealthy, ..health });
        let boot_id = std::mem::take(&mut self.boot_id);
        *self = Self { phase, exit_code, started_at, finished_at, restart_count, health, boot_id, ..Self::default() };
    }
}

/// The interface of a running container on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attachment {
    /// The network's name.
    pub network: String,
    /// The name in the container, such as `eth0`.
    pub interface: String,
    /// Its MAC address.
    pub mac: [u8; 6],
    /// The IPv4 address, followed by the IPv6 address if the network has those.
    pub addresses: Vec<InterfaceAddress>,
}

impl Attachment {
    pub(crate) fn new(network: &Network, interface: String, addresses: Vec<InterfaceAddress>) -> Self {
        let attachment = Self { network: network.config.name.clone(), interface, mac: [0; 6], addresses };
        Self { mac: attachment.ipv4().map(|address| address.mac()).unwrap_or_default(), ..attachment }
    }

    /// Returns the interface of a container that an earlier release has started.
    pub(crate) fn of_default(address: Address) -> Self {
        let Address { ip, gateway, prefix_len } = address;
        let addresses = vec![InterfaceAddress { ip: ip.into(), gateway: gateway.into(), prefix_len }];
        Self { network: crate::DEFAULT_NETWORK.into(), interface: "eth0".into(), mac: address.mac(), addresses }
    }

    /// Returns the IPv4 address.
    #[must_use]
    pub fn ipv4(&self) -> Option<Address> {
        self.addresses.iter().find_map(|address| match (address.ip, address.gateway) {
            (IpAddr::V4(ip), IpAddr::V4(gateway)) => Some(Address { ip, gateway, prefix_len: address.prefix_len }),
            _ => None,
        })
    }

    /// Returns the IPv6 address.
    #[must_use]
    pub fn ipv6(&self) -> Option<InterfaceAddress> {
        self.addresses.iter().copied().find(|address| address.ip.is_ipv6())
    }
}

/// An address of either family on a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAddress {
    /// The container's own address.
    pub ip: IpAddr,
    /// The bridge's address.
    pub gateway: IpAddr,
    /// The prefix length of the subnet.
    pub prefix_len: u8,
}

/// A container's IPv4 address on a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The container's own address.
    pub ip: Ipv4Addr,
    /// The bridge's address, at which the container reaches the host.
    pub gateway: Ipv4Addr,
    /// The prefix length of the bridge's network.
    pub prefix_len: u8,
}

impl Address {
    /// Derived from the IP address, so that no neighbor entry goes stale when that is reused.
    #[must_use]
    pub fn mac(&self) -> [u8; 6] {
        let [a, b, c, d] = self.ip.octets();
        [0x02, 0x42, a, b, c, d]
    }
}

impl Container {
    /// Returns the 64 hex digits that identify the container.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.record.id
    }

    /// Returns the container's settings, merged with its image's.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.record.config
    }

    /// Returns the directory of the writable layer.
    #[must_use]
    pub fn upper_dir(&self) -> PathBuf {
        self.record.step.as_ref().map_or_else(|| self.dir.join("upper"), |step| step.upper.clone())
    }

    /// Fails unless the container has processes that are not paused.
    pub fn require_running(&self) -> Result<()> {
        let problem = match self.status.phase {
            Phase::Running => return Ok(()),
            Phase::Paused => "is paused: unpause it first",
            Phase::Restarting => "is restarting: wait until it is running",
            Phase::Created | Phase::Exited => "is not running",
        };
        Err(self.conflict(problem))
    }

    pub(crate) fn conflict(&self, problem: &str) -> Error {
        Error::Conflict(format!("container {} {problem}", self.config().name))
    }

    pub(crate) fn id_map(&self) -> Option<IdMap> {
        let ranges = vec![IdRange { inside: 0, outside: self.record.first_host_id?, length: USER_NAMESPACE_IDS }];
        Some(IdMap { uids: ranges.clone(), gids: ranges })
    }
}
