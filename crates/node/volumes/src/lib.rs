//! The volumes of a node, both those of `local-path` PVCs and those of containers outside of pods.
//!
//! [`Volumes`] lists, measures, removes and receives them on this machine. [`Remote`] reads and writes those of any node,
//! where a [`Server`] responds. To copy a volume between nodes, give each pass of a [`Download`] to an [`Upload`].
//!
//! A volume travels in passes, in the format of [`tree`]. The early ones are read while the volume is in use. The last is
//! read while its users are frozen, and has only the blocks that have changed since.
//!
//! All functions block.

mod dirs;
mod disk;
mod incoming;
#[doc(hidden)]
pub mod internals;
mod local;
mod needs;
mod quota;
mod readers;
mod removal;
mod space;
mod transfer;
pub mod tree;
pub mod wire;

pub use dirs::{create_volume_dir, set_quota};
pub use disk::{check_disk, check_disk_of, probe_disk};
pub use incoming::{Incoming, Placement, Received, Sink};
pub use local::{VolumeId, Volumes};
pub use needs::{Needs, Unmet};
pub use removal::{Hidden, remove_volume_dir};
pub use space::Space;
pub use transfer::{
    Download, EARLY_PASSES, FROZEN_TIME_MAX, Freezer, Group, Handover, Inventory, MESSAGE_BYTES_MAX, Message,
    Participant, Pause, Probe, Remote, Server, Transport, Upload,
};
