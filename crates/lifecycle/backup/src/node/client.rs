//! Calls a node's route `/backup` through the API server.

use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_volumes::{Remote, Transport};
use tokio::runtime::Handle;

use super::{Request, Survey};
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

/// In place of a node's name: the client's server is the kubelet itself.
pub(crate) const DIRECT: &str = "/";

/// Returns the volumes of a node.
pub fn remote(client: &Client, node: &str) -> Remote {
    Remote::new(Arc::new(NodeProxy { client: client.clone(), node: node.to_owned(), runtime: Handle::current() }))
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
    let response = post(client, node, coracle_json::to_vec(request).map_err(io::Error::other)?, stall_time_max)?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, Chunks::new(response)))
}

pub(crate) fn survey(client: &Client, node: &str, dirs: Vec<String>) -> anyhow::Result<Survey> {
    let response = call_slow(client, node, &Request::Survey { dirs }, SURVEY_TIME_MAX)?;
    Ok(coracle_json::from_str(&io::read_to_string(response.take(SURVEY_BYTES_MAX))?)?)
}

fn post(client: &Client, node: &str, body: Vec<u8>, stall_time_max: Duration) -> io::Result<BodyReader> {
    let time_max = RESPONSE_TIME_MAX + Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN);
    let path = if node == DIRECT { "/backup".to_owned() } else { format!("/api/v1/nodes/{node}/proxy/backup") };
    let request = http::Request::post(path);
    let request = request.body(body.into()).map_err(io::Error::other)?;

    let reason = match wait(async { tokio::time::timeout(time_max, client.send(request)).await }) {
        Ok(Ok(response)) => return Ok(BodyReader::new(response.into_body(), stall_time_max)),
        Ok(Err(error)) if error.is_not_found() => "it is gone, or runs no Coracle that has backups".to_owned(),
        Ok(Err(error)) => printable(&error.with_causes()),
        Err(_) => "it does not respond".to_owned(),
    };
    Err(io::Error::new(io::ErrorKind::NotConnected, reason))
}

struct NodeProxy {
    client: Client,
    node: String,
    runtime: Handle,
}

impl Transport for NodeProxy {
    fn call(&self, request: Vec<u8>, bytes_max: u64) -> io::Result<Vec<u8>> {
        let _context = self.runtime.enter();
        post(&self.client, &self.node, request, RESPONSE_TIME_MAX)?.read_up_to(bytes_max as usize)
    }
}
