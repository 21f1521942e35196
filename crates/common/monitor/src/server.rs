//! An HTTP server for monitoring and load balancer probes, which maps a request path to a response.

use std::sync::Arc;
use std::time::Duration;

use coracle_tasks::{Task, warn_limited};
use hyper::server::conn::http1;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// A probe request is one line and a few headers.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent connections per listener. Each serves one request, so that idle clients hold none.
const CONNECTIONS_MAX: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

type Handler = dyn Fn(&str) -> Response + Send + Sync;

/// An HTTP response.
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, without `Content-Length`.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: String,
}

impl Response {
    fn new(status: u16, content_type: &str, body: &str) -> Self {
        let headers = vec![("content-type", content_type.to_owned()), ("x-content-type-options", "nosniff".to_owned())];
        Self { status, headers, body: body.to_owned() }
    }

    /// Returns the status code.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.status
    }

    /// A JSON response.
    pub fn json(status: u16, body: &str) -> Self {
        Self::new(status, "application/json", body)
    }

    /// A plain text response with status 200.
    pub fn text(body: &str) -> Self {
        Self::new(200, PLAIN_TEXT, body)
    }

    /// A plain text response with status 503.
    pub fn unavailable(body: &str) -> Self {
        Self::new(503, PLAIN_TEXT, body)
    }

    /// The response of Go's HTTP server to an unknown path.
    pub fn not_found() -> Self {
        Self::new(404, PLAIN_TEXT, "404 page not found\n")
    }

    /// The response of a liveness check: `healthy`, or status 500 and the loops of this process that are stuck.
    pub fn liveness(healthy: &str) -> Self {
        coracle_tasks::stuck_loops().map_or_else(|| Self::text(healthy), |stuck| Self::new(500, PLAIN_TEXT, &stuck))
    }

    fn into_http(self) -> hyper::Response<String> {
        let head = hyper::Response::builder().status(self.status);
        let head = self.headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        head.body(self.body).unwrap_or_else(|error| {
            let mut response = hyper::Response::new(error.to_string());
            *response.status_mut() = hyper::StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }
}

/// Serves each request by passing its path to the handler. Never returns.
pub async fn serve(listener: TcpListener, handler: impl Fn(&str) -> Response + Send + Sync + 'static) {
    accept(listener, Arc::new(handler)).await;
}

async fn accept(listener: TcpListener, handler: Arc<Handler>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((connection, _)) => {
                let served = serve_connection(connection, handler.clone());
                let task = async move {
                    // Errors from slow or disconnected clients are ignored.
                    let _ = tokio::time::timeout(REQUEST_TIMEOUT, served).await;
                    drop(slot);
                };
                Task::request("monitoring connection", task).spawn();
            }
            Err(error) => {
                warn_limited!(%error, "failed to accept a connection for health checks or metrics");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve_connection(connection: TcpStream, handler: Arc<Handler>) -> hyper::Result<()> {
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true).title_case_headers(true).max_buf_size(REQUEST_BYTES_MAX);
    let respond = move |request: hyper::Request<_>| std::future::ready(handler(request.uri().path()).into_http());
    coracle_http::serve(&builder, connection, respond).await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn serves_simple_probes_and_rejects_malformed_requests() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        tokio::spawn(serve(listener, Response::text));
        let send = async |request: &str| {
            let mut stream = TcpStream::connect(address).await.expect("connect");
            let mut response = String::new();
            stream.write_all(request.as_bytes()).await.expect("write");
            stream.shutdown().await.expect("half close");
            stream.read_to_string(&mut response).await.expect("read");
            response
        };
        let old = send("GET /a?b HTTP/1.0\r\n\r\n").await;
        assert!(old.contains(" 200 OK\r\nContent-Type: text/plain") && old.ends_with("\r\n\r\n/a"), "{old}");
        let head = send("HEAD /a HTTP/1.1\r\n\r\n").await;
        assert!(head.contains("Content-Length: 2\r\n") && head.ends_with("\r\n\r\n"), "{head}");
        assert!(send("not http\r\n\r\n").await.starts_with("HTTP/1.1 400"));
    }
}
