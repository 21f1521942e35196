//! Plans the nftables rules for the NetworkPolicies of one node.
//!
//! The [`Planner`] is fed policies, namespaces, pods and the node's own sandboxes. [`Planner::plan`] returns the changes
//! for one transaction, and [`Planner::full_table`] the whole table.
//!
//! The first packet of a connection is checked in each direction by the same few lookups, however many policies exist:
//!
//! 1. The local pod's address leads to its *profile*: the union of the policies that select it. Pods that the same
//!    policies select share one. An address that is not in the map is dropped.
//! 2. The profile looks up the destination port in an interval map, which leads to the peers allowed on that port.
//! 3. The peer's address is looked up in a hash set of pods and an interval set of `ipBlock`s.
//!
//! A change of a pod on another node only adds and deletes set elements. Interval sets are replaced instead of edited,
//! because kernels differ in which edits they accept within one transaction.
//!
//! This crate uses no netlink, clock or API client.

mod base;
mod endpoint;
pub mod explain;
mod ingress;
mod layout;
mod planner;
mod policy;
mod ranges;

pub use endpoint::{LocalPod, RemotePod, RemotePods, Workload};
pub use ingress::{ingress_address, ingress_pod};
pub use planner::{Planner, Warning};

use coracle_nft::Family;

/// The inputs of the rules that do not come from API objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The IP family to plan for. A dual-stack node has a planner for each.
    pub family: Family,
    /// The interface behind which the node's pods are.
    pub bridge: String,
}
