//! Downloads from a simulated server, in virtual time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

use tokio::time::{Instant, sleep, sleep_until};

use super::*;
use crate::Error;

const MB: u64 = 1_000_000;
const CHUNK_BYTES: u64 = 65_521;

static LAYER: LazyLock<Bytes> = LazyLock::new(|| (0..251).collect::<Vec<u8>>().repeat(400_000).into());

/// How the server treats a request.
#[derive(Debug, Clone, Copy)]
enum Response {
    Normal,
    /// As after status 429, no further request is allowed.
    Refused,
    /// At this many bytes a second.
    Slow(u64),
    /// After this many chunks.
    Stalled(usize),
    Cut(usize),
}

/// A server behind a link. The speeds are in bytes a second.
struct Network {
    link: u64,
    connection: u64,
    /// Gets the number of the request. The download's own is 0, and the trial is 1.
    respond: Box<dyn Fn(u64) -> Response + Send + Sync>,
    link_free_at: Mutex<Instant>,
    is_refusing: AtomicBool,
    requests: AtomicU64,
    sent: AtomicU64,
}

#[derive(Debug)]
struct Outcome {
    is_complete: bool,
    seconds: f64,
    requests: u64,
    /// Bytes on the link.
    sent: u64,
}

impl Network {
    fn open(self: Arc<Self>, range: Range<u64>) -> Option<Body<'static>> {
        if self.is_refusing.load(Ordering::Relaxed) {
            return None;
        }
        let fail_after = |delay| {
            futures::stream::once(async move {
                sleep(delay).await;
                Err(Error::Registry("failed".into()))
            })
        };
        let normal = self.clone().send(range.clone(), self.connection);
        Some(match (self.respond)(self.requests.fetch_add(1, Ordering::Relaxed)) {
            Response::Normal => normal,
            Response::Refused => {
                let refusal = fail_after(Duration::from_millis(20));
                refusal.inspect(move |_| self.is_refusing.store(true, Ordering::Relaxed)).boxed()
            }
            Response::Slow(speed) => self.send(range, speed),
            Response::Stalled(chunks) => normal.take(chunks).chain(fail_after(Duration::from_secs(60))).boxed(),
            Response::Cut(chunks) => normal.take(chunks).chain(fail_after(Duration::ZERO)).boxed(),
        })
    }

    fn send(self: Arc<Self>, range: Range<u64>, speed: u64) -> Body<'static> {
        let time = |speed: u64| Duration::from_micros(CHUNK_BYTES * MB / speed);
        // The queues even out the timer's steps of a millisecond. A pause saves up no more than that.
        let earliest = || Instant::now() - Duration::from_millis(5);
        let next_chunk = move |(start, due): (u64, Instant)| {
            let network = self.clone();
            async move {
                if start == range.end {
                    return None;
                }
                let due = due.max(earliest());
                sleep_until(due).await;
                let arrival = network.link_free_at.lock().unwrap().max(earliest()) + time(network.link);
                *network.link_free_at.lock().unwrap() = arrival;
                sleep_until(arrival).await;

                let end = range.end.min(start + CHUNK_BYTES);
                network.sent.fetch_add(end - start, Ordering::Relaxed);
                Some((Ok(LAYER.slice(start as usize..end as usize)), (end, due + time(speed))))
            }
        };
        futures::stream::unfold((range.start, Instant::now() + Duration::from_millis(20)), next_chunk).boxed()
    }
}

async fn download(
    size: u64,
    link: u64,
    connection: u64,
    respond: impl Fn(u64) -> Response + Send + Sync + 'static,
) -> Outcome {
    sleep(Duration::from_secs(1)).await;
    let began = Instant::now();
    let network = Arc::new(Network {
        link,
        connection,
        respond: Box::new(respond),
        link_free_at: Mutex::new(began),
        is_refusing: false.into(),
        requests: 0.into(),
        sent: 0.into(),
    });
    let dir = tempfile::tempdir().unwrap();
    let first = network.clone().open(0..size).unwrap();
    let connections = Semaphore::new(CONNECTIONS_MAX - 1);
    let open = Box::new(|range| network.clone().open(range));
    let further = Further { open, connections: &connections, dir: dir.path() };

    let mut position = 0;
    let mut write = |chunk: &[u8]| {
        assert!(LAYER[position..].starts_with(chunk), "wrong bytes at {position}");
        position += chunk.len();
        Ok(())
    };
    let result = super::download(first, 0..size, Some(further), &mut write).await;
    Outcome {
        is_complete: result.is_ok() && position as u64 == size,
        seconds: began.elapsed().as_secs_f64(),
        requests: network.requests.load(Ordering::Relaxed),
        sent: network.sent.load(Ordering::Relaxed),
    }
}

/// Downloads a layer that takes 16 seconds over one connection.
async fn download_limited(respond: impl Fn(u64) -> Response + Send + Sync + 'static) -> Outcome {
    download(40 * MB, 125 * MB, 5 * MB / 2, respond).await
}

#[tokio::test(start_paused = true)]
async fn several_connections_are_used_only_where_they_help() {
    let normal = |_| Response::Normal;
    let limited = download(100 * MB, 125 * MB, 12 * MB, normal).await;
    assert!(limited.is_complete && limited.seconds < 100.0 / 12.0 / 3.0, "{limited:?}");
    assert!(limited.requests <= 16 && limited.sent < 102 * MB, "{limited:?}");

    let shared = download(100 * MB, 10 * MB, 5 * MB, normal).await;
    assert!(shared.is_complete && shared.seconds < 12.0, "a link with room for two connections: {shared:?}");

    for link in [MB, 12 * MB, 50 * MB] {
        let slow = download(100 * MB, link, 1000 * MB, normal).await;
        assert!(slow.is_complete && (2..=8).contains(&slow.requests), "a slow link gets only trials: {link}, {slow:?}");
        assert!(slow.seconds < 1.02 * (100 * MB / link) as f64 + 0.4, "{link}: {slow:?}");
    }
    let busy_at_first = |number| if number == 1 { Response::Slow(MB / 2) } else { Response::Normal };
    let retried = download(100 * MB, 125 * MB, 5 * MB / 2, busy_at_first).await;
    assert!(retried.is_complete && retried.seconds < 40.0 / 3.0, "a first trial without gain: {retried:?}");

    assert_eq!(download(100 * MB, 125 * MB, 1000 * MB, normal).await.requests, 1, "a fast link");
    assert_eq!(download(8 * MB, 125 * MB, MB, normal).await.requests, 1, "a small layer");
}

#[tokio::test(start_paused = true)]
async fn a_download_ends_whatever_becomes_of_the_further_requests() {
    for allowed in [1, 2, 4, 5, 9, u64::MAX] {
        for further in [Response::Normal, Response::Cut(20), Response::Stalled(20), Response::Slow(25_000)] {
            let respond = move |number| match number {
                _ if number >= allowed => Response::Refused,
                0 | 1 => Response::Normal,
                _ => further,
            };
            let outcome = download_limited(respond).await;
            assert!(outcome.is_complete && outcome.seconds < 2.0 * 16.0, "{allowed}, {further:?}: {outcome:?}");
            assert!(outcome.requests <= 2 * PARTS_PER_LAYER, "{allowed}, {further:?}: {outcome:?}");
        }
    }

    let outcome = download_limited(|number| if number == 0 { Response::Cut(50) } else { Response::Refused }).await;
    assert!(!outcome.is_complete, "without any connection, it fails");
}

#[tokio::test(start_paused = true)]
async fn a_part_that_is_cut_is_requested_again_and_one_that_is_late_is_left_to_the_first_connection() {
    for faulty in [2, 3, 6, 8] {
        for (fault, seconds_max) in
            [(Response::Cut(30), 8.0), (Response::Slow(25_000), 22.0), (Response::Stalled(30), 22.0)]
        {
            let outcome = download_limited(move |number| if number == faulty { fault } else { Response::Normal }).await;
            assert!(outcome.is_complete && outcome.seconds < seconds_max, "{faulty}, {fault:?}: {outcome:?}");
        }
    }
    for fault in [Response::Slow(25_000), Response::Stalled(2), Response::Cut(2)] {
        let outcome = download_limited(move |number| if number == 1 { fault } else { Response::Normal }).await;
        assert!(outcome.is_complete && outcome.seconds < 16.0 + 3.0, "the trial, {fault:?}: {outcome:?}");
    }
}
