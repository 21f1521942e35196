//! The service proxy of one node: ClusterIPs, node ports, external and load balancer addresses.
//!
//! [`run`] watches Services, EndpointSlices, ServiceCIDRs and the node's own Node object, and keeps the node's nftables
//! table in sync with them. [`Config`] names the node. [`Rules`] does the same without the API, for callers that
//! already have the objects.
//!
//! `plan-network` decides the rules and `host-net` applies them. This crate joins Services with their slices, sends one
//! transaction per batch of changes, deletes stale UDP flows from conntrack, and serves the health check node ports.
//!
//! The table of an earlier run stays until the informers have synced, and is then replaced in one transaction, so a
//! restart does not disrupt traffic. When a transaction fails, the whole table is rebuilt.
//!
//! [`Config::mode`] selects nftables, iptables or IPVS. What another mode left is removed after the first sync.
//!
//! Node ports are served on every address of the node, including `127.0.0.1`, with help from the `network` crate. The
//! proxy never allocates addresses, and ignores objects labelled for another proxy.
//!
//! The proxy plans each Service against a `Guard`: the host's listeners, and the addresses of nodes and servers. It
//! scans for listeners only while a Service has a node port or an external address, and watches all Nodes only from the
//! first external address on. The overlay's heartbeat gives it, and the Ingress, the names of unreachable nodes.

mod cluster;
mod config;
mod error;
mod exposure;
mod health;
mod iptables;
mod ipvs;
mod listen;
mod metrics;
mod modes;
mod rules;
mod run;
mod status;

pub use config::{Config, IPVS_SCHEDULERS};
pub use coracle_plan_network::Mode;
pub use error::Error;
pub use rules::Rules;
pub use run::{preflight, reset, run, run_on, service_cidrs};
