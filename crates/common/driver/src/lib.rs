//! Runs planners: a [`Queue`] supplies keys, a [`Reconcile`] handles each key, and [`Hands`] executes plans.
//!
//! Each key is processed by one worker at a time; changes that arrive meanwhile requeue it once. A plan is complete
//! when the [`Caches`] reflect its writes, so the next plan for the key never sees older state; this replaces
//! upstream's expectations. Failures are retried with per-key exponential backoff and passed to the next plan. Nothing
//! here polls, and this crate has no controller-specific logic.

mod cache;
mod feed;
mod hands;
mod queue;
mod reconcile;

pub use cache::{Cache, Caches};
pub use feed::{feed, feed_with};
pub use hands::{Failure, Hands};
pub use queue::Queue;
pub use reconcile::{Planned, Reconcile, Request, run};
