//! The requests and responses of a transfer: a mark, a header in JSON, a chunk, and the SHA-256 of all that.

use std::io::{self, ErrorKind};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Group;
use crate::VolumeId;
use crate::wire::{self, invalid, printable};

/// Begins every message, and has the version of the protocol.
pub(super) const MARK: &[u8] = b"coracle volumes 1\n";
pub(super) const CHUNK_BYTES: usize = 2 << 20;
pub(super) const HEADER_BYTES_MAX: usize = 512 << 10;
pub(super) const MESSAGE_BYTES_MAX: usize = 3 << 20;

/// In the input of [`Job::Receive`].
pub(super) const PASS: u8 = 1;
pub(super) const COMMIT: u8 = 2;
/// Is answered with one byte, once the passes before it are on the disk.
pub(super) const SYNC: u8 = 3;
/// In the output of [`Job::Send`], in place of a volume's index.
pub(super) const DONE: u32 = u32::MAX;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub session: String,
    pub action: Action,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Action {
    Open(Job),
    /// Asks for the chunk of the output with this number, and confirms those before it.
    Read(u64),
    /// Carries the chunk of the input with this number.
    Write(u64),
    KeepAlive,
    Close,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Job {
    /// Writes an `Inventory`.
    Inventory,
    /// Writes passes, each after its volume's index, and then [`DONE`] and the microseconds of the freeze.
    Send(Group),
    /// Writes one byte when it is ready. Reads passes and then a `Placement`, and writes a `Received`.
    Receive(VolumeId),
    /// Writes a `Probe`.
    Probe(VolumeId),
    /// Writes an `Outline`.
    Outline(VolumeId),
    /// Writes the passes of one volume, each when it is asked to. See `handover`.
    HandOver(Group),
    /// Ends the transfers of a volume, removes it, and writes `null`.
    Remove(VolumeId),
}

impl Job {
    /// Returns the volumes that the job sends or receives.
    pub fn transferred(&self) -> &[VolumeId] {
        match self {
            Self::Send(group) | Self::HandOver(group) => &group.volumes,
            Self::Receive(id) => std::slice::from_ref(id),
            Self::Inventory | Self::Probe(_) | Self::Outline(_) | Self::Remove(_) => &[],
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    /// After [`Action::Read`], an empty chunk is the end of the output.
    Done,
    /// The request is to be repeated. The number grows while the job makes progress.
    Busy(u64),
    /// The request did not arrive as it was sent.
    Damaged,
    Exists(String),
    Failed(String),
}

impl Response {
    pub fn of_error(error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::AlreadyExists => Self::Exists(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }

    pub fn into_result(self) -> io::Result<Self> {
        match self {
            Self::Exists(message) => Err(io::Error::new(ErrorKind::AlreadyExists, printable(&message))),
            Self::Failed(message) => Err(io::Error::other(printable(&message))),
            other => Ok(other),
        }
    }
}

pub(super) fn put_json(out: &mut dyn io::Write, value: &impl Serialize) -> io::Result<()> {
    wire::put_bytes(out, &coracle_json::to_vec(value).map_err(io::Error::other)?)
}

pub(super) fn get_json<T: DeserializeOwned>(input: &mut dyn io::Read, bytes_max: usize) -> io::Result<T> {
    coracle_json::from_slice(&wire::get_bytes(input, bytes_max)?)
        .map_err(|error| invalid(printable(&error.to_string())))
}

pub(super) fn encode(header: &impl Serialize, chunk: &[u8]) -> io::Result<Vec<u8>> {
    let mut message = MARK.to_vec();
    put_json(&mut message, header)?;
    message.reserve_exact(chunk.len() + SHA256_OUTPUT_LEN);
    message.extend_from_slice(chunk);

    let checksum = digest(&SHA256, &message);
    message.extend_from_slice(checksum.as_ref());
    Ok(message)
}

/// Returns the header and the chunk together, or `None` if the message is damaged.
pub(super) fn verified(message: &[u8]) -> Option<&[u8]> {
    let (content, checksum) = message.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
    content.strip_prefix(MARK).filter(|_| digest(&SHA256, content).as_ref() == checksum)
}
