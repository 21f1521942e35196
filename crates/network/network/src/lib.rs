//! The pod network of one node.
//!
//! [`Network`] implements `coracle_cri::PodNetwork`, which the runtime calls. [`Config`] names what it may use on the
//! host, and [`reset`] undoes its changes.
//!
//! ```no_run
//! # async fn example() -> Result<(), coracle_network::Error> {
//! use std::sync::Arc;
//! let host = Arc::new(coracle_host_net::Kernel::new()?);
//! let config = coracle_network::Config {
//!     pod_cidrs: vec!["10.244.0.0/24".parse().unwrap()],
//!     service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
//!     ..Default::default()
//! };
//! let network = coracle_network::Network::start(config, host).await?;
//! // network.reconcile(&live).await, then hand it to the runtime as Arc<dyn PodNetwork>.
//! # Ok(()) }
//! ```
//!
//! Each pod has a veth whose host end is attached to one bridge. The pod has a /32 address and reaches everything through
//! the bridge's address, the first of the pod CIDR. Traffic between pods is therefore routed, never bridged, so Service
//! DNAT and its return path work with or without br_netfilter. The cost is one routing step per packet.
//!
//! Allocations are not stored in files, so no address can leak: `reconcile` recovers them from the sandboxes that the
//! runtime reports. An address is reused only after all others have been used.
//!
//! Host ports are elements of one map in this crate's nftables table; the `proxy` crate has its own table for Services.
//! The original values of changed sysctls are journaled in `state_dir`, for [`reset`].
//!
//! Only [`overlay`], which connects the nodes, uses the API. This crate knows nothing of Services.

mod bandwidth;
pub mod cni;
mod config;
pub mod conntrack;
mod error;
pub mod forward_policy;
mod forwarded;
mod forwarding;
mod host_access;
mod host_ports;
mod journal;
mod names;
mod network;
pub mod overlay;
mod pool;
mod reset;
mod rules;
mod state_dir;

pub use config::Config;
pub use coracle_nft::Proto;
pub use error::{Error, leftover_remedy};
pub use forwarding::enable_forwarding;
pub use host_access::OpenToPods;
pub use names::veth_name;
pub use network::Network;
pub use reset::{Leftover, remove_links, reset};
pub use rules::{HOST_PORT_MAPS, table_without_pods};
