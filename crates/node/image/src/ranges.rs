//! Downloads a large layer over several connections if that is faster, as with a CDN that limits each connection.
//!
//! A download begins as one plain request. If that is slow, a second connection fetches the end of the layer as a trial.
//! If the two together are clearly faster, further connections fetch the rest in parts, which wait in files for their turn.
//! Otherwise a longer trial follows, because other layers may have filled the link.
//!
//! No further request has to succeed, because the first connection stays open and goes on whenever a part is late.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_host::Context as _;
use futures::stream::{BoxStream, Fuse};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::Result;
use crate::compression::BUFFER_BYTES;

/// The connections of one pull from a registry.
pub(crate) const CONNECTIONS_MAX: usize = 8;
/// Two rounds, so that the first half of a layer is unpacked while the second arrives, and a part for the first connection.
const PARTS_PER_LAYER: u64 = 2 * (CONNECTIONS_MAX as u64 - 1) + 1;
const PART_BYTES_MIN: u64 = 4 << 20;
const PART_BYTES_MAX: u64 = 128 << 20;
/// How long the speed of one connection is measured at first, and about how long the first trial takes.
const MEASURING_TIME: Duration = Duration::from_millis(250);
/// At this speed, the unpacker can hardly keep up.
const FAST_BYTES_PER_SECOND: f64 = 100e6;
/// Two connections must be this much faster than one.
const GAIN_MIN: f64 = 1.5;

/// The bytes of a response, as they arrive.
pub(crate) type Body<'a> = BoxStream<'a, Result<Bytes>>;
/// Takes the bytes of a layer, in order.
pub(crate) type Write<'a> = &'a mut (dyn FnMut(&[u8]) -> Result<()> + Send + 'a);

/// How to get parts of a layer over further connections.
pub(crate) struct Further<'a> {
    /// Requests a range when its result is polled. Returns `None` if no request may be sent.
    pub open: Box<dyn Fn(Range<u64>) -> Option<Body<'a>> + Send + Sync + 'a>,
    /// The pull's free connections. Its queue is fair, so the first request of every layer comes before any part.
    pub connections: &'a Semaphore,
    /// Where parts wait for their turn.
    pub dir: &'a Path,
}

/// Writes the bytes of `range`, which `first` is sending. They may end early.
pub(crate) async fn download(
    first: Body<'_>,
    range: Range<u64>,
    further: Option<Further<'_>>,
    write: Write<'_>,
) -> Result<()> {
    let mut layer = Layer { first: first.fuse(), position: range.start, written: range.start, end: range.end, write };
    let mut tails = Vec::new();
    let mut time = MEASURING_TIME;
    while let Some(further) = &further
        && let Some(trial) = layer.try_second_connection(time, further).await?
    {
        layer.end = trial.tail.range.start;
        time *= 2;
        tails.push(trial.tail);
        if trial.has_helped {
            layer.fetch_in_parts(trial.bytes_per_second, further).await?;
            break;
        }
    }

    for tail in tails.iter().rev() {
        layer.append(tail).await?;
    }
    if !tails.is_empty() && layer.written == range.end {
        return Ok(());
    }
    layer.read_to(u64::MAX).await
}

struct Layer<'a, 'w> {
    first: Fuse<Body<'a>>,
    /// Where the next chunk of `first` begins. It is behind `written` after a part.
    position: u64,
    written: u64,
    /// Where the parts begin that trials have fetched.
    end: u64,
    write: Write<'w>,
}

struct Trial {
    tail: Part,
    has_helped: bool,
    /// What the first connection did alone.
    bytes_per_second: f64,
}

/// A range of the layer that has arrived.
struct Part {
    range: Range<u64>,
    /// Has no name, so nothing remains of it if the process dies.
    file: File,
}

impl Layer<'_, '_> {
    /// Returns `None` if the layer is small, the first connection ends before a trial does, or the trial fails.
    async fn try_second_connection(&mut self, time: Duration, further: &Further<'_>) -> Result<Option<Trial>> {
        let end = self.end;
        // A server may limit a connection only after a while, so a fast one is measured again.
        while end.saturating_sub(self.written) >= 2 * PART_BYTES_MIN {
            let Some(_permit) = self.read_during(further.connections.acquire()).await? else { break };
            let Some(((), bytes, seconds)) = self.measure_during(sleep(time)).await? else { break };
            let bytes_per_second = bytes as f64 / seconds;
            let ends_soon = end.saturating_sub(self.written) < (4 * bytes).max(PART_BYTES_MIN);
            if bytes == 0 || bytes_per_second >= FAST_BYTES_PER_SECOND || ends_soon {
                continue;
            }

            let tail_bytes = bytes.clamp(BUFFER_BYTES as u64, PART_BYTES_MAX);
            let range = end - tail_bytes..end;
            let Some(body) = (further.open)(range.clone()) else { break };
            // The time to connect says nothing about the speed.
            let mut body = body.peekable();
            self.read_during(Pin::new(&mut body).peek()).await?;
            let receiving = Part::receive(body.boxed(), range, further.dir);
            let Some((Some(tail), bytes, seconds)) = self.measure_during(receiving).await? else { break };
            let has_helped = (bytes + tail_bytes) as f64 > GAIN_MIN * bytes_per_second * seconds;
            return Ok(Some(Trial { tail, has_helped, bytes_per_second }));
        }
        Ok(None)
    }

    /// Writes the parts before those of the trials, up to one that fails. `bytes_per_second` is the speed of one connection.
    async fn fetch_in_parts(&mut self, bytes_per_second: f64, further: &Further<'_>) -> Result<()> {
        let end = self.end;
        let part_bytes =
            end.saturating_sub(self.written).div_ceil(PARTS_PER_LAYER).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
        let late_after = Duration::from_secs_f64(2.0 * part_bytes as f64 / bytes_per_second);
        let mut fetches = Vec::new();
        for start in (self.written + part_bytes..end).step_by(part_bytes as usize) {
            fetches.push(further.fetch(start..end.min(start + part_bytes)).boxed());
        }

        let mut parts = futures::stream::iter(fetches).buffered(CONNECTIONS_MAX - 1);
        loop {
            // Behind a part, the first connection brings nothing new at first, so it waits.
            let patience = if self.position < self.written { late_after } else { Duration::ZERO };
            let next = match timeout(patience, parts.next()).await {
                Ok(next) => next,
                Err(_) => self.read_during(parts.next()).await?.flatten(),
            };
            let Some(Some(part)) = next else { return Ok(()) };
            self.append(&part).await?;
        }
    }

    /// Writes a part, after what the first connection has to bring before it.
    async fn append(&mut self, part: &Part) -> Result<()> {
        self.read_to(part.range.start).await?;
        let mut buffer = vec![0; BUFFER_BYTES];
        while part.range.contains(&self.written) {
            let chunk = &mut buffer[..(part.range.end - self.written).min(BUFFER_BYTES as u64) as usize];
            let offset = self.written - part.range.start;
            part.file.read_exact_at(chunk, offset).context(|| "read a part of a layer".into())?;
            (self.write)(chunk)?;
            self.written += chunk.len() as u64;
            // A file is always ready, and must not keep the thread from other connections.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Reads the first connection until all before `end` is written, or until it ends. May be cancelled.
    async fn read_to(&mut self, end: u64) -> Result<()> {
        while self.written < end {
            let Some(chunk) = self.first.try_next().await? else { break };
            let known_bytes = (self.written - self.position).min(chunk.len() as u64) as usize;
            if known_bytes < chunk.len() {
                (self.write)(&chunk[known_bytes..])?;
            }
            self.position += chunk.len() as u64;
            self.written = self.written.max(self.position);
        }
        Ok(())
    }

    /// Reads the first connection while `work` runs. Returns `None` if the connection has brought all that was missing,
    /// or ends.
    async fn read_during<T>(&mut self, work: impl Future<Output = T>) -> Result<Option<T>> {
        tokio::select! {
            biased;
            output = work => Ok(Some(output)),
            result = self.read_to(self.end) => result.map(|()| None),
        }
    }

    /// Like [`Self::read_during`]. Also returns the bytes that the first connection has brought, and the seconds.
    async fn measure_during<T>(&mut self, work: impl Future<Output = T>) -> Result<Option<(T, u64, f64)>> {
        let started = Instant::now();
        let position = self.position;
        let output = self.read_during(work).await?;
        Ok(output.map(|output| (output, self.position - position, started.elapsed().as_secs_f64())))
    }
}

impl Further<'_> {
    /// Makes two attempts, so that one broken connection does not leave a long download to the first.
    async fn fetch(&self, range: Range<u64>) -> Option<Part> {
        let _permit = self.connections.acquire().await;
        for _ in 0..2 {
            let body = (self.open)(range.clone())?;
            if let Some(part) = Part::receive(body, range.clone(), self.dir).await {
                return Some(part);
            }
        }
        None
    }
}

impl Part {
    /// Returns `None` after any failure. If it is the disk's, the first connection will meet it too.
    async fn receive(mut body: Body<'_>, range: Range<u64>, dir: &Path) -> Option<Self> {
        let file =
            File::options().read(true).write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE).open(dir).ok()?;
        let mut length = 0;
        while length < range.end - range.start {
            let chunk = body.next().await?.ok()?;
            file.write_all_at(&chunk, length).ok()?;
            length += chunk.len() as u64;
        }
        Some(Self { range, file })
    }
}

#[cfg(test)]
mod tests;
