//! Moves `local-path` volumes between nodes, and fills clones.
//!
//! A command only asks for a [`Move`], in an annotation of the PV. A controller on the control plane does the work, so the
//! move survives the command. `plan` has the state machine, and the reasons why a kill at any step leaves one good volume.
//!
//! Before that, `target` proves what it can: `workload` finds the pods that would start, `fit` asks the scheduler about
//! them, `needs` looks for what they would miss, `jobs` and `owners` for what an eviction would end, and `disks` tries the
//! target's disks. `layout` decides which volumes go together.
//!
//! A clone is a move within one node: from a new, empty directory to one that is filled from another volume.
//!
//! Apart from the controller, the functions here block, and need a multi-threaded tokio runtime as their context.

mod api;
mod bare_pods;
mod controller;
mod copy;
mod cordon;
mod disks;
mod fit;
mod jobs;
mod layout;
mod leftover;
mod mover;
mod needs;
mod outage;
mod owners;
mod plan;
mod pods;
mod profiles;
mod recover;
mod request;
mod target;
mod volume;
mod workload;

pub use controller::{NAME, run, wait_until_needed};
pub use plan::Options;
pub use recover::recover;
pub use request::{Move, cancel, wait_for_removals};
