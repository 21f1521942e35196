//! A mock KMS plugin that "encrypts" by inverting bits and records its calls.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};

pub struct State {
    pub key_id: String,
    pub healthz: String,
    /// The method and key ID of each call.
    pub calls: Vec<String>,
}

pub struct Plugin {
    pub state: Arc<Mutex<State>>,
    pub socket: PathBuf,
    _dir: tempfile::TempDir,
    /// Shut down in the background on drop, because an async test must not block on it.
    runtime: Option<tokio::runtime::Runtime>,
}

impl Drop for Plugin {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Plugin {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let socket = dir.path().join("kms.sock");
        let state = State { key_id: "one".to_owned(), healthz: "ok".to_owned(), calls: Vec::new() };
        let state = Arc::new(Mutex::new(state));
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
        let listener = std::os::unix::net::UnixListener::bind(&socket).expect("socket");
        listener.set_nonblocking(true).expect("socket");
        let server_state = Arc::clone(&state);
        runtime.spawn(async move {
            let listener = tokio::net::UnixListener::from_std(listener).expect("socket");
            while let Ok((stream, _)) = listener.accept().await {
                let state = Arc::clone(&server_state);
                let service = hyper::service::service_fn(move |request| response(Arc::clone(&state), request));
                let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { state, socket, _dir: dir, runtime: Some(runtime) }
    }

    pub fn set(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().expect("lock"));
    }

    pub fn count(&self, method: &str) -> usize {
        self.state.lock().expect("lock").calls.iter().filter(|call| call.starts_with(method)).count()
    }

    /// Returns the YAML for an item of `providers`.
    pub fn provider(&self, name: &str) -> String {
        format!("{{kms: {{apiVersion: v2, name: {name}, endpoint: 'unix://{}', timeout: 5s}}}}", self.socket.display())
    }
}

/// Encodes a protobuf bytes field shorter than 128 bytes.
fn field(number: u8, value: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, u8::try_from(value.len()).expect("short")][..], value].concat()
}

/// Decodes protobuf bytes fields with their numbers.
fn fields(mut bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut decoded = Vec::new();
    while let [key, len, rest @ ..] = bytes {
        let (value, rest) = rest.split_at(usize::from(*len));
        decoded.push((key >> 3, value.to_vec()));
        bytes = rest;
    }
    decoded
}

fn inverted(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| !byte).collect()
}

async fn response(
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> Result<Response<Reply>, std::convert::Infallible> {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
    let body = request.into_body().collect().await.expect("a body").to_bytes();
    let sent = fields(&body[5..]);
    let get = |number: u8| {
        sent.iter()
            .find(|(field_number, _)| *field_number == number)
            .map(|(_, value)| value.clone())
            .unwrap_or_default()
    };
    let mut state = state.lock().expect("lock");
    let key_id = state.key_id.clone();
    state.calls.push(format!("{method} {}", String::from_utf8_lossy(&get(3))));
    let annotation = field(4, &[field(1, b"inverted.example"), field(2, b"yes")].concat());
    let (code, message) = match method.as_str() {
        "Status" => (0, [field(1, b"v2"), field(2, state.healthz.as_bytes()), field(3, key_id.as_bytes())].concat()),
        "Encrypt" => {
            let pair = [field(1, b"inverted.example"), field(2, b"yes")].concat();
            (0, [field(1, &inverted(&get(1))), field(2, key_id.as_bytes()), field(3, &pair)].concat())
        }
        "Decrypt" if field(4, &get(4)) == annotation => (0, field(1, &inverted(&get(1)))),
        _ => (9, Vec::new()),
    };
    let head = u32::try_from(message.len()).expect("short").to_be_bytes();
    let message = Bytes::from([&[0][..], &head, &message].concat());
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(code));
    let body = Full::new(message).with_trailers(async move { Some(Ok(trailers)) });
    Ok(Response::builder().header("content-type", "application/grpc").body(body.boxed()).expect("a reply"))
}

type Reply = http_body_util::combinators::BoxBody<Bytes, std::convert::Infallible>;
