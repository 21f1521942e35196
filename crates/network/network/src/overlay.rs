//! The pod network between nodes.
//!
//! [`run`] watches the Nodes and keeps a route to each other node's pod CIDRs. The [`Backend`] decides how packets get
//! there. Nodes publish their tunnel endpoints in flannel's annotations. Nothing is created while the cluster has one
//! node, and everything stays in place when the agent stops; [`crate::reset`] removes it.
//!
//! `nodes` parses Nodes, `trust` checks them, `plan` and `rules` decide, and `sync` applies the result to the kernel. `bgp`,
//! `mesh`, `wireguard` and `udp` hold what only those backends need. `heartbeat` and `reachability` find dead nodes within
//! seconds, and `prober` reports lasting faults of a path.

pub(crate) mod bgp;
mod config;
mod devices;
mod explain;
pub(crate) mod firewall;
mod heartbeat;
mod mesh;
pub(crate) mod names;
mod nodes;
mod plan;
mod prober;
mod reachability;
mod rules;
mod status;
mod sync;
mod trust;
mod udp;
mod watch;
mod wireguard;

pub use config::{Backend, Config, preflight};
pub use explain::{NoRoute, explain_route};
pub use status::{Status, status};
pub use watch::run;
#[doc(hidden)]
pub use wireguard::internals;
