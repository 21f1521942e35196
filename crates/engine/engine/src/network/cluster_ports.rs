//! The ports of the host that clusters forward. No socket reserves them, so binding one does not fail.

use std::net::IpAddr;

use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::{Family, Proto};
use coracle_plan_network::iptables::{DESTINATION_CHAINS, external_destinations};

use crate::{PortBinding, Protocol, Result};

/// The suffix of a cluster's table, its maps of destinations, and what they are for.
const TABLES: [(&str, &[&str], &str); 2] = [
    ("-network", &coracle_network::HOST_PORT_MAPS, "the hostPort of a pod"),
    ("-proxy", &coracle_plan_network::DESTINATION_MAPS, SERVICE),
];
/// The suffix of the empty table that a proxy in iptables mode has instead.
const IPTABLES_MARKER: &str = "-proxy-iptables";
const SERVICE: &str = "a Service";

/// The host ports, node ports and load balancers of all clusters on the host.
#[derive(Default)]
pub(super) struct ClusterPorts(Vec<Forwarded>);

struct Forwarded {
    family: Family,
    /// `None` stands for every address of the host.
    address: Option<IpAddr>,
    protocol: Proto,
    port: u16,
    user: &'static str,
}

impl ClusterPorts {
    /// Reads them from the kernel, because their rules outlast a cluster's process.
    pub async fn read(host: &Kernel) -> Result<Self> {
        let local = host.addresses().await?;
        let mut all = Vec::new();
        for family in [Family::Ip, Family::Ip6] {
            for table in host.tables(family).await?.iter().filter(|table| table.starts_with("coracle")) {
                let (keys, user) = match TABLES.into_iter().find(|(suffix, ..)| table.ends_with(suffix)) {
                    Some((_, sets, user)) => {
                        let found = host.destinations(family, table, sets).await?;
                        (found.into_iter().flat_map(|(_, keys)| keys).collect(), user)
                    }
                    None if table.ends_with(IPTABLES_MARKER) => (iptables_destinations(family).await, SERVICE),
                    None => continue,
                };
                let own = keys
                    .into_iter()
                    .filter(|(address, ..)| address.is_none_or(|ip| ip.is_loopback() || local.contains(&ip)));
                all.extend(own.map(|(address, protocol, port)| Forwarded { family, address, protocol, port, user }));
            }
        }
        Ok(Self(all))
    }

    /// Returns what the binding would take its port from.
    pub fn user_of(&self, binding: &PortBinding) -> Option<&'static str> {
        let protocol = if binding.protocol == Protocol::Tcp { Proto::Tcp } else { Proto::Udp };
        let overlaps = |other: &&Forwarded| {
            let is_at_address =
                binding.host_ip.is_unspecified() || other.address.is_none_or(|ip| ip == binding.host_ip);
            let has_port = other.protocol == protocol && other.port == binding.host_port;
            has_port && other.family == Family::of(binding.host_ip) && is_at_address
        };
        self.0.iter().find(overlaps).map(|other| other.user)
    }
}

async fn iptables_destinations(family: Family) -> Vec<(Option<IpAddr>, Proto, u16)> {
    let mut all = Vec::new();
    for chain in DESTINATION_CHAINS {
        // A chain is missing until the proxy's first sync.
        let listing = coracle_host_net::iptables::list(family, "nat", chain).await;
        all.extend(listing.iter().flat_map(|listing| external_destinations(listing)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_needs_the_same_port_at_a_common_address() {
        let forwarded = |address, port| Forwarded { family: Family::Ip, address, protocol: Proto::Tcp, port, user: "" };
        let ports = ClusterPorts(vec![forwarded(None, 30080), forwarded(Some([192, 0, 2, 1].into()), 80)]);
        for (address, host_port, protocol, conflicts) in [
            ("192.0.2.2", 30080, Protocol::Tcp, true),
            ("192.0.2.2", 30080, Protocol::Udp, false),
            ("::", 30080, Protocol::Tcp, false),
            ("0.0.0.0", 80, Protocol::Tcp, true),
            ("192.0.2.2", 80, Protocol::Tcp, false),
        ] {
            let binding = PortBinding { host_port, ..PortBinding::new(80, protocol, address.parse().ok()) };
            assert_eq!(ports.user_of(&binding).is_some(), conflicts, "{address} {host_port}");
        }
    }
}
