//! The parts of a layer that is downloaded over several connections, and those connections.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use tokio::time::Instant;

use crate::Result;
use crate::compression::BUFFER_BYTES;

/// The bytes of a response, as they arrive.
pub(crate) type Body<'a> = BoxStream<'a, Result<Bytes>>;

/// A range of the layer. It fills from its beginning, from whichever connection gets there first.
pub(crate) struct Part {
    /// What has not arrived yet.
    pub missing: Range<u64>,
    /// `None` once all that has arrived is passed on.
    held: Option<Held>,
}

/// What has arrived before its turn.
struct Held {
    /// Has no name, so nothing remains of it if the process dies.
    file: File,
    unread: Range<u64>,
}

impl Part {
    /// Returns the part whose turn it is.
    pub fn first(missing: Range<u64>) -> Self {
        Self { missing, held: None }
    }

    /// Returns a part that waits for its turn in a file in `dir`.
    pub fn later(missing: Range<u64>, dir: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE).open(dir)?;
        Ok(Self { missing, held: Some(Held { file, unread: 0..0 }) })
    }

    pub fn missing_bytes(&self) -> u64 {
        self.missing.end - self.missing.start
    }

    /// Takes what it lacks of a chunk that begins at `position`. Returns that if it is this part's turn.
    pub fn put(&mut self, position: u64, chunk: &Bytes) -> io::Result<Option<Bytes>> {
        let end = self.missing.end.min(position + chunk.len() as u64);
        if !(position..end).contains(&self.missing.start) {
            return Ok(None);
        }
        let new = chunk.slice((self.missing.start - position) as usize..(end - position) as usize);
        self.missing.start = end;

        let Some(Held { file, unread }) = &mut self.held else { return Ok(Some(new)) };
        file.write_all_at(&new, unread.end)?;
        unread.end += new.len() as u64;
        Ok(None)
    }

    /// Returns the next of the bytes that it holds. After the last of them, it is this part's turn.
    pub fn take_held(&mut self) -> io::Result<Option<Bytes>> {
        let Some(Held { file, unread }) = self.held.as_mut().filter(|held| !held.unread.is_empty()) else {
            self.held = None;
            return Ok(None);
        };
        let mut chunk = vec![0; (unread.end - unread.start).min(BUFFER_BYTES as u64) as usize];
        file.read_exact_at(&mut chunk, unread.start)?;
        unread.start += chunk.len() as u64;
        Ok(Some(chunk.into()))
    }
}

/// A response that goes on to the end of the layer.
pub(crate) struct Connection<'a> {
    pub body: Body<'a>,
    start: u64,
    /// Where its next chunk begins.
    pub position: u64,
    /// The download's own request, which is paused where another connection would be closed.
    pub is_first: bool,
    pub is_paused: bool,
    pub is_lagging: bool,
    /// The last measurement.
    pub bytes_per_second: Option<u64>,
    pub meter: Meter,
}

impl<'a> Connection<'a> {
    pub fn new(body: Body<'a>, start: u64) -> Self {
        Self {
            body,
            start,
            position: start,
            is_first: false,
            is_paused: false,
            is_lagging: false,
            bytes_per_second: None,
            meter: Meter::start(),
        }
    }

    /// Whether this connection is further than `other`, and there is no sign that `other` will overtake it.
    pub fn stays_ahead_of(&self, other: &Self) -> bool {
        let own_speed = self.bytes_per_second.unwrap_or(0);
        let may_be_overtaken = self.is_lagging && other.bytes_per_second.is_none_or(|speed| speed > 2 * own_speed);
        self.position > self.start && self.position > other.position && !may_be_overtaken
    }
}

/// The bytes that have arrived since some time.
pub(crate) struct Meter {
    since: Instant,
    pub bytes: u64,
}

impl Meter {
    pub fn start() -> Self {
        Self { since: Instant::now(), bytes: 0 }
    }

    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }

    /// Without bytes, the result is 0 even if no time has passed.
    pub fn bytes_per_second(&self) -> u64 {
        (self.bytes as f64 / self.elapsed().as_secs_f64().max(0.001)) as u64
    }
}
