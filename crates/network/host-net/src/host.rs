//! The operations that the network components need from a host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use coracle_nft::{Change, Family, Proto, TableNames};
use coracle_plan_host::Host;
use coracle_plan_host::forwarding::{Chain, Exceptions, Policy};
use ipnet::IpNet;

use crate::{Opening, Result, RouteEntry, RouteTable, RulesetEvents};

/// A host's network. Every operation is idempotent: creating what exists and deleting what is absent succeed.
#[async_trait]
pub trait HostNet: Send + Sync + 'static {
    /// Creates or updates a bridge with exactly these addresses, and brings it up.
    async fn ensure_bridge(&self, spec: &BridgeSpec) -> Result<()>;
    /// Deletes a link. Returns `false` if it did not exist.
    async fn delete_link(&self, name: &str) -> Result<bool>;
    /// Creates a veth pair with one end on the bridge and the other in a namespace. Replaces a link of the same name.
    async fn add_veth(&self, spec: &VethSpec) -> Result<()>;
    /// Reattaches the host end of a veth to the bridge. Returns `false` if the link does not exist or is attached.
    async fn attach(&self, name: &str, bridge: &str) -> Result<bool>;
    /// Adds static FDB and neighbor entries for a pod, so that other pods cannot spoof its addresses.
    async fn bind(&self, attachment: &PodAttachment) -> Result<()>;
    /// Deletes the neighbor entries of the addresses on the bridge.
    async fn unbind(&self, bridge: &str, addresses: &[IpAddr]) -> Result<()>;
    /// Brings `lo` and the interface up inside the namespace, with its addresses and routes.
    async fn configure_pod(&self, netns: &Path, interface: &PodInterface) -> Result<()>;
    /// Adds static neighbor entries for a pod's gateways, against ARP and NDP spoofing.
    async fn pin_gateways(&self, netns: &Path, interface: &PodInterface) -> Result<()>;
    /// The addresses of an interface inside the namespace; `None` when it has no such interface.
    async fn pod_addresses(&self, netns: &Path, interface: &str) -> Result<Option<Vec<IpAddr>>>;
    /// Limits the rate at which a link of the namespace, or else of the host, sends.
    async fn limit_rate(&self, netns: Option<&Path>, link: &str, bits_per_second: u64) -> Result<()>;
    /// The ports of a bridge; empty when there is no such bridge.
    async fn bridge_ports(&self, bridge: &str) -> Result<Vec<Port>>;
    /// The host's network without Coracle's own links, from which all choices are made.
    async fn snapshot(&self) -> Result<Host>;
    /// Sets the MTU of a link, if it exists.
    async fn set_mtu(&self, name: &str, mtu: u32) -> Result<()>;
    /// Raises the MTU of both ends of a veth to `mtu`, unless a CNI plugin has given the end in `netns` one of its own.
    async fn raise_veth_mtu(&self, port: &str, netns: &Path, interface: &str, mtu: u32) -> Result<()>;
    /// The addresses of all interfaces that are up.
    async fn addresses(&self) -> Result<Vec<IpAddr>>;
    /// The sockets of the protocol on which programs listen.
    async fn listeners(&self, protocol: Proto) -> Result<Vec<SocketAddr>>;
    /// The routes of the main table that have an output device, except default routes.
    async fn routes(&self) -> Result<Vec<DeviceRoute>>;
    /// Routes `net` to the device, with `source` as the source address of the host's own packets.
    async fn replace_route(&self, net: IpNet, device: &str, source: IpAddr) -> Result<()>;
    /// Undoes [`Self::replace_route`].
    async fn delete_route(&self, net: IpNet, device: &str) -> Result<()>;
    /// The main table, with the routes that the bridge's cluster has to other nodes set apart.
    async fn route_table(&self, bridge: &str) -> Result<RouteTable>;
    /// Deletes one of [`RouteTable::peers`].
    async fn delete_peer_route(&self, entry: &RouteEntry) -> Result<()>;
    /// Reads a sysctl such as `net/ipv4/ip_forward`; `None` if the kernel does not have it.
    async fn sysctl(&self, key: &str) -> Result<Option<String>>;
    /// Sets a sysctl. Fails if the kernel does not have it.
    async fn set_sysctl(&self, key: &str, value: &str) -> Result<()>;
    /// Applies the changes to a table in one atomic transaction.
    async fn apply(&self, family: Family, table: &str, changes: &[Change]) -> Result<()>;
    /// The names of all tables of the family, including those of other programs.
    async fn tables(&self, family: Family) -> Result<Vec<String>>;
    /// Whether the table exists.
    async fn has_table(&self, family: Family, table: &str) -> Result<bool> {
        Ok(self.tables(family).await?.iter().any(|existing| existing == table))
    }
    /// The chains and sets of a table; `None` if it is missing or dormant.
    async fn table_names(&self, family: Family, table: &str) -> Result<Option<TableNames>>;
    /// Subscribes to the ruleset changes of other programs.
    fn ruleset_events(&self) -> RulesetEvents;
    /// Allows traffic from and to the interface in the firewalls of other programs that drop by default.
    async fn admit(&self, interface: &str, access: HostAccess) -> Result<Admitted>;
    /// Undoes `admit`. Returns the number of rules removed.
    async fn withdraw(&self, interface: &str) -> Result<usize>;
    /// Allows exactly this traffic for `owner` in the firewalls that drop by default. firewalld does not record
    /// owners, so it needs the `previous` openings.
    async fn set_openings(&self, owner: &str, desired: &[Opening], previous: &[Opening]) -> Result<Admitted>;
    /// The state of iptables' chain `FORWARD`.
    async fn forward_chain(&self, family: Family) -> Result<Chain>;
    /// Makes that chain drop by default, apart from the exceptions and the packets with [`coracle_nft::MARK_SERVED`].
    async fn drop_forwarded(&self, family: Family, exceptions: &Exceptions) -> Result<()>;
    /// Undoes [`Self::drop_forwarded`] on a chain that had the policy `found`.
    async fn restore_forward_policy(&self, family: Family, found: Policy) -> Result<()>;
    /// The UDP flows in conntrack.
    async fn udp_flows(&self, family: Family) -> Result<Vec<Flow>>;
    /// Deletes UDP flows from conntrack, so that their next packet is translated again. Returns how many existed.
    async fn delete_udp_flows(&self, flows: &[Flow]) -> Result<usize>;
    /// Deletes the TCP flows that were translated to one of `endpoints` and have had no reply. Returns how many existed.
    async fn delete_unanswered_tcp_flows(&self, endpoints: &BTreeSet<IpAddr>) -> Result<usize>;
    /// Deletes the flows of any protocol that `is_stale` selects. Returns how many existed.
    async fn delete_flows(&self, family: Family, is_stale: &(dyn Fn(TrackedFlow) -> bool + Sync)) -> Result<usize>;
}

/// Which of an interface's packets to the host itself a firewall is made to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostAccess {
    /// All of them.
    All,
    /// Those with [`coracle_nft::MARK_SERVED`]. The firewall's own rules decide on the others.
    Marked,
}

/// The result of [`HostNet::admit`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admitted {
    /// The number of rules and zone bindings that were changed.
    pub changes: usize,
    /// Whether a firewall drops packets to the host by default.
    pub guards_host: bool,
    /// Whether one of them cannot match marks and accepts everything from the interface, as firewalld does.
    pub ignores_marks: bool,
    /// Firewalls that could not be changed, and may still block pods.
    pub unhandled: Vec<FirewallFinding>,
}

/// A firewall on the host that affects pod traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallFinding {
    /// Describes the firewall, for the user.
    pub found: String,
    /// Whether Coracle lets pods through by itself.
    pub handled: bool,
    /// What Coracle does if it is handled; otherwise what the user must do.
    pub remedy: String,
}

impl std::fmt::Display for FirewallFinding {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}", self.found, self.remedy)
    }
}

/// What a firewall does with new connections from other machines to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortAccess {
    /// It accepts them, or those of the clients that it lists for the port.
    Open,
    /// That depends on a rule that cannot be evaluated.
    Unknown,
    /// It drops all of them.
    Blocked,
    /// It translates the destination of all of them, before any filter sees them.
    Redirected,
}

/// A TCP port that is not known to be open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortFinding {
    /// The number of the port.
    pub port: u16,
    /// What the strictest firewall does.
    pub access: PortAccess,
    /// Names that firewall, as in `table firewalld`.
    pub firewall: String,
}

/// The desired state of a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeSpec {
    /// The link's name, of at most 15 bytes.
    pub name: String,
    /// The gateway addresses, with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// In bytes.
    pub mtu: u32,
}

/// A veth pair that connects a namespace to a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethSpec {
    /// Name of the host's end.
    pub name: String,
    /// The bridge that the host's end is attached to.
    pub bridge: String,
    /// In bytes, for both ends.
    pub mtu: u32,
    /// The namespace of the other end, and its name there.
    pub netns: PathBuf,
    /// The name of the end in `netns`.
    pub peer_name: String,
    /// The MAC address of the end in `netns`.
    pub peer_mac: [u8; 6],
}

/// The location and addresses of a pod on the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAttachment {
    /// The name of the bridge.
    pub bridge: String,
    /// The host's end of the pod's veth.
    pub port: String,
    /// The MAC address of the pod's interface.
    pub mac: [u8; 6],
    /// The pod's addresses, which resolve to `mac`.
    pub addresses: Vec<IpAddr>,
}

/// The interface inside a pod's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodInterface {
    /// The name inside the pod, such as `eth0`.
    pub name: String,
    /// The host's bridge, which has the gateways' addresses.
    pub bridge: String,
    /// Each is set as a single address (/32, /128): everything else is reached through the gateway.
    pub addresses: Vec<IpAddr>,
    /// The next hops of the default routes, one per IP family.
    pub gateways: Vec<IpAddr>,
}

/// A route, reduced to where it leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRoute {
    /// The destination.
    pub net: IpNet,
    /// The name of the output link.
    pub device: String,
}

/// A link that is attached to a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The link's name on the host.
    pub name: String,
}

/// One flow in conntrack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The client's address, before any SNAT.
    pub source: SocketAddr,
    /// The original destination.
    pub destination: SocketAddr,
    /// The destination after DNAT; the original one if there was none.
    pub translated: SocketAddr,
}

/// The addresses and the state of a flow of any protocol in conntrack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedFlow {
    /// The client's address, before any SNAT.
    pub client: IpAddr,
    /// The server's address, after any DNAT.
    pub server: IpAddr,
    /// Whether it has SNAT or DNAT.
    pub is_translated: bool,
    /// Whether a reply has been seen.
    pub is_answered: bool,
}
