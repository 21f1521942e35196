//! The requests and responses of a transfer: a mark, a header in JSON, a chunk, and a trailer.
//!
//! A session is opened in version 1, which every node reads. A node that knows version 2 responds in that, if the request
//! allows it, and the client continues in the version of the response.

use std::io::{self, Cursor, ErrorKind};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Group;
use crate::wire::{self, invalid, printable};
use crate::{Needs, VolumeId};

pub(super) const CHUNK_BYTES: usize = 2 << 20;
pub(super) const HEADER_BYTES_MAX: usize = 512 << 10;
/// The limit of a request or a response.
pub const MESSAGE_BYTES_MAX: usize = 3 << 20;
const TRAILER_BYTES: usize = SHA256_OUTPUT_LEN;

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
    #[serde(default, rename = "readsVersion2")]
    pub reads_version_2: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// That of release 0.4.0. The trailer is the SHA-256 of all before it.
    One,
    /// The trailer is the length of all before it, because TLS has checked each byte already.
    Two,
}

impl Version {
    pub fn of(message: &[u8]) -> Option<Self> {
        [Self::One, Self::Two].into_iter().find(|version| message.starts_with(version.mark()))
    }

    fn mark(self) -> &'static [u8] {
        match self {
            Self::One => b"coracle volumes 1\n",
            Self::Two => b"coracle volumes 2\n",
        }
    }

    fn trailer(self, head: &[u8], chunk: &[u8]) -> Vec<u8> {
        match self {
            Self::One => {
                let mut sum = Context::new(&SHA256);
                sum.update(head);
                sum.update(chunk);
                sum.finish().as_ref().to_vec()
            }
            Self::Two => format!("{:0TRAILER_BYTES$}", head.len() + chunk.len()).into_bytes(),
        }
    }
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
    /// Writes the same passes, each when it is asked to. See `pause`. Release 0.5.0 does not know it.
    Participate(Group),
    /// Writes one byte when it is ready. Reads passes and then a `Placement`, and writes a `Received`.
    Receive(VolumeId),
    /// Writes a `Probe`.
    Probe(VolumeId),
    /// Writes an `Outline`.
    Outline(VolumeId),
    /// Writes an `Outline` without needs. Release 0.6.0 does not know it.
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

pub(super) fn encode(version: Version, header: &impl Serialize, chunk: Arc<Vec<u8>>) -> io::Result<Message> {
    let mut head = version.mark().to_vec();
    put_json(&mut head, header)?;
    Ok(Message { trailer: version.trailer(&head, &chunk), head, chunk })
}

/// Returns the header and the chunk together, or `None` if the message is damaged.
pub(super) fn verified(mut message: Vec<u8>) -> Option<(Version, Cursor<Vec<u8>>)> {
    let (content, trailer) = message.split_last_chunk::<TRAILER_BYTES>()?;
    let version = Version::of(content).filter(|version| version.trailer(content, &[]) == trailer)?;

    message.truncate(message.len() - TRAILER_BYTES);
    let mut content = Cursor::new(message);
    content.set_position(version.mark().len() as u64);
    Some((version, content))
}
