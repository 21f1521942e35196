//! Scheduling logic, without clients, tasks or clocks.
//!
//! [`Cluster`] caches the cluster state. [`schedule`] selects a node for a pod, or explains in upstream's wording why
//! none fits and which pods to preempt. [`Queue`] orders the pending pods. Plugins are plain functions with upstream's
//! names and order; this rules out out-of-tree plugins, but a decision takes only microseconds. The same cluster, pod
//! and seed always give the same decision.

pub mod cluster;
pub mod explain;
pub mod framework;
pub mod info;
pub mod plugins;
pub mod preemption;
pub mod queue;
pub mod resources;
pub mod status;

pub use cluster::Cluster;
pub use framework::{Decision, SchedulingFailure, schedule};
pub use info::{HOST_SOCKETS_ANNOTATION, PodInfo};
pub use preemption::{Nomination, Preemption};
pub use queue::{ClusterEvent, Queue};
