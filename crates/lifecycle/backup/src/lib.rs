//! Backup files: a cluster's settings, keys and objects, and optionally the volumes and images of all its nodes.
//!
//! [`create`] writes one to a [`Location`], a file or an object in S3. [`Schedule`] does so periodically inside a control
//! plane. A [`Backup`] is a file that has been read to its end and found whole; only that can be restored, as a new
//! cluster, in place of a cluster's objects, or as one namespace. [`NodeData`] is the part that runs on each node.
//!
//! A file has three layers, from the outside: `envelope` (checksums or encryption), zstd, and `archive` (sections). A
//! volume's sections are the passes of `coracle_volumes`. On standard output, `plain` takes the place of the outer two.
//! `docs/contributing/formats.md` specifies them.
//!
//! The functions here block, and need a multi-threaded tokio runtime as their context.

mod archive;
mod contents;
mod create;
mod envelope;
mod freeze;
mod image_check;
#[doc(hidden)]
pub mod internals;
mod keys;
mod location;
mod moments;
mod node;
mod plain;
mod report;
mod restore;
mod retention;
mod schedule;
mod start;
mod stream;
mod volumes;

use coracle_volumes::{tree, wire};

pub use contents::{Backup, Summary};
pub use coracle_plan_restore::namespace::replace::{UNFINISHED, is_unfinished};
pub use coracle_plan_restore::{Application, Applications, Report, Retained, ordinals, placement};
pub use coracle_well_known::names::RETAINED_FROM;
pub use create::{Created, Selection, create, create_unrecorded};
pub use envelope::Key;
pub use freeze::{Container, ListContainers, THAW_COMMAND, thaw_main};
pub use location::{Location, S3Options};
pub use node::{NodeData, remote};
pub use report::{LastBackup, Status};
pub use restore::{NamespaceTarget, Part, PlanOptions, Target, mark_finished};
pub use schedule::{Destination, Schedule};
pub use start::SavedStart;
pub use volumes::{LocalVolume, claim_dirs, claims_of, group, move_to};

/// Runs a future from code that blocks.
fn wait<F: Future>(future: F) -> F::Output {
    tokio::runtime::Handle::current().block_on(future)
}
