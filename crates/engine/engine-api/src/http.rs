//! HTTP for blocking handlers: hyper serves the connection, and each request runs on a thread.

mod client;
mod decode;
mod json;
mod output;
mod query;
mod request;
mod target;

use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use coracle_json::{Value, json};
use coracle_tasks::locked;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::client::{Client, Hijacked};
pub(crate) use self::decode::decode;
use self::output::Body;
pub(crate) use self::output::{Batch, Output};
pub(crate) use self::query::Query;
pub(crate) use self::request::Request;
use self::target::{Escaping, Part};
use crate::error::Error;
use crate::version::{SERVER_VERSION, Version};
use crate::{Service, routes};

pub(crate) const JSON: &str = "application/json";
pub(crate) const TAR: &str = "application/x-tar";
/// Bounds a request's line and headers, which may hold credentials and build arguments.
const HEAD_BYTES_MAX: usize = 1 << 20;

/// A complete response. One that a handler returns after it has begun to stream is ignored.
#[derive(Debug, Default)]
pub(crate) struct Response {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

impl Response {
    pub fn empty(status: u16) -> Self {
        Self { status, ..Self::default() }
    }

    pub fn json(status: u16, value: &Value) -> Self {
        Self::text(status, JSON, format!("{value}\n"))
    }

    pub fn text(status: u16, content_type: &str, text: String) -> Self {
        Self { body: text.into_bytes(), ..Self::empty(status) }.with_header("content-type", content_type)
    }

    pub fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn into_hyper(self, chunks: Option<output::Chunks>) -> hyper::Response<Body> {
        let mut response = hyper::Response::new(match chunks {
            Some(chunks) => Body::Chunks(chunks, Batch::default()),
            None => Body::Whole(self.body.into()),
        });
        *response.status_mut() = self.status.try_into().unwrap_or(hyper::StatusCode::INTERNAL_SERVER_ERROR);
        let common = [
            ("api-version", Version::NEWEST.to_string()),
            ("docker-experimental", "false".to_owned()),
            ("ostype", "linux".to_owned()),
            ("server", format!("Docker/{SERVER_VERSION} (linux)")),
        ];
        for (name, value) in common.into_iter().chain(self.headers) {
            if let Ok(value) = HeaderValue::try_from(value) {
                response.headers_mut().insert(name, value);
            }
        }
        response
    }
}

impl From<Error> for Response {
    fn from(error: Error) -> Self {
        Self::json(error.status, &json!({"message": error.message}))
    }
}

/// Asks for the connection. The reply has the bytes that were read beyond the request, and a sender to drop at the end.
type Takeover = oneshot::Sender<(Bytes, oneshot::Sender<()>)>;

/// Serves one connection. When this future ends or is dropped, handlers see that their client is gone.
pub(crate) async fn serve_connection(mut stream: tokio::net::UnixStream, service: Arc<Service>) {
    let Ok(client) = stream.as_fd().try_clone_to_owned().map(Client::new) else { return };
    let _closer = client.close_on_drop();
    let (takeovers, mut requested) = mpsc::channel::<Takeover>(1);
    let part = Arc::new(Mutex::new(Part::Method));
    let (reader, writer) = stream.split();
    let reader = Escaping { inner: reader, part: part.clone(), unread: Bytes::new() };
    let handler = hyper::service::service_fn(move |request| {
        // The head of a pipelined request may have been read with its predecessor.
        *locked(&part) = Part::Rest;
        Box::pin(respond(request, service.clone(), client.clone(), takeovers.clone(), part.clone()))
    });
    // A client that has sent all input closes its half, and still reads.
    let mut connection = http1::Builder::new()
        .half_close(true)
        .title_case_headers(true)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), handler);
    tokio::select! {
        _ = &mut connection => {}
        Some(takeover) = requested.recv() => {
            let (release, released) = oneshot::channel();
            let parts = connection.into_parts();
            let early_input = [parts.read_buf, parts.io.into_inner().into_inner().0.unread].concat();
            takeover.send((early_input.into(), release)).ok();
            released.await.ok();
        }
    }
}

async fn respond(
    request: hyper::Request<Incoming>,
    service: Arc<Service>,
    client: Client,
    takeovers: mpsc::Sender<Takeover>,
    part: Arc<Mutex<Part>>,
) -> Result<hyper::Response<Body>, std::convert::Infallible> {
    let (head, response) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let mut request = Request::new(request, Output::new(head), client, takeovers);
        let result = routes::handle(&service, &mut request);
        request.discard_body();
        *locked(&part) = Part::Method;
        request.output.finish(result);
    });
    let panicked = |_| Response::from(Error::internal("the request's handler failed")).into_hyper(None);
    Ok(response.await.unwrap_or_else(panicked))
}
