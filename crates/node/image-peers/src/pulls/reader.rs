//! Reads the layers of one pull from its peers, and goes on to the next peer when one fails.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Body;
use coracle_image::Error;
use coracle_tasks::locked;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep_until, timeout};

use super::patience::Patience;
use crate::peer::Peer;

/// How long a peer may send nothing at all.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The least time between two requests for a layer.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The peers of one pull.
pub(super) struct Reader {
    /// The start of each request's path.
    path: String,
    sources: Vec<Source>,
    waiting: Mutex<Patience>,
}

/// A peer, and how it has done in this pull.
pub(super) struct Source {
    peer: Peer,
    sending: Mutex<Patience>,
    has_sent: AtomicBool,
    is_given_up: AtomicBool,
}

/// How far one layer has been read.
pub(super) struct Position {
    layer: usize,
    rest: Range<u64>,
    /// The index of the peer in use.
    source: usize,
    /// Its current response.
    body: Option<Body>,
    next_request: Instant,
}

/// Why a peer sends no more of a layer.
enum Stop {
    /// It may have other layers.
    Lacks,
    /// It is of no use to this pull.
    Failed(String),
    /// It has cost time, so the next pulls avoid it too.
    Delayed(&'static str),
}

impl Source {
    pub fn new(peer: Peer) -> Self {
        Self { peer, sending: Mutex::new(Patience::SENDING), has_sent: false.into(), is_given_up: false.into() }
    }
}

impl Position {
    pub fn new(layer: usize, rest: Range<u64>) -> Self {
        Self { layer, rest, source: 0, body: None, next_request: Instant::now() }
    }
}

impl Reader {
    pub fn new(path: String, sources: Vec<Source>) -> Self {
        Self { path, sources, waiting: Mutex::new(Patience::WAITING) }
    }

    /// Returns the next bytes, or `None` at the end or if no peer is left. `avoid` gets a node that was slow, and why.
    pub async fn next(&self, position: &mut Position, avoid: &(dyn Fn(&str, &str) + Sync)) -> Option<Bytes> {
        while !position.rest.is_empty() {
            let source = self.sources.get(position.source)?;
            let is_given_up = source.is_given_up.load(Ordering::Relaxed);
            match if is_given_up { Err(Stop::Lacks) } else { self.read(source, position).await } {
                Ok(chunk) => return Some(chunk),
                Err(Stop::Lacks) => {}
                Err(Stop::Failed(reason)) => {
                    tracing::debug!(node = source.peer.node, reason, "failed to get a layer from a peer");
                    source.is_given_up.store(true, Ordering::Relaxed);
                }
                Err(Stop::Delayed(reason)) => {
                    avoid(&source.peer.node, reason);
                    source.is_given_up.store(true, Ordering::Relaxed);
                }
            }
            (position.source, position.body) = (position.source + 1, None);
        }
        None
    }

    /// Gives up all peers, and returns those that have sent something.
    pub fn reject(&self) -> Vec<String> {
        self.sources.iter().for_each(|source| source.is_given_up.store(true, Ordering::Relaxed));
        let senders = self.sources.iter().filter(|source| source.has_sent.load(Ordering::Relaxed));
        senders.map(|source| source.peer.node.clone()).collect()
    }

    async fn read(&self, source: &Source, position: &mut Position) -> Result<Bytes, Stop> {
        loop {
            let Some(body) = &mut position.body else {
                position.body = Some(self.request(source, position).await?);
                continue;
            };
            let started = Instant::now();
            let frame = timeout(SILENCE_MAX, body.frame()).await.map_err(|_| Stop::Delayed("it stopped sending"))?;
            let frame = frame.transpose().map_err(|error| Stop::Failed(error.to_string()))?;
            if frame.is_none() {
                position.body = None;
            }
            let chunk = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
            if chunk.len() as u64 > position.rest.end - position.rest.start {
                return Err(Stop::Failed("it sent more than the layer has".to_owned()));
            }
            if !locked(&source.sending).spend(started.elapsed(), chunk.len()) {
                return Err(Stop::Delayed("it sends too slowly"));
            }
            if !chunk.is_empty() {
                locked(&self.waiting).spend(Duration::ZERO, chunk.len());
                source.has_sent.store(true, Ordering::Relaxed);
                position.rest.start += chunk.len() as u64;
                return Ok(chunk);
            }
        }
    }

    async fn request(&self, source: &Source, position: &mut Position) -> Result<Body, Stop> {
        let started = Instant::now();
        sleep_until(position.next_request).await;
        position.next_request = Instant::now() + REQUEST_INTERVAL_MIN;
        let path = format!("{}&layer={}&offset={}", self.path, position.layer, position.rest.start);
        let response = timeout(SILENCE_MAX, source.peer.get(&path)).await;
        let response = response.map_err(|_| Stop::Delayed("it does not respond"))?;
        if !locked(&self.waiting).spend(started.elapsed(), 0) {
            return Err(Stop::Failed("its own download is too slow".to_owned()));
        }
        response.map_err(|error| match error {
            Error::NotFound(_) => Stop::Lacks,
            error => Stop::Failed(error.to_string()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_client::{BoxError, Client, Transport, TransportError, full_body};
    use futures::StreamExt as _;
    use http::{Request, Response, StatusCode};
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    use super::*;

    const LAYER: &[u8; 100] = &[7; 100];

    /// A peer that behaves as its name says.
    struct Fake(&'static str);

    #[async_trait::async_trait]
    impl Transport for Fake {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            let offset: usize = request.uri().to_string().rsplit('=').next().unwrap().parse().unwrap();
            let drip = |pause: u64| {
                let bytes = futures::stream::iter(0..).then(move |index| async move {
                    tokio::time::sleep(Duration::from_secs(pause.min(index * pause))).await;
                    Ok::<_, BoxError>(Frame::data(Bytes::from_static(&LAYER[..1])))
                });
                StreamBody::new(bytes).boxed_unsync()
            };
            let (status, body) = match self.0 {
                "silent" => std::future::pending().await,
                "lacks" => (StatusCode::NOT_FOUND, full_body("")),
                "busy" => (StatusCode::TOO_MANY_REQUESTS, full_body("")),
                "empty" => (StatusCode::OK, full_body("")),
                "long" => (StatusCode::OK, full_body(vec![0; 101])),
                "slow" => (StatusCode::OK, drip(1)),
                "stalls" => (StatusCode::OK, drip(3600)),
                _ => (StatusCode::OK, full_body(LAYER[offset..LAYER.len().min(offset + 30)].to_vec())),
            };
            Ok(Response::builder().status(status).body(body).unwrap())
        }
    }

    /// Returns the bytes that were read, the seconds of virtual time that it took, and the nodes to avoid.
    async fn read(peers: &[&'static str]) -> (usize, u64, String) {
        let peer = |name: &&'static str| Peer::new(name, Client::new(Arc::new(Fake(name)), "test"), String::new());
        let reader = Reader::new("layers?".to_owned(), peers.iter().map(peer).map(Source::new).collect());
        let mut position = Position::new(0, 0..LAYER.len() as u64);
        let mut bytes = 0;
        let started = Instant::now();
        let avoided = Mutex::new(Vec::new());
        while let Some(chunk) = reader.next(&mut position, &|node, _| locked(&avoided).push(node.to_owned())).await {
            bytes += chunk.len();
        }
        (bytes, started.elapsed().as_secs(), avoided.into_inner().unwrap().join(" "))
    }

    #[tokio::test(start_paused = true)]
    async fn a_bad_peer_costs_a_bounded_time_and_the_next_one_continues() {
        for (peers, bytes, seconds, avoided) in [
            (&["good"][..], 100, 0, ""),
            (&["lacks", "busy", "long", "good"], 100, 0, ""),
            (&["silent", "good"], 100, 10, "silent"),
            (&["stalls", "good"], 100, 10, "stalls"),
            (&["stalls"], 1, 10, "stalls"),
            (&["slow", "good"], 100, 15, "slow"),
            (&["empty", "empty", "empty"], 0, 90, ""),
        ] {
            assert_eq!(read(peers).await, (bytes, seconds, avoided.to_owned()), "{peers:?}");
        }
    }
}
