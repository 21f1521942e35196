//! Moves `local-path` volumes between nodes, and fills clones.
//!
//! A command only asks for a [`Move`], in an annotation of the PV. A controller on the control plane does the work, so the
//! move survives the command. `plan` has the state machine, and the reasons why a kill at any step leaves one good volume.
//!
//! A clone is a move within one node: from a new, empty directory to one that is filled from another volume.
//!
//! Apart from the controller, the functions here block, and need a multi-threaded tokio runtime as their context.

mod api;
mod controller;
mod copy;
mod mover;
mod plan;
mod recover;
mod request;
mod target;
mod volume;

pub use controller::{NAME, run, wait_until_needed};
pub use recover::recover;
pub use request::{Move, cancel};
