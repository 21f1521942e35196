//! Decides what the kubelet does next for a pod, and computes the pod's status.
//!
//! [`plan`] takes a [`View`] (the pod's spec, its runtime state, the [`Records`] of its containers and the time) and returns a
//! [`Plan`]: containers to kill, a sandbox to create, and containers to start or to back off. [`pod_status`] computes
//! the API status from the same view. Both are pure, so a pod's whole lifecycle can be tested as a transcript. This
//! crate never calls a runtime and never reads the clock.

pub mod admission;
mod backoff;
pub mod cgroups;
mod conditions;
mod container_status;
pub mod content;
mod crash_loop;
pub mod eviction;
pub mod expansion;
pub mod gc;
mod init;
mod kill;
pub mod logs;
mod merge;
mod names;
mod phase;
mod plan;
mod probe;
pub mod pull_policy;
pub mod qos;
mod record;
mod references;
pub mod resize;
pub mod resources;
mod restart;
mod status;
pub mod sysctls;
pub mod termination;
mod unfinished;
mod view;

pub use backoff::{Backoff, CONTAINER_BACKOFF_FIRST, CONTAINER_BACKOFF_MAX};
pub use coracle_plan_core::node::selector_matches;
pub use crash_loop::RESTART_DELAY_ANNOTATION;
pub use kill::{KillReason, MINIMUM_GRACE_SECONDS, StopGroup, grace_seconds, stop_order};
pub use merge::{is_terminal, merged_status};
pub use names::{pod_reference, pod_text};
pub use plan::{ContainerKind, Kill, Plan, Start, Update, memory_request_annotation, plan, spec_hash};
pub use probe::{DueProbe, EarlyAttempts, ProbeKind, ProbeResult, ProbeRun, ProbeVerdict, due_probes};
pub use record::{Records, Waiting};
pub use references::{References, references};
pub use resize::Resize;
pub use restart::should_restart;
pub use status::{Ended, SHUTDOWN_MESSAGE, SHUTDOWN_REASON, pod_status, rejected_status};
pub use view::{NodeInfo, RuntimePod, View, is_sidecar};
