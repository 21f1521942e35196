//! Moves volumes to and from a node, over requests that may fail at any moment.
//!
//! A client opens a session, in which the node runs one job. The job's input and output are cut into numbered chunks, one
//! in each request or response. A message that was cut is noticed and every request can be repeated, so a transfer continues
//! at the chunk where a connection broke. A session does not survive a restart of its node or its client.

mod channel;
mod handover;
mod message;
mod pause;
mod remote;
mod send;
mod server;
mod session;
mod spool;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::handover::Handover;
pub use self::message::{MESSAGE_BYTES_MAX, Message};
pub use self::pause::{Participant, Pause};
pub use self::remote::{Download, Remote, Upload};
pub use self::send::EARLY_PASSES;
pub use self::server::Server;
use crate::VolumeId;

/// How long the users of a volume may stay frozen, unless the client chooses another time.
pub const FROZEN_TIME_MAX: Duration = Duration::from_secs(600);

/// Carries requests to the [`Server`] of one node. It may lose or cut a message, but must change none, which TLS ensures.
pub trait Transport: Send + Sync {
    /// Returns the response, of which it reads at most [`MESSAGE_BYTES_MAX`]. It must time out, and may be called on any
    /// thread.
    fn call(&self, request: &Message) -> io::Result<Vec<u8>>;
}

/// Keeps the pods and containers that use some volumes from running.
pub trait Freezer: Send {
    /// Calls `work` while all users of `group` are frozen. Returns the name of one that ran nevertheless, because it
    /// started meanwhile. After the group's time it thaws them, whether or not `work` returns, and then fails.
    fn while_frozen(&self, group: &Group, work: &mut dyn FnMut() -> io::Result<()>) -> io::Result<Option<String>>;
    /// Returns whether no user of `group` has a process.
    fn is_unused(&self, group: &Group) -> io::Result<bool>;
}

/// Volumes of one node that are read as of the same moment.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// The volumes.
    pub volumes: Vec<VolumeId>,
    /// Their PVCs, as `NAMESPACE/NAME`.
    pub claims: Vec<String>,
    /// How long their users may stay frozen.
    pub frozen_time_max: Option<Duration>,
    /// Set on the node, for a freeze that is part of a [`Pause`].
    #[serde(skip)]
    pub is_in_pause: bool,
}

impl Group {
    /// Its users stay frozen for at most [`FROZEN_TIME_MAX`].
    #[must_use]
    pub fn new(volumes: Vec<VolumeId>, claims: Vec<String>) -> Self {
        Self { volumes, claims, frozen_time_max: Some(FROZEN_TIME_MAX), is_in_pause: false }
    }
}

/// The volumes of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inventory {
    /// The directory that holds those of PVCs.
    pub claims_dir: PathBuf,
    /// The space that is left there.
    pub free_bytes: u64,
    /// Those of [`crate::Volumes::list`] that have their files.
    pub volumes: Vec<VolumeId>,
}

/// The place of one volume on a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    /// Whether the volume is there.
    pub exists: bool,
    /// The directory that holds it, or would.
    pub parent: PathBuf,
    /// How much can be written there without making the kubelet evict pods.
    pub room_bytes: u64,
    /// Equal for the places of this node that share that room.
    pub pool: String,
    /// Whether the files of a removed volume are being deleted there.
    #[serde(default)]
    pub is_freeing: bool,
    /// Always set. Without it, release 0.8.0 would move the volume with a longer last pass.
    #[serde(default)]
    pub has_drafts: bool,
}
