//! The host's network over netlink: links, addresses, routes, sysctls, nftables and conntrack.
//!
//! [`HostNet`] is the interface that the network components use. [`Kernel`] implements it in the network namespace of
//! the thread that created it. [`Recorder`] is a fake that records the calls.
//!
//! Coracle's own rules are never read back, only names. The planners keep the desired tables as `coracle_nft` values, and a
//! transaction moves a table atomically from one value to the next. Programs are run only for the firewalls that
//! netlink cannot change: firewalld and legacy iptables, and for the proxy's iptables mode.
//!
//! This crate never decides what the network should look like and knows nothing of Kubernetes.

mod announcements;
pub mod bridges;
mod echo;
mod error;
mod floating;
mod host;
pub mod iptables;
pub mod ipvs;
mod kernel;
#[cfg(feature = "lab")]
pub mod lab;
mod listeners;
mod netlink;
mod peers;
mod program;
mod recorder;
mod ruleset_events;
pub mod snapshot;
mod tun;
pub mod tunnel_socket;

pub use announcements::{Announcement, Announcements};
pub use echo::EchoSocket;
pub use error::{Error, Result};
pub use floating::{FloatingAddresses, Interface};
pub use host::{
    Admitted, BridgeSpec, DeviceRoute, FirewallFinding, Flow, HostAccess, HostNet, PodAttachment, PodInterface, Port,
    PortAccess, PortFinding, TrackedFlow, VethSpec,
};
pub use kernel::Kernel;
pub use listeners::{Listener, Listeners, listening_sockets};
pub use netlink::Failure as NetlinkFailure;
pub use peers::{
    Mac, Opening, PublicKey, RouteEntry, RouteTable, TunnelKind, TunnelSpec, VxlanPeers, WireguardPeer, WireguardState,
};
pub use recorder::Recorder;
pub use ruleset_events::{RulesetEvent, RulesetEvents};
pub use tun::{Packets, Tun};

/// What the fuzzer uses beside the public items.
#[doc(hidden)]
pub mod internals {
    pub use crate::kernel::firewall::{listing_access, rule_access};
}
