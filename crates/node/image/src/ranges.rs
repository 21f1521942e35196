//! Downloads a large layer over several connections if that is faster, as with a CDN that limits each connection.
//!
//! A download begins as one plain request. If that is slow, a second connection fetches the end of the layer as a trial.
//! If the two together are clearly faster, the rest is split into parts. Either way the bytes come out in order.
//!
//! No further request has to succeed. Each asks for all the rest of the layer, so a connection runs on through a part
//! whose own connection has failed or lags. It is closed only behind a healthy one, and the first is then only paused.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_host::Context as _;
use futures::StreamExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Interval, MissedTickBehavior};

use crate::compression::BUFFER_BYTES;
use crate::range_parts::{Body, Connection, Meter, Part};
use crate::{Error, Result};

/// How many parts arrive at a time.
const ARRIVING_PARTS_MAX: usize = 6;
/// Two rounds, so that the first half of a layer is unpacked while the second arrives.
const PARTS_PER_LAYER: u64 = 2 * ARRIVING_PARTS_MAX as u64;
/// Includes the complete parts that wait for their turn, each with an open file.
const PARTS_MAX: usize = 24;
const PART_BYTES_MIN: u64 = 4 << 20;
const PART_BYTES_MAX: u64 = 128 << 20;
/// How many requests may replace connections that have failed or lag.
const REPLACEMENTS_MAX: u32 = 8;
/// How many layers of this process may use several connections. That bounds the memory of their buffers.
static LAYERS: Semaphore = Semaphore::const_new(4);

/// How long the speed of one connection is measured, and about how long the trial takes.
const MEASURING_TIME: Duration = Duration::from_millis(250);
/// At this speed, the unpacker can hardly keep up.
const FAST_BYTES_PER_SECOND: u64 = 100_000_000;
/// Two connections must be this much faster than one.
const GAIN_MIN: f64 = 1.5;
/// A connection lags if it is `LAG_FACTOR` times slower than it could be, for this long.
const LAG_TIME: Duration = Duration::from_secs(2);
const LAG_FACTOR: u64 = 3;

/// Requests the layer from a position on, when its result is polled. Returns `None` if no request may be sent.
pub(crate) type Open<'a> = Box<dyn Fn(u64) -> Option<Body<'a>> + Send + 'a>;

/// Returns the bytes of `range`, which `first` is sending. Bytes that arrive before their turn wait in `dir`.
pub(crate) fn accelerated<'a>(first: Body<'a>, range: Range<u64>, dir: &'a Path, open: Open<'a>) -> Body<'a> {
    let mut first = Connection::new(first, range.start);
    first.is_first = true;
    let mut ticks = tokio::time::interval(MEASURING_TIME);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut download = Parts {
        open,
        dir,
        parts: VecDeque::from([Part::first(range)]),
        connections: vec![first],
        ready: VecDeque::new(),
        phase: Phase::Measuring,
        meter: None,
        single_bytes_per_second: 0,
        ticks,
        replacements: 0,
        failure: None,
        _permit: None,
    };
    // Bytes from a file are always ready, and must not keep the thread from other tasks.
    let cooperate = |chunk| async move {
        tokio::task::coop::consume_budget().await;
        chunk
    };
    futures::stream::poll_fn(move |ctx| download.poll_next(ctx)).then(cooperate).boxed()
}

struct Parts<'a> {
    open: Open<'a>,
    dir: &'a Path,
    /// All that is not passed on yet, in order.
    parts: VecDeque<Part>,
    connections: Vec<Connection<'a>>,
    /// What is passed on next: at most one chunk from each connection, and one from a file.
    ready: VecDeque<Bytes>,
    phase: Phase,
    /// Counts the bytes of all connections, from the first chunk of the one that is being measured.
    meter: Option<Meter>,
    /// What one connection alone can do.
    single_bytes_per_second: u64,
    /// Wakes the download when no bytes arrive.
    ticks: Interval,
    replacements: u32,
    /// Why a connection has last ended.
    failure: Option<Error>,
    _permit: Option<SemaphorePermit<'static>>,
}

#[derive(Clone, Copy)]
enum Phase {
    Measuring,
    /// The last part is the trial's.
    Trying,
    Single,
    Parallel {
        part_bytes: u64,
    },
}

impl Parts<'_> {
    fn poll_next(&mut self, ctx: &mut Context<'_>) -> Poll<Option<Result<Bytes>>> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Poll::Ready(Some(Ok(chunk)));
            }
            if self.parts.is_empty() {
                return Poll::Ready(None);
            }
            match self.step(ctx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(error) => {
                    self.parts.clear();
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }

    /// Returns whether anything has happened.
    fn step(&mut self, ctx: &mut Context<'_>) -> Result<bool> {
        while self.ticks.poll_tick(ctx).is_ready() {
            self.find_lagging();
        }
        self.retire_connections();
        self.advance_phase();
        if let Phase::Parallel { part_bytes } = self.phase {
            self.replace_connections(part_bytes);
            while self.split_next(part_bytes).is_some() {}
        }

        let dir = self.dir;
        let action = || format!("keep a part of a layer in {}", dir.display());
        let has_received = self.receive(ctx).context(action)?;
        let Some(first) = self.parts.front_mut() else { return Ok(true) };
        if let Some(chunk) = first.take_held().context(action)? {
            self.ready.push_back(chunk);
        } else if first.missing.is_empty() {
            self.parts.pop_front();
        } else if !has_received {
            let will_arrive = self.connections.iter().any(|connection| connection.position <= first.missing.start);
            let cut_short = || Error::Registry("the registry sent only a part of the layer".into());
            return if will_arrive { Ok(false) } else { Err(self.failure.take().unwrap_or_else(cut_short)) };
        }
        Ok(true)
    }

    /// Reads at most one chunk from each connection. Returns whether any had a chunk or has ended.
    fn receive(&mut self, ctx: &mut Context<'_>) -> io::Result<bool> {
        let mut has_received = false;
        for index in (0..self.connections.len()).rev() {
            let connection = &mut self.connections[index];
            if connection.is_paused {
                continue;
            }
            let Poll::Ready(next) = connection.body.poll_next_unpin(ctx) else { continue };
            has_received = true;
            let Some(Ok(chunk)) = next else {
                self.failure = next.and_then(Result::err);
                self.connections.remove(index);
                continue;
            };

            for part in &mut self.parts {
                self.ready.extend(part.put(connection.position, &chunk)?);
            }
            let bytes = chunk.len() as u64;
            connection.position += bytes;
            connection.meter.bytes += bytes;
            match &mut self.meter {
                Some(meter) => meter.bytes += bytes,
                // The time to connect says nothing about the speed.
                None if !connection.is_first || matches!(self.phase, Phase::Measuring) => {
                    self.meter = Some(Meter::start());
                }
                None => {}
            }
        }
        Ok(has_received)
    }

    fn advance_phase(&mut self) {
        let (Some(meter), Some(last)) = (&self.meter, self.parts.back()) else { return };
        let bytes_per_second = meter.bytes_per_second();
        match self.phase {
            Phase::Measuring if meter.elapsed() >= MEASURING_TIME && !self.connections.is_empty() => {
                // Without a trial, the next measurement follows: a server may limit a connection only after a while.
                self.meter = None;
                let Some(start) = trial_start(&last.missing, bytes_per_second) else { return };
                let Ok(permit) = LAYERS.try_acquire() else { return };
                if self.split(0, start).is_some() {
                    self.phase = Phase::Trying;
                    self.single_bytes_per_second = bytes_per_second;
                    self._permit = Some(permit);
                }
            }
            Phase::Trying if last.missing.is_empty() => {
                let has_helped = bytes_per_second as f64 > self.single_bytes_per_second as f64 * GAIN_MIN;
                let left: u64 = self.parts.iter().map(Part::missing_bytes).sum();
                let part_bytes = (left / PARTS_PER_LAYER).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
                self.phase = if has_helped { Phase::Parallel { part_bytes } } else { Phase::Single };
                // The first connection may be the one that lags.
                self.single_bytes_per_second = self.single_bytes_per_second.max(bytes_per_second / 2);
            }
            _ => {}
        }
    }

    /// Starts one more part, if there is room for one.
    fn split_next(&mut self, part_bytes: u64) -> Option<()> {
        let arriving = self.parts.iter().filter(|part| !part.missing.is_empty()).count();
        if arriving >= ARRIVING_PARTS_MAX || self.parts.len() >= PARTS_MAX {
            return None;
        }
        let index = self.parts.iter().position(|part| part.missing_bytes() > part_bytes + part_bytes / 2)?;
        self.split(index, self.parts[index].missing.start + part_bytes)
    }

    /// Gives the part at `index`, from `start` on, to a new connection.
    fn split(&mut self, index: usize, start: u64) -> Option<()> {
        let body = (self.open)(start)?;
        let part = Part::later(start..self.parts[index].missing.end, self.dir).ok()?;
        self.parts[index].missing.end = start;
        self.parts.insert(index + 1, part);
        self.connections.push(Connection::new(body, start));
        Some(())
    }

    /// Compares each connection with the fastest, and with its share of what one connection alone can do.
    fn find_lagging(&mut self) {
        let mut running: Vec<_> = self.connections.iter_mut().filter(|connection| !connection.is_paused).collect();
        for connection in running.iter_mut().filter(|connection| connection.meter.elapsed() >= LAG_TIME) {
            connection.bytes_per_second = Some(connection.meter.bytes_per_second());
            connection.meter = Meter::start();
        }

        let share = self.single_bytes_per_second / running.len().max(1) as u64;
        let possible = running.iter().filter_map(|connection| connection.bytes_per_second).fold(share, u64::max);
        for connection in running {
            connection.is_lagging = connection.bytes_per_second.is_some_and(|speed| speed < possible / LAG_FACTOR);
        }
    }

    /// Closes or pauses the connections whose next bytes another one brings sooner.
    fn retire_connections(&mut self) {
        for index in (0..self.connections.len()).rev() {
            let connection = &self.connections[index];
            let is_needed = self.next_part(connection).is_some_and(|part| {
                let mut rivals = self.connections.iter().filter(|other| other.position <= part.missing.start);
                !rivals.any(|other| !other.is_paused && other.stays_ahead_of(connection))
            });

            let connection = &mut self.connections[index];
            if connection.is_paused {
                connection.meter = Meter::start();
            }
            connection.is_paused = !is_needed;
            if !is_needed && !connection.is_first {
                self.connections.remove(index);
            }
        }
    }

    /// Sends a request for each part that no healthy connection is in or near.
    fn replace_connections(&mut self, part_bytes: u64) {
        for part in self.parts.iter().filter(|part| !part.missing.is_empty()) {
            let start = part.missing.start;
            let is_served = self.connections.iter().any(|connection| {
                let is_near = (start.saturating_sub(part_bytes / 2)..=start).contains(&connection.position);
                is_near && !connection.is_paused && !connection.is_lagging
            });
            if !is_served
                && self.replacements < REPLACEMENTS_MAX
                && let Some(body) = (self.open)(start)
            {
                self.replacements += 1;
                self.connections.push(Connection::new(body, start));
            }
        }
    }

    /// Returns the next part to which a connection can add bytes.
    fn next_part(&self, connection: &Connection<'_>) -> Option<&Part> {
        self.parts.iter().find(|part| !part.missing.is_empty() && part.missing.start >= connection.position)
    }
}

/// Returns where a second connection is to begin, or `None` if the download will soon be done anyway.
fn trial_start(missing: &Range<u64>, bytes_per_second: u64) -> Option<u64> {
    let left = missing.end - missing.start;
    if bytes_per_second >= FAST_BYTES_PER_SECOND || left < bytes_per_second.max(2 * PART_BYTES_MIN) {
        return None;
    }
    let bytes = (bytes_per_second as f64 * MEASURING_TIME.as_secs_f64()) as u64;
    Some(missing.end - bytes.clamp(BUFFER_BYTES as u64, PART_BYTES_MIN))
}

#[cfg(test)]
mod tests;
