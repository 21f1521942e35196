//! The processes and resource usage of a container.

use std::time::Duration;

use coracle_cri::InterfaceStats;
use coracle_host::info;

use crate::{Container, Engine, NetworkMode, Result};

/// The counters of a container's current run. All are zero if it has no processes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// CPU time in user and kernel mode.
    pub cpu: Duration,
    /// The working set, in bytes.
    pub memory: u64,
    /// The host's memory if the container has no limit.
    pub memory_limit: u64,
    /// Bytes that came in from the network.
    pub received_bytes: u64,
    /// Bytes that went out to the network.
    pub sent_bytes: u64,
    /// Bytes read from block devices.
    pub read_bytes: u64,
    /// Bytes written to block devices.
    pub written_bytes: u64,
    /// The number of processes and threads.
    pub threads: u64,
}

/// The kernel's counters of a container that has processes.
#[derive(Debug, Clone)]
pub struct Counters {
    /// Those of its cgroup.
    pub cgroup: coracle_host::cgroup::stats::Stats,
    /// Those of its own network interfaces, except loopback.
    pub interfaces: Vec<InterfaceStats>,
    /// In bytes; the host's memory if the container has no limit.
    pub memory_limit: u64,
}

impl Engine {
    /// Returns the host's PIDs of the container's processes.
    pub fn pids(&self, container: &Container) -> Result<Vec<i32>> {
        if !container.status.phase.has_processes() {
            container.require_running()?;
        }
        Ok(self.cgroups()?.group(&self.cgroup_path(container.id()))?.pids())
    }

    /// Reads the container's counters from the kernel. Returns `None` if it has no processes.
    pub fn counters(&self, container: &Container) -> Result<Option<Counters>> {
        if !container.status.phase.has_processes() {
            return Ok(None);
        }
        let cgroup = self.cgroups()?.group(&self.cgroup_path(container.id()))?.stats();
        let table = std::fs::read_to_string(format!("/proc/{}/net/dev", container.status.pid)).ok();
        let table = table.filter(|_| container.config().network != NetworkMode::Host);
        let mut interfaces = table.as_deref().map(InterfaceStats::parse_all).unwrap_or_default();
        interfaces.retain(|interface| interface.name != "lo");
        let limit = Some(container.config().resources.memory).filter(|limit| *limit > 0);
        Ok(Some(Counters { cgroup, interfaces, memory_limit: limit.unwrap_or_else(|| info::machine().memory) }))
    }

    /// Returns the totals of [`Self::counters`].
    pub fn usage(&self, container: &Container) -> Result<Usage> {
        let Some(Counters { cgroup: stats, interfaces, memory_limit }) = self.counters(container)? else {
            return Ok(Usage::default());
        };
        Ok(Usage {
            cpu: stats.cpu.total.unwrap_or_default(),
            memory: stats.memory.working_set().unwrap_or(0),
            memory_limit,
            received_bytes: interfaces.iter().map(|interface| interface.receive.bytes).sum(),
            sent_bytes: interfaces.iter().map(|interface| interface.transmit.bytes).sum(),
            read_bytes: stats.io.values().map(|io| io.read_bytes).sum(),
            written_bytes: stats.io.values().map(|io| io.write_bytes).sum(),
            threads: stats.threads.unwrap_or(0),
        })
    }
}
