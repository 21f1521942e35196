//! Types and helpers shared by planners.
//!
//! A planner is a pure function from observed state and the current time to a [`Plan`]: a list of fully specified
//! [`Action`]s and a [`Explanation`] for each decision. Plans are data, so they can be printed, compared and stored. In return,
//! a planner never sees the result of an action directly, only in the next observed state. This crate also has shared
//! helpers for pods, owners and time. It uses no clients, tasks, clocks or system randomness.

pub mod devices;
pub mod hash;
pub mod intern;
pub mod node;
pub mod owner;
mod plan;
pub mod pod;
mod progress;
pub mod rng;
pub mod select;
pub mod size;
pub mod time;
pub mod volume;

use coracle_well_known::names;

pub use plan::{Action, EventKind, EventPlan, Explanation, ObjectRef, Plan, PlannedPatch, Propagation, Report, Target};
pub use progress::Progress;

/// Marks the nodes of `up --simulated-nodes`, which have no network and no kubelet API.
pub const SIMULATED_NODE_LABEL: &str = names::SIMULATED;
