//! Dynamic resource allocation (DRA): chooses devices for the ResourceClaims of a pod.
//!
//! An [`Inventory`] holds the DeviceClasses, ResourceSlices and ResourceClaims of the cluster. [`PodClaims`] compiles
//! what one pod requests, and [`PodClaims::assign`] searches one node for devices that satisfy all of it.
//! Source: `k8s.io/dynamic-resource-allocation/structured`, `pkg/scheduler/framework/plugins/dynamicresources`.

mod binding;
mod capacity;
mod extended;
mod inventory;
mod pod;
mod pool;
mod request;
mod result;
mod search;
mod selector;

pub use binding::{Readiness, readiness};
pub use inventory::Inventory;
pub use pod::{Assignment, ClaimChanged, ClaimUse, PodClaims, claims_to_release, reserved};

/// Why a pod's claims cannot be used on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// Another node, or a later attempt, may work.
    Unschedulable(String),
    /// A claim, class or slice is wrong, which must not be hidden by choosing another node.
    Error(String),
}
