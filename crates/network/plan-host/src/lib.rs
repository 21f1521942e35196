//! Makes every choice that depends on the host's network.
//!
//! The input is a [`Host`]: a snapshot of links, addresses, routes, rules and name servers. Coracle's own links are not part
//! of it, so no choice can feed on an earlier one. `coracle_host_net::snapshot` takes it.
//!
//! | Choice | Module |
//! | --- | --- |
//! | A node's addresses, and the IP families of a new cluster | [`address`] |
//! | The default ranges of clusters and of the engine | [`ranges`] |
//! | The MTU of pods and tunnels | [`mtu`] |
//! | The forwarding policy of a host on which Coracle turns forwarding on | [`forwarding`] |
//!
//! `coracle-sites` judges these choices on generated hosts.

pub mod address;
#[cfg(test)]
mod fixture;
pub mod forwarding;
mod host;
pub mod mtu;
pub mod ranges;

pub use coracle_nft::Family;
pub use host::{Action, Address, Host, Link, LinkKind, MAIN_TABLE, Neighbor, Route, Rule, is_global_unicast};
