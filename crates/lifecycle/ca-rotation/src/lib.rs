//! Replaces the cluster's CA while it runs.
//!
//! The state of a rotation is a Secret, so it survives the loss of any machine. [`run`] is the command: it advances the
//! [`Phase`] in that Secret once nothing holds it back. Each control plane [`follow`]s the Secret and reports in it;
//! workers follow `coracle-config` and report on their Nodes (`coracle_join::trust`).
//!
//! The old CA signs the new one, and servers send that certificate along with their own. So a pod that read its CA once
//! keeps working, and a worker may sleep through a phase.
//!
//! The phase and the new CA's key are in a Secret, encrypted with a key that only control planes have. Each control
//! plane journals a phase in `pki`, applies it to its running components, and reports in that Secret. Only then does
//! the command publish the CAs in `coracle-config`. A worker accepts a CA from there only if one that it trusts has
//! cross-signed it, requests new certificates, and reports on its Node.

mod command;
mod control_plane;
mod plan;
mod record;

pub use command::{Options, Progress, run, status};
pub use control_plane::{ControlPlane, follow};
pub use coracle_bootstrap::Phase;
pub use plan::Holdout;
