//! Estimates the memory that the rules of a Service take in the proxy and the kernel, and limits it for each namespace.

use std::collections::BTreeMap;

use crate::service::{PortView, ServiceView};
use crate::{Mode, ServiceName};

/// The chains of a port.
const PORT_BYTES: usize = 4 << 10;
/// An address, a source range or an endpoint in an nftables table.
const ELEMENT_BYTES: usize = 1 << 10;
/// The same with iptables, where it takes up to a chain and three rules with comments.
const IPTABLES_BYTES: usize = 8 << 10;
/// An endpoint of one virtual server, with its counters for each processor.
const REAL_SERVER_BYTES: usize = 2 << 10;
/// An endpoint with session affinity: its rules, its chain and its set. Clients are traffic, and are not counted.
const AFFINITY_BYTES: usize = 12 << 10;
/// The kernel's time to add sets grows with the square of their number, so a large node allows no more than these.
const AFFINITY_SETS_MAX: usize = 16_384;
const NAMESPACE_BYTES_MAX: usize = 512 << 20;
/// IPVS has a virtual server for a node port on each address of the host.
const HOST_ADDRESSES: usize = 4;
/// Larger Services leave a quarter of the limit to the others.
const SMALL_SERVICE_BYTES_MAX: usize = 256 << 10;

/// Returns the limit for the rules of one namespace and IP family on a node with this much memory.
pub fn namespace_bytes_max(memory_bytes: u64) -> usize {
    (memory_bytes / 16).min(NAMESPACE_BYTES_MAX as u64) as usize
}

pub(crate) fn port_bytes(
    mode: Mode,
    uses_ipvs: bool,
    service: &ServiceView,
    port: &PortView,
    endpoints: usize,
    room: Room,
) -> usize {
    let external = service.external_ips.len() + service.load_balancer_ips.len();
    let frontends = 1 + external + port.node_port.map_or(0, |_| HOST_ADDRESSES);
    let element_bytes = if mode == Mode::Iptables { IPTABLES_BYTES } else { ELEMENT_BYTES };
    let servers = if mode == Mode::Ipvs { frontends * (1 + endpoints) * REAL_SERVER_BYTES } else { 0 };

    // IPVS remembers clients itself, but some traffic to external addresses bypasses it.
    let has_sets = service.affinity_seconds.is_some() && (!uses_ipvs || frontends > 1);
    let endpoint_bytes = if has_sets { room.affinity_bytes } else { element_bytes };
    PORT_BYTES + servers + (frontends + service.source_ranges.len()) * element_bytes + endpoints * endpoint_bytes
}

/// What one Service may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    pub(crate) bytes: usize,
    /// What an endpoint with session affinity counts as.
    affinity_bytes: usize,
}

/// What the Services of each namespace take.
#[derive(Debug, Clone)]
pub(crate) struct Accounts {
    pub(crate) bytes_max: usize,
    used: BTreeMap<String, usize>,
    /// The Services that lack a port because of the limit.
    waiting: BTreeMap<ServiceName, Usage>,
}

/// What one Service takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: usize,
    /// What it would take with the first port that did not fit; 0 if all did.
    pub(crate) wanted_bytes: usize,
}

impl Accounts {
    pub(crate) fn unlimited() -> Accounts {
        Accounts { bytes_max: usize::MAX, used: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, name: &ServiceName, usage: Usage) {
        if usage.bytes > 0 {
            *self.used.entry(name.namespace.clone()).or_default() += usage.bytes;
        }
        if usage.wanted_bytes > 0 {
            self.waiting.insert(name.clone(), usage);
        }
    }

    pub(crate) fn remove(&mut self, name: &ServiceName, usage: Usage) {
        self.waiting.remove(name);
        let Some(used) = self.used.get_mut(&name.namespace) else { return };
        *used -= usage.bytes;
        if *used == 0 {
            self.used.remove(&name.namespace);
        }
    }

    /// Returns what a Service that is not counted yet may take.
    pub(crate) fn room_for(&self, name: &ServiceName) -> Room {
        let affinity_bytes = AFFINITY_BYTES.max(self.bytes_max.min(NAMESPACE_BYTES_MAX) / AFFINITY_SETS_MAX);

        // The users of `default` must not cut the cluster off from its API.
        if name.namespace == "default" && name.name == "kubernetes" {
            return Room { bytes: usize::MAX, affinity_bytes };
        }
        Room { bytes: self.room_beside(self.used.get(&name.namespace).copied().unwrap_or(0)), affinity_bytes }
    }

    /// Returns the waiting Services of a namespace whose next port fits now.
    pub(crate) fn with_room(&self, namespace: &str) -> Vec<ServiceName> {
        let mut used = self.used.get(namespace).copied().unwrap_or(0);
        let mut names = Vec::new();
        let waiting = self.waiting.range(ServiceName::new(namespace, "")..);
        for (name, usage) in waiting.take_while(|(name, _)| name.namespace == namespace) {
            if usage.wanted_bytes <= self.room_beside(used - usage.bytes) {
                used += usage.wanted_bytes - usage.bytes;
                names.push(name.clone());
            }
        }
        names
    }

    fn room_beside(&self, used: usize) -> usize {
        let if_small = self.bytes_max.saturating_sub(used).min(SMALL_SERVICE_BYTES_MAX);
        (self.bytes_max / 4 * 3).saturating_sub(used).max(if_small)
    }
}
