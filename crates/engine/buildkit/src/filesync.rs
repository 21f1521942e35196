//! Copies a directory from or to a client. Source: tonistiigi/fsutil, `send.go` and `receive.go`.
//!
//! The sender lists all files, parents first. The receiver requests contents by their position in that list, and gets
//! chunks of which the last is empty.

mod listing;
mod mirror;
mod receive;
mod send;
#[cfg(test)]
mod tests;

use anyhow::Result;
pub(crate) use receive::{Received, receive};
pub(crate) use send::send;

use crate::messages::session::Packet;

/// The kinds of packets.
const STAT: i32 = 0;
const REQUEST: i32 = 1;
const DATA: i32 = 2;
pub(crate) const FINISH: i32 = 3;
pub(crate) const ERROR: i32 = 4;

/// The list is held in memory.
pub(crate) const ENTRIES_MAX: usize = 2_000_000;
pub(crate) const CONTEXT_BYTES_MAX: u64 = 256 << 30;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// How many files are on their way at once.
pub(crate) const REQUESTS_MAX: usize = 64;

/// The other end of one transfer.
pub(crate) trait Peer {
    fn send(&mut self, packet: Packet) -> Result<()>;
    /// Fails if the peer has ended the transfer or reports an error.
    fn receive(&mut self) -> Result<Packet>;
    /// Ends a transfer that has succeeded on this side.
    fn finish(&mut self) -> Result<()>;
}

/// A part of a client's directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Selection {
    /// The name under which the client offers it.
    pub dir: String,
    /// Empty for all of it.
    pub paths: Vec<String>,
    pub excludes: Vec<String>,
}
