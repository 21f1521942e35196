//! The stored state of a container. These types may only gain fields.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use coracle_host::userns::{IdMap, IdRange};
use serde::{Deserialize, Serialize};

use crate::{Config, Error, PortBinding, Result};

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

/// What never changes after a container is created.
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
    pub(crate) step: Option<StepDirs>,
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
    /// Set while it runs on the engine's bridge.
    pub address: Option<Address>,
    /// The published ports, with the host ports that were chosen.
    pub ports: Vec<PortBinding>,
}

impl Status {
    /// Records the end of a run.
    pub(crate) fn end(&mut self, phase: Phase, exit_code: i32) {
        let finished_at = coracle_host::info::now_nanos();
        let Self { started_at, restart_count, .. } = *self;
        *self = Self { phase, exit_code, started_at, finished_at, restart_count, ..Self::default() };
    }
}

/// A container's address on the engine's bridge.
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

    /// Returns the file that holds the container's output, in the CRI's format.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("container.log")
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
