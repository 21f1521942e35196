//! `coracle upgrade`: replaces the binary of every node, one at a time, with a way back.
//!
//! The command reaches each node through the kubelet's route `/upgrade`. First every node makes its preflight checks:
//! both binaries read its settings, and it starts a pod. Then, for each node:
//!
//! 1. The [`Cluster`] asks for a trial. The node's [`Upgrader`] repeats the preflight, notes which checks pass, and stops.
//! 2. The process becomes a [`guard`], which is still the old binary and has the same PID. It runs the new one as its child.
//! 3. The command has the child repeat the checks, and confirms the trial.
//! 4. The guard installs the new binary and executes it. Without a confirmation it executes the old one instead.
//!
//! The installed file changes only in the last step, so a node that is killed earlier comes back with the old binary.
//! The `protocol`, the `record` and the arguments of a start pass between releases, and may only be added to.

mod binary;
mod checks;
mod cluster;
pub mod guard;
mod intent;
mod node;
pub mod notices;
pub mod offered;
mod plan;
mod protocol;
mod raise;
mod record;
mod remote;
mod signature;

pub use binary::Offer;
pub use checks::Checks;
pub use cluster::{Cluster, Options};
pub use node::Upgrader;
pub use plan::{Action, Plan, Step};
pub use protocol::{Binary, Role};
