//! What a node reports about the ports and addresses of load balancers, as an annotation of its Node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_nft::Proto;
use coracle_well_known::names;

/// Such as `tcp/22=listener,tcp/80=free,192.0.2.240=on-link`.
pub(crate) const ANNOTATION: &str = names::LOAD_BALANCER_REPORT;
/// The most ports, and the most addresses, in a report. All annotations of an object share 256 KiB.
pub(crate) const ENTRIES_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port(pub Proto, pub u16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    Free,
    /// A program listens on it at the node's address.
    Listener,
    /// The service proxy does not get it at any address that the node has.
    Reserved,
}

/// How traffic to an address of a range gets to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// By ARP or NDP.
    OnLink,
    Bgp,
    None,
}

const PORT_STATES: [(PortState, &str); 3] =
    [(PortState::Free, "free"), (PortState::Listener, "listener"), (PortState::Reserved, "reserved")];
const REACHES: [(Reach, &str); 3] = [(Reach::OnLink, "on-link"), (Reach::Bgp, "bgp"), (Reach::None, "none")];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub ports: BTreeMap<Port, PortState>,
    pub addresses: BTreeMap<IpAddr, Reach>,
}

impl Port {
    pub fn new(protocol: Option<&str>, number: i32) -> Option<Self> {
        Some(Self(Proto::parse(protocol.unwrap_or("TCP"))?, u16::try_from(number).ok().filter(|port| *port > 0)?))
    }

    fn parse(text: &str) -> Option<Self> {
        let (protocol, number) = text.split_once('/')?;
        Self::new(Some(&protocol.to_ascii_uppercase()), number.parse().ok()?)
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.0.name(), self.1)
    }
}

impl Report {
    /// Unreadable entries count as absent.
    pub fn of(node: &Node) -> Self {
        let mut report = Self::default();
        let entries = node.annotation(ANNOTATION).unwrap_or_default().split(',');
        for (key, value) in entries.filter_map(|entry| entry.split_once('=')) {
            report.ports.extend(Port::parse(key).zip(named(PORT_STATES, value)));
            report.addresses.extend(key.parse().ok().zip(named(REACHES, value)));
        }
        report
    }

    /// `None` for an empty report.
    pub fn annotation(&self) -> Option<String> {
        let ports = self.ports.iter().map(|(port, state)| format!("{port}={}", name_of(PORT_STATES, *state)));
        let addresses = self.addresses.iter().map(|(ip, reach)| format!("{ip}={}", name_of(REACHES, *reach)));
        ports.chain(addresses).reduce(|all, entry| all + "," + &entry)
    }
}

fn named<T>(table: [(T, &str); 3], name: &str) -> Option<T> {
    table.into_iter().find(|(_, known)| *known == name).map(|(value, _)| value)
}

fn name_of<T: PartialEq>(table: [(T, &str); 3], value: T) -> &str {
    table.into_iter().find(|(known, _)| *known == value).map_or("", |(_, name)| name)
}
