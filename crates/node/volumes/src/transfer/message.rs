//! The requests and responses of a transfer: a mark, a header in JSON, a chunk, and a trailer.
//!
//! The trailer is the length of all before it, which shows a cut. TLS has checked each byte already.

use std::io::{self, Cursor, ErrorKind};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Group;
use crate::wire::{self, invalid, printable};
use crate::{Needs, VolumeId};

pub(super) const CHUNK_BYTES: usize = 2 << 20;
pub(super) const HEADER_BYTES_MAX: usize = 512 << 10;
/// The limit of a request or a response.
pub const MESSAGE_BYTES_MAX: usize = 3 << 20;
const TRAILER_BYTES: usize = 32;
const MARK: &[u8] = b"coracle volumes 2\n";

/// In the input of [`Job::Receive`].
pub(super) const PASS: u8 = 1;
pub(super) const COMMIT: u8 = 2;
/// Is answered with one byte, once the passes before it are on the disk.
pub(super) const SYNC: u8 = 3;
/// In the output of [`Job::Send`], in place of a volume's index.
pub(super) const DONE: u32 = u32::MAX;

/// A request or a response to be sent. It shares its chunk with the session, which may have to repeat it.
pub struct Message {
    head: Vec<u8>,
    chunk: Arc<Vec<u8>>,
    trailer: Vec<u8>,
}

impl Message {
    /// Returns its bytes, in order.
    #[must_use]
    pub fn parts(&self) -> [&[u8]; 3] {
        [&self.head, &self.chunk, &self.trailer]
    }

    /// Copies its bytes.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        self.parts().concat()
    }
}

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
    /// Writes the same passes, each when it is asked to. See `pause`.
    Participate(Group),
    /// Writes one byte when it is ready. Reads passes and then a `Placement`, and writes a `Received`.
    Receive(VolumeId),
    /// Writes a `Probe`.
    Probe(VolumeId),
    /// Writes an `Outline`.
    Outline(VolumeId),
    /// Writes an `Outline` without needs.
    Digests(VolumeId),
    /// Writes the passes of one volume, each when it is asked to. See `handover`.
    HandOver(Group),
    /// Ends the move of a volume, removes it unless it is being sent, and writes `null`.
    Remove(VolumeId),
    /// Writes an `Unmet` for the disk that this new volume would be on.
    Try(VolumeId, Needs),
}

impl Job {
    /// Returns the volumes whose removal ends the job.
    pub fn transferred(&self) -> &[VolumeId] {
        match self {
            Self::HandOver(group) => &group.volumes,
            Self::Receive(id) => std::slice::from_ref(id),
            Self::Inventory
            | Self::Send(_)
            | Self::Participate(_)
            | Self::Try(..)
            | Self::Probe(_)
            | Self::Outline(_)
            | Self::Digests(_)
            | Self::Remove(_) => &[],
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

pub(super) fn encode(header: &impl Serialize, chunk: Arc<Vec<u8>>) -> io::Result<Message> {
    let mut head = MARK.to_vec();
    put_json(&mut head, header)?;
    Ok(Message { trailer: trailer_of(head.len() + chunk.len()), head, chunk })
}

pub(super) fn has_mark(message: &[u8]) -> bool {
    message.starts_with(MARK)
}

/// Returns the header and the chunk together, or `None` if the message is damaged.
pub(super) fn verified(mut message: Vec<u8>) -> Option<Cursor<Vec<u8>>> {
    let (content, trailer) = message.split_last_chunk::<TRAILER_BYTES>()?;
    if !content.starts_with(MARK) || trailer_of(content.len()) != trailer {
        return None;
    }

    message.truncate(message.len() - TRAILER_BYTES);
    let mut content = Cursor::new(message);
    content.set_position(MARK.len() as u64);
    Some(content)
}

fn trailer_of(bytes: usize) -> Vec<u8> {
    format!("{bytes:0TRAILER_BYTES$}").into_bytes()
}
