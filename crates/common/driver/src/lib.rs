//! Runs planners: a [`Queue`] supplies keys, a [`Reconcile`] handles each key, and [`PlanExecutor`] executes plans.
//!
//! Each key is processed by one worker at a time; changes that arrive meanwhile requeue it once. A plan is complete
//! when the [`Caches`] reflect its writes, so the next plan for the key never sees older state; this replaces
//! upstream's expectations. A failed action stops only those that depend on it. The key is retried with exponential
//! backoff, and the next plan gets the failure. This crate has no controller-specific logic.
//!
//! Namespaces take turns at the workers. A key whose reconcile panics or exceeds its budget is set aside.
//!
//! [`LeaderElection`] makes sure that only one of several processes runs its controllers, and [`secure_port`] serves their
//! health checks and metrics.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod cache;
mod election;
mod enqueue;
mod executor;
mod queue;
mod reconcile;
pub mod secure_port;
mod set_aside;
mod turns;

pub use cache::{Cache, Caches};
pub use election::{LeaderElection, Leadership};
pub use enqueue::{enqueue_changes, enqueue_mapped};
pub use executor::{Failure, PlanExecutor};
pub use queue::Queue;
pub use reconcile::{Planned, Reconcile, Request, run};
