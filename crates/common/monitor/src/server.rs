//! A minimal HTTP server for monitoring and load balancer probes, which maps a request path to a response.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// A probe request is one line and a few headers.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent connections per listener.
const CONNECTIONS_MAX: usize = 64;

/// An HTTP response. `head` has the status line and headers, without `Content-Length` and the final blank line.
pub struct Response {
    /// The status line and the headers, each ending in CRLF.
    pub head: String,
    /// The content, whose length the server adds to the headers.
    pub body: String,
}

impl Response {
    /// Returns the status code.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(500)
    }

    /// A JSON response. `status` is the code and its phrase, such as `200 OK`.
    pub fn json(status: &str, body: &str) -> Self {
        let head =
            format!("HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n");
        Self { head, body: body.to_owned() }
    }

    /// 200, with plain text.
    pub fn text(body: &str) -> Self {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\nX-Content-Type-Options: nosniff\r\n";
        Self { head: head.to_owned(), body: body.to_owned() }
    }

    /// 503, with the reason in plain text.
    pub fn unavailable(body: &str) -> Self {
        let head = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain; charset=utf-8\r\n";
        Self { head: head.to_owned(), body: body.to_owned() }
    }

    /// 404, with the text of Go's server.
    pub fn not_found() -> Self {
        Self {
            head: "HTTP/1.1 404 Not Found\r\nContent-Type: text/plain; charset=utf-8\r\n".to_owned(),
            body: "404 page not found\n".to_owned(),
        }
    }
}

/// Serves each request by passing its path to the handler.
pub async fn serve(listener: TcpListener, handler: impl Fn(&str) -> Response + Send + Sync + 'static) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let handler = Arc::new(handler);
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        let Ok((connection, _)) = listener.accept().await else {
            // Usually out of file descriptors; back off instead of spinning.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let handler = handler.clone();
        tokio::spawn(async move {
            // Errors from slow or disconnected clients are ignored.
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, serve_connection(connection, &*handler)).await;
            drop(slot);
        });
    }
}

async fn serve_connection(
    mut connection: TcpStream,
    handler: &(impl Fn(&str) -> Response + Send + Sync),
) -> std::io::Result<()> {
    let mut request = Vec::new();
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        let read = connection.read_buf(&mut request).await?;
        if read == 0 || request.len() > REQUEST_BYTES_MAX {
            return Ok(());
        }
    }
    let text = String::from_utf8_lossy(&request);
    let target = text.split(' ').nth(1).unwrap_or_default();
    let Response { head, body } = handler(target.split('?').next().unwrap_or_default());
    let response = format!("{head}Content-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    connection.write_all(response.as_bytes()).await?;
    connection.shutdown().await
}
