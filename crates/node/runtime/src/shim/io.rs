//! Non-blocking reads and buffered writes for container streams.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use rustix::io::Errno;

/// Bytes buffered for a slow reader before its source is paused.
const PENDING_BYTES_MAX: usize = 256 << 10;
pub(super) const READ_BYTES: usize = 32 << 10;

/// The result of a non-blocking read or write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoOutcome {
    Bytes(usize),
    WouldBlock,
    Closed,
}

pub(super) fn read(from: &OwnedFd, buffer: &mut [u8]) -> IoOutcome {
    loop {
        match rustix::io::read(from, &mut *buffer) {
            Ok(0) => return IoOutcome::Closed,
            Ok(count) => return IoOutcome::Bytes(count),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => return IoOutcome::WouldBlock,
            // A terminal whose other end was closed gives EIO.
            Err(_) => return IoOutcome::Closed,
        }
    }
}

fn write(to: &OwnedFd, bytes: &[u8]) -> IoOutcome {
    loop {
        match rustix::io::write(to, bytes) {
            Ok(count) => return IoOutcome::Bytes(count),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => return IoOutcome::WouldBlock,
            Err(_) => return IoOutcome::Closed,
        }
    }
}

/// A non-blocking descriptor with a buffer for the bytes it has not accepted yet.
pub(super) struct Sink {
    pub file: OwnedFd,
    pub token: u64,
    pending: VecDeque<u8>,
    pub closed: bool,
    /// A program may close and reopen its terminal. Input in between is dropped, but the sink stays open.
    pub is_terminal: bool,
}

impl Sink {
    pub fn new(file: OwnedFd, token: u64) -> Self {
        Self { file, token, pending: VecDeque::new(), closed: false, is_terminal: false }
    }

    pub fn to_terminal(file: OwnedFd, token: u64) -> Self {
        Self { is_terminal: true, ..Self::new(file, token) }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        if self.closed {
            return;
        }
        let mut rest = bytes;
        if self.pending.is_empty() {
            match write(&self.file, bytes) {
                IoOutcome::Bytes(count) => rest = bytes.get(count..).unwrap_or_default(),
                IoOutcome::WouldBlock => {}
                IoOutcome::Closed if self.is_terminal => return,
                IoOutcome::Closed => self.closed = true,
            }
        }
        if !self.closed {
            self.pending.extend(rest);
        }
    }

    pub fn flush(&mut self) {
        while !self.closed && !self.pending.is_empty() {
            match write(&self.file, self.pending.as_slices().0) {
                IoOutcome::Bytes(count) => drop(self.pending.drain(..count)),
                IoOutcome::WouldBlock => return,
                IoOutcome::Closed if self.is_terminal => self.pending.clear(),
                IoOutcome::Closed => self.closed = true,
            }
        }
        if self.pending.is_empty() {
            self.pending.shrink_to_fit();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.closed || self.pending.is_empty()
    }

    pub fn is_full(&self) -> bool {
        !self.closed && self.pending.len() >= PENDING_BYTES_MAX
    }
}
