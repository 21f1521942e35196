//! What was decided for each Service port, for the modes that do not use the table alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_nft::Proto;
use ipnet::IpNet;

use crate::endpoints::PortEndpoints;
use crate::service::{PortView, ServiceView};

/// One port of a Service, with its selected endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// `namespace/name:port`, or `namespace/name` for an unnamed port.
    pub(crate) name: String,
    pub(crate) protocol: Proto,
    pub(crate) port: u16,
    pub(crate) node_port: Option<u16>,
    /// The addresses at which a program of the host has the node port.
    pub(crate) listeners: Vec<IpAddr>,
    pub(crate) is_closed_on_loopback: bool,
    pub(crate) cluster_ip: IpAddr,
    pub(crate) external_ips: Vec<IpAddr>,
    /// Those of `external_ips` that this node has.
    pub(crate) own_external_ips: Vec<IpAddr>,
    pub(crate) load_balancer_ips: Vec<IpAddr>,
    /// The clients that may use the load balancer's addresses; empty allows all.
    pub(crate) source_ranges: Vec<IpNet>,
    pub(crate) affinity_seconds: Option<u32>,
    pub(crate) internal_local: bool,
    pub(crate) external_local: bool,
    /// The endpoints for the traffic policies Cluster and Local.
    pub(crate) cluster: Vec<SocketAddr>,
    pub(crate) local: Vec<SocketAddr>,
}

impl ServicePort {
    pub(crate) fn new(service: &ServiceView, port: &PortView, selected: PortEndpoints) -> ServicePort {
        let separator = if port.name.is_empty() { "" } else { ":" };
        let allows_all = service.source_ranges.iter().any(|net| net.prefix_len() == 0);
        ServicePort {
            name: format!("{}{separator}{}", service.name, port.name),
            protocol: port.protocol,
            port: port.port,
            node_port: port.node_port,
            listeners: port.listeners.clone(),
            is_closed_on_loopback: port.is_closed_on_loopback,
            cluster_ip: service.cluster_ip,
            external_ips: service.external_ips.clone(),
            own_external_ips: service.own_external_ips.clone(),
            load_balancer_ips: service.load_balancer_ips.clone(),
            source_ranges: if allows_all { Vec::new() } else { service.source_ranges.clone() },
            affinity_seconds: service.affinity_seconds,
            internal_local: service.internal_local,
            external_local: service.external_local,
            cluster: selected.cluster,
            local: selected.local,
        }
    }

    pub(crate) fn endpoints(&self, local: bool) -> &[SocketAddr] {
        if local { &self.local } else { &self.cluster }
    }

    pub(crate) fn external_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.external_ips.iter().chain(&self.load_balancer_ips).copied()
    }
}

/// Gives each external address and node port to the first port that claims it. None may be a ClusterIP.
pub(crate) fn without_conflicts(mut ports: Vec<ServicePort>) -> Vec<ServicePort> {
    let cluster_ips: BTreeSet<IpAddr> = ports.iter().map(|port| port.cluster_ip).collect();
    let mut taken = BTreeSet::new();
    for port in &mut ports {
        let protocol = port.protocol;
        let number = port.port;
        // Load balancer addresses first, so that source ranges apply to an address that is listed twice.
        for addresses in [&mut port.load_balancer_ips, &mut port.external_ips] {
            addresses.retain(|ip| !cluster_ips.contains(ip) && taken.insert((Some(*ip), protocol, number)));
        }
        port.node_port = port.node_port.filter(|number| taken.insert((None, protocol, *number)));
    }
    ports
}
