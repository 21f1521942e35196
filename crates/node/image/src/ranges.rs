//! Downloads a large layer over several connections if that is faster, as with a CDN that limits each connection.
//!
//! A download begins as one plain request. If that is slow, a second connection fetches the end of the layer as a trial.
//! If the two together are clearly faster, the rest is fetched in parts. Otherwise the first request just goes on, so the
//! trial wastes nothing. Either way the bytes come out in order, and the file on disk has no gaps.

use std::collections::VecDeque;
use std::ops::Range;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::compression::BUFFER_BYTES;
use crate::{Error, Result};

/// A part is held in memory until those before it have arrived.
const PART_BYTES_MAX: u64 = 4 << 20;
const PARTS_MAX: usize = 6;
/// How many layers of this process may use several connections. With the limits above, that bounds the memory.
static LAYERS: Semaphore = Semaphore::const_new(4);

/// How long the speed of one connection is measured, and about how long the trial takes.
const MEASURING_TIME: Duration = Duration::from_millis(250);
/// At this speed, the unpacker can hardly keep up.
const FAST_BYTES_PER_SECOND: u64 = 100_000_000;
/// Two connections must be this much faster than one.
const GAIN_MIN: f64 = 1.5;

/// The bytes of a response, as they arrive.
pub(crate) type Body<'a> = BoxStream<'a, Result<Bytes>>;

/// Requests a range of the layer when its result is polled. Returns `None` if no further connection may be opened.
pub(crate) type Open<'a> = Box<dyn Fn(Range<u64>) -> Option<Body<'a>> + Send + 'a>;

/// Returns the bytes of `range`, which `first` is sending. The stream ends early if `open` declines a part.
pub(crate) fn accelerated<'a>(first: Body<'a>, range: Range<u64>, open: Open<'a>) -> Body<'a> {
    let mut download = Parts {
        open,
        unassigned: range.end..range.end,
        parts: VecDeque::from([Part::new(first, range)]),
        trial: None,
        phase: Phase::Measuring,
        meter: None,
        _permit: None,
    };
    futures::stream::poll_fn(move |ctx| download.poll_next(ctx)).boxed()
}

struct Parts<'a> {
    open: Open<'a>,
    /// The parts that are being fetched or are waiting to be passed on, in order.
    parts: VecDeque<Part<'a>>,
    /// What lies between those and the trial's part.
    unassigned: Range<u64>,
    /// The end of the layer.
    trial: Option<Part<'a>>,
    phase: Phase,
    /// Counts from the first chunk of the connection that is being measured.
    meter: Option<Meter>,
    _permit: Option<SemaphorePermit<'static>>,
}

#[derive(Clone, Copy)]
enum Phase {
    Measuring,
    /// The trial's part begins at `start`. One connection alone has had `bytes_per_second`.
    Trying {
        start: u64,
        bytes_per_second: u64,
    },
    Decided,
}

impl Parts<'_> {
    fn poll_next(&mut self, ctx: &mut Context<'_>) -> Poll<Option<Result<Bytes>>> {
        loop {
            self.poll_trial(ctx);
            self.start_parts();
            for part in self.parts.iter_mut().skip(1) {
                part.fill(ctx);
            }

            let Some(first) = self.parts.front_mut() else { return Poll::Ready(None) };
            let Some(chunk) = ready!(first.poll_next(ctx)) else {
                self.parts.pop_front();
                continue;
            };
            if let Ok(chunk) = &chunk {
                self.count(chunk.len() as u64);
            }
            return Poll::Ready(Some(chunk));
        }
    }

    fn start_parts(&mut self) {
        while !self.unassigned.is_empty() && self.parts.len() < PARTS_MAX {
            let range = self.unassigned.start..self.unassigned.end.min(self.unassigned.start + PART_BYTES_MAX);
            let Some(body) = (self.open)(range.clone()) else { return };
            self.unassigned.start = range.end;
            self.parts.push_back(Part::new(body, range));
        }
        if self.unassigned.is_empty() && matches!(self.phase, Phase::Decided) {
            self.parts.extend(self.trial.take());
        }
    }

    /// Counts a chunk of the first connection, and starts the trial if that connection is slow.
    fn count(&mut self, bytes: u64) {
        if let Some(meter) = &mut self.meter {
            meter.bytes += bytes;
        }
        let (Phase::Measuring, Some(first)) = (self.phase, self.parts.front()) else { return };
        let meter = self.meter.get_or_insert_with(Meter::start);
        if meter.since.elapsed() < MEASURING_TIME {
            return;
        }

        // Without a trial, the next measurement follows: a server may limit a connection only after a while.
        let bytes_per_second = meter.bytes_per_second();
        self.meter = None;
        let Some(range) = trial_range(&first.missing, bytes_per_second) else { return };
        let Ok(permit) = LAYERS.try_acquire() else { return };
        let Some(body) = (self.open)(range.clone()) else { return };
        self.phase = Phase::Trying { start: range.start, bytes_per_second };
        self.trial = Some(Part::new(body, range));
        self._permit = Some(permit);
    }

    /// Reads the trial's part. When that has ended, decides how to get the rest.
    fn poll_trial(&mut self, ctx: &mut Context<'_>) {
        let (Phase::Trying { start, bytes_per_second }, Some(trial)) = (self.phase, &mut self.trial) else { return };
        let received = trial.fill(ctx);
        match &mut self.meter {
            Some(meter) => meter.bytes += received,
            // The time to connect says nothing about the speed.
            None if received > 0 => self.meter = Some(Meter::start()),
            None => {}
        }
        if trial.body.is_some() {
            return;
        }

        self.phase = Phase::Decided;
        let meter = self.meter.take();
        let first = self.parts.front_mut().filter(|first| first.missing.start <= start);
        let (Some(first), None) = (first, &trial.failure) else {
            self.trial = None;
            return;
        };
        let has_helped = meter.is_some_and(|meter| meter.is_faster_than(bytes_per_second as f64 * GAIN_MIN));
        first.missing.end = if has_helped { start.min(first.missing.start + PART_BYTES_MAX) } else { start };
        self.unassigned = first.missing.end..start;
    }
}

/// Returns the range that a second connection is to fetch, or `None` if the download will soon be done anyway.
fn trial_range(missing: &Range<u64>, bytes_per_second: u64) -> Option<Range<u64>> {
    let left = missing.end - missing.start;
    if bytes_per_second >= FAST_BYTES_PER_SECOND || left < bytes_per_second.max(2 * PART_BYTES_MAX) {
        return None;
    }
    let bytes = (bytes_per_second as f64 * MEASURING_TIME.as_secs_f64()) as u64;
    Some(missing.end - bytes.clamp(BUFFER_BYTES as u64, PART_BYTES_MAX)..missing.end)
}

/// The bytes that have arrived since some time.
struct Meter {
    since: Instant,
    bytes: u64,
}

impl Meter {
    fn start() -> Self {
        Self { since: Instant::now(), bytes: 0 }
    }

    fn bytes_per_second(&self) -> u64 {
        (self.bytes as f64 / self.since.elapsed().as_secs_f64()) as u64
    }

    /// A part that has arrived all at once says nothing, and so is not faster.
    fn is_faster_than(&self, bytes_per_second: f64) -> bool {
        self.bytes as f64 > bytes_per_second * self.since.elapsed().as_secs_f64()
    }
}

/// One response.
struct Part<'a> {
    /// `None` once it has ended. The first response may hold more than its part, and is then closed early.
    body: Option<Body<'a>>,
    /// What has not arrived yet.
    missing: Range<u64>,
    /// What has arrived before its turn.
    held: BytesMut,
    failure: Option<Error>,
}

impl<'a> Part<'a> {
    fn new(body: Body<'a>, range: Range<u64>) -> Self {
        Self { body: Some(body), missing: range, held: BytesMut::new(), failure: None }
    }

    /// Holds all that has arrived, and returns how much that was.
    fn fill(&mut self, ctx: &mut Context<'_>) -> u64 {
        let before = self.missing.start;
        while let Poll::Ready(Some(chunk)) = self.poll_body(ctx) {
            self.held.reserve(chunk.len() + (self.missing.end - self.missing.start) as usize);
            self.held.extend_from_slice(&chunk);
        }
        self.missing.start - before
    }

    fn poll_next(&mut self, ctx: &mut Context<'_>) -> Poll<Option<Result<Bytes>>> {
        if !self.held.is_empty() {
            return Poll::Ready(Some(Ok(self.held.split_to(self.held.len().min(BUFFER_BYTES)).freeze())));
        }
        let chunk = ready!(self.poll_body(ctx));
        Poll::Ready(chunk.map(Ok).or_else(|| self.failure.clone().map(Err)))
    }

    fn poll_body(&mut self, ctx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.missing.is_empty() {
            self.body = None;
        }
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let cut_short = || Err(Error::Registry("the registry sent only a part of the layer".into()));
        match ready!(body.poll_next_unpin(ctx)).unwrap_or_else(cut_short) {
            Ok(mut chunk) => {
                chunk.truncate(usize::try_from(self.missing.end - self.missing.start).unwrap_or(usize::MAX));
                self.missing.start += chunk.len() as u64;
                Poll::Ready(Some(chunk))
            }
            Err(error) => {
                self.body = None;
                self.failure = Some(error);
                Poll::Ready(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Arc, Mutex};

    use tokio::time::{sleep, sleep_until};

    use super::*;

    const MB: u64 = 1_000_000;
    const CHUNK_BYTES: u64 = 65_521;

    /// A server behind a link, in virtual time. The speeds are in bytes a second.
    struct Network {
        layer: Bytes,
        link: u64,
        connection: u64,
        /// The number of the range request that fails, from 1. No further one is allowed after it.
        failing: u64,
        link_free_at: Mutex<Instant>,
        requests: AtomicU64,
    }

    impl Network {
        fn send(self: Arc<Self>, range: Range<u64>) -> Body<'static> {
            let time = |speed: u64| Duration::from_micros(CHUNK_BYTES * MB / speed);
            let began = Instant::now() + Duration::from_millis(20);
            let chunks = futures::stream::iter(range.clone().step_by(CHUNK_BYTES as usize).zip(0..));
            let send_chunk = move |(start, index): (u64, u32)| {
                let network = self.clone();
                let end = range.end.min(start + CHUNK_BYTES);
                async move {
                    sleep_until(began + time(network.connection) * index).await;
                    // The link's queue evens out the timer's steps of a millisecond.
                    let earliest = Instant::now() - Duration::from_millis(5);
                    let arrival = network.link_free_at.lock().unwrap().max(earliest) + time(network.link);
                    *network.link_free_at.lock().unwrap() = arrival;
                    sleep_until(arrival).await;
                    Ok(network.layer.slice(start as usize..end as usize))
                }
            };
            chunks.then(send_chunk).boxed()
        }

        fn open(self: Arc<Self>, range: Range<u64>) -> Option<Body<'static>> {
            let number = self.requests.load(Ordering::Relaxed) + 1;
            if number > self.failing {
                return None;
            }
            self.requests.store(number, Ordering::Relaxed);
            if number == self.failing {
                let refusal = async { Err(Error::Registry("429".into())) };
                return Some(futures::stream::once(refusal).boxed());
            }
            Some(self.send(range))
        }
    }

    /// Returns the bytes that came out, the virtual seconds and the number of range requests.
    async fn download(layer: &Bytes, link: u64, connection: u64, failing: u64) -> (u64, f64, u64) {
        sleep(Duration::from_secs(1)).await;
        let began = Instant::now();
        let link_free_at = Mutex::new(began);
        let network =
            Arc::new(Network { layer: layer.clone(), link, connection, failing, link_free_at, requests: 0.into() });
        let whole = 0..layer.len() as u64;
        let first = network.clone().send(whole.clone());
        let mut body = accelerated(first, whole, Box::new(|range| network.clone().open(range)));

        let mut position = 0;
        while let Some(Ok(chunk)) = body.next().await {
            assert!(layer[position..].starts_with(&chunk), "wrong bytes at {position}");
            position += chunk.len();
        }
        (position as u64, began.elapsed().as_secs_f64(), network.requests.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn several_connections_are_used_only_where_they_help() {
        let pattern: Vec<u8> = (0..250).collect();
        let layer = Bytes::from(pattern.repeat(400_000));
        let never = u64::MAX;

        let (bytes, seconds, _) = download(&layer, 125 * MB, 12 * MB, never).await;
        assert!(bytes == 100 * MB && seconds < 100.0 / 12.0 / 3.0, "a limit on each connection: {seconds}");

        for link in [MB, 12 * MB, 50 * MB] {
            let (bytes, seconds, requests) = download(&layer, link, 1000 * MB, never).await;
            assert_eq!((bytes, requests), (100 * MB, 1), "a slow link gets only the trial");
            assert!(seconds < 1.02 * (bytes / link) as f64 + 0.4, "{link}: {seconds}");
        }
        assert_eq!(download(&layer, 125 * MB, 1000 * MB, never).await.2, 0, "a fast link");
        assert_eq!(download(&layer.slice(..8_000_000), 125 * MB, MB, never).await.2, 0, "a small layer");

        let (bytes, _, requests) = download(&layer, 125 * MB, 12 * MB, 1).await;
        assert_eq!((bytes, requests), (100 * MB, 1), "the first connection goes on after a failed trial");
        for failing in [2, 5, 12] {
            let (bytes, _, requests) = download(&layer, 125 * MB, 12 * MB, failing).await;
            assert!(requests == failing && bytes > (failing - 1) * PART_BYTES_MAX, "the parts before it count");
        }
    }
}
