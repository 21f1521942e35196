//! Calls a node's route `/backup` through the API server.

use std::io::{self, BufReader, Read};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_client::{Body, Client};
use coracle_kubelet::{EXPORT_UPGRADE_HEADER, ExportStream, export_stream};
use coracle_tasks::locked;
use coracle_volumes::{MESSAGE_BYTES_MAX, Message, Remote, Transport};
use http::{Response, StatusCode, header};
use tokio::runtime::Handle;

use super::{Request, Survey, stream};
use crate::stream::BodyReader;
use crate::wait;
use crate::wire::{BUFFER_BYTES, Chunks, printable};

/// How long a node may take to begin its response, after the time that the slowest link needs for the request.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// How long it may then send nothing. Measuring large volumes takes long.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const SURVEY_TIME_MAX: Duration = Duration::from_secs(600);
const SURVEY_BYTES_MAX: u64 = 4 << 20;
/// A stream is then replaced, so that a client that has lost its rights or its leadership does not continue.
const STREAM_AGE_MAX: Duration = Duration::from_secs(30);
const UPGRADE_TIME_MAX: Duration = Duration::from_secs(10);
/// After an upgrade or a stream has failed, as behind a proxy that allows neither.
const UPGRADE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// In place of a node's name: the client's server is the kubelet itself.
pub(crate) const DIRECT: &str = "/";

/// Returns the volumes of a node.
pub fn remote(client: &Client, node: &str) -> Remote {
    Remote::new(Arc::new(NodeProxy {
        client: client.clone(),
        node: node.to_owned(),
        runtime: Handle::current(),
        state: Mutex::default(),
    }))
}

/// Sends a request, and returns the response.
pub(crate) fn call(client: &Client, node: &str, request: &Request) -> io::Result<impl Read + use<>> {
    call_slow(client, node, request, Duration::ZERO)
}

/// Like [`call`], for a request on which the node may work silently for `work_time`.
pub(crate) fn call_slow(
    client: &Client,
    node: &str,
    request: &Request,
    work_time: Duration,
) -> io::Result<impl Read + use<>> {
    let stall_time_max = STALL_TIME_MAX.saturating_add(work_time);
    let response = post(client, node, coracle_json::to_vec(request).map_err(io::Error::other)?)?;
    let response = BodyReader::new(response.into_body(), stall_time_max);
    Ok(BufReader::with_capacity(BUFFER_BYTES, Chunks::new(response)))
}

pub(crate) fn survey(client: &Client, node: &str, dirs: Vec<String>) -> anyhow::Result<Survey> {
    let response = call_slow(client, node, &Request::Survey { dirs }, SURVEY_TIME_MAX)?;
    Ok(coracle_json::from_str(&io::read_to_string(response.take(SURVEY_BYTES_MAX))?)?)
}

fn path_of(node: &str) -> String {
    if node == DIRECT { "/backup".to_owned() } else { format!("/api/v1/nodes/{node}/proxy/backup") }
}

fn post(client: &Client, node: &str, body: Vec<u8>) -> io::Result<Response<Body>> {
    let time_max = RESPONSE_TIME_MAX + Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN);
    let request = http::Request::post(path_of(node)).body(body.into()).map_err(io::Error::other)?;

    let reason = match wait(async { tokio::time::timeout(time_max, client.send(request)).await }) {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error)) if error.is_not_found() => "it is gone, or runs no Coracle that has backups".to_owned(),
        Ok(Err(error)) => printable(&error.with_causes()),
        Err(_) => "it does not respond".to_owned(),
    };
    Err(io::Error::new(io::ErrorKind::NotConnected, reason))
}

/// Sends each message as a request until the node offers a stream.
struct NodeProxy {
    client: Client,
    node: String,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_offered: bool,
    failed_at: Option<Instant>,
    /// With the time when it was opened.
    idle: Option<(ExportStream, Instant)>,
}

impl NodeProxy {
    fn take_stream(&self) -> Option<(ExportStream, Instant)> {
        let mut state = locked(&self.state);
        let idle = state.idle.take().filter(|(_, opened_at)| opened_at.elapsed() < STREAM_AGE_MAX);
        if idle.is_some() || !state.is_offered || state.failed_at.is_some_and(|at| at.elapsed() < UPGRADE_RETRY_DELAY) {
            return idle;
        }
        drop(state);

        match wait(async { tokio::time::timeout(UPGRADE_TIME_MAX, self.upgrade()).await? }) {
            Ok(stream) => Some((stream, Instant::now())),
            Err(error) => {
                tracing::debug!(%error, node = self.node, "a transfer continues without a stream");
                self.fall_back();
                None
            }
        }
    }

    fn fall_back(&self) {
        *locked(&self.state) = State { failed_at: Some(Instant::now()), ..State::default() };
    }

    async fn upgrade(&self) -> anyhow::Result<ExportStream> {
        let request = http::Request::post(path_of(&self.node))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, stream::PROTOCOL)
            .body(bytes::Bytes::new())?;
        let response = self.client.transport().send_upgrade(request).await?;
        anyhow::ensure!(response.status() == StatusCode::SWITCHING_PROTOCOLS, "the status is {}", response.status());
        Ok(export_stream(hyper::upgrade::on(response).await?))
    }
}

impl Transport for NodeProxy {
    fn call(&self, request: &Message) -> io::Result<Vec<u8>> {
        let _context = self.runtime.enter();
        let Some((mut stream, opened_at)) = self.take_stream() else {
            let response = post(&self.client, &self.node, request.to_vec())?;
            let offer = response.headers().get(EXPORT_UPGRADE_HEADER);
            locked(&self.state).is_offered = offer.is_some_and(|protocol| protocol == stream::PROTOCOL);
            return BodyReader::new(response.into_body(), RESPONSE_TIME_MAX).read_up_to(MESSAGE_BYTES_MAX);
        };

        let response = wait(async {
            stream::send(&mut stream, &request.parts()).await?;
            stream::receive(&mut stream, MESSAGE_BYTES_MAX).await
        });
        match response {
            Ok(_) => locked(&self.state).idle = Some((stream, opened_at)),
            Err(_) => self.fall_back(),
        }
        response
    }
}
