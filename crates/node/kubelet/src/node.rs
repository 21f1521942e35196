//! Node-level tasks: registration, status, the Lease and dispatching pods to workers.

mod lease;
mod pod_cidr;
mod pods;
mod register;
pub(crate) mod resources;
pub(crate) mod start;
mod static_pods;
mod status;
