//! Node-level tasks: registration, status, the Lease and dispatching pods to workers.

pub(crate) mod demands;
mod host_events;
mod lease;
pub(crate) mod limits;
mod pod_cidr;
mod pods;
pub(crate) mod readiness;
mod register;
pub(crate) mod resources;
mod restored;
pub(crate) mod start;
mod static_pods;
mod status;

/// Calls to the API server that fail for less than this are no warning.
pub(crate) const QUIET_TIME: std::time::Duration = std::time::Duration::from_secs(5);
