//! The API client, shared by all resources.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use http::{HeaderValue, Method, Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio_util::sync::CancellationToken;

use crate::transport::Fenced;
use crate::{Body, Error, HttpTransport, Pool, Result, Transport, TransportError, jitter, metrics};

/// Maximum size of a response body.
pub const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// Maximum number of retries after `Retry-After`. Source: `maxRetries` of `client-go/rest`.
const RETRIES_MAX: usize = 10;
/// A longer `Retry-After` fails the request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// A cheap handle; clones share the transport.
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Transport>,
    user_agent: HeaderValue,
    pool: Pool,
}

impl Client {
    /// `user_agent` is also the field manager's name up to its first slash.
    pub fn new(transport: Arc<dyn Transport>, user_agent: &str) -> Self {
        let user_agent = HeaderValue::from_str(user_agent).unwrap_or(HeaderValue::from_static("coracle"));
        Self { transport, user_agent, pool: Pool::default() }
    }

    /// Creates a client that connects over TLS.
    pub fn connect(config: crate::ClientConfig, user_agent: &str) -> Result<Self> {
        Ok(Self::new(Arc::new(HttpTransport::new(config)?), user_agent))
    }

    /// Returns the transport, for example to wrap it in another.
    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Returns a client for the same server with a different user agent, as seen in the audit log and managed fields.
    #[must_use]
    pub fn with_user_agent(&self, user_agent: &str) -> Self {
        Self::new(self.transport.clone(), user_agent).with_pool(&self.pool)
    }

    /// Makes this client's informers share decoded objects through `pool`.
    #[must_use]
    pub fn with_pool(self, pool: &Pool) -> Self {
        Self { pool: pool.clone(), ..self }
    }

    /// Returns a client whose requests fail once `token` is cancelled, so that a former leader writes nothing more.
    #[must_use]
    pub fn until(&self, token: &CancellationToken) -> Self {
        Self { transport: Arc::new(Fenced { inner: self.transport.clone(), token: token.clone() }), ..self.clone() }
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Sends a raw request and returns the streaming response. Status codes of 400 and above become errors.
    /// A request that is rejected with `Retry-After` is retried up to ten times.
    #[coracle_tasks::boxed]
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>> {
        request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| self.user_agent.clone());
        request.headers_mut().entry(header::ACCEPT).or_insert(HeaderValue::from_static("application/json"));
        let mut retries = 0;
        loop {
            let response = self.send_once(request.clone()).await?;
            if response.status().as_u16() < 400 {
                return Ok(response);
            }
            let Some(delay) = retry_after(&response).filter(|_| retries < RETRIES_MAX) else {
                return Err(Error::Api(Box::new(read_status(response).await)));
            };
            drop(response);
            retries += 1;
            tokio::time::sleep(jitter(delay, 0.2)).await;
        }
    }

    async fn send_once(&self, request: Request<Bytes>) -> Result<Response<Body>> {
        let method = request.method().clone();
        let started = Instant::now();
        let response = self.transport.send(request).await;
        let code = response.as_ref().map_or("<error>".into(), |response| response.status().as_str().to_owned());
        metrics::count_request(
            self.user_agent.as_bytes(),
            self.transport.authority(),
            &method,
            &code,
            started.elapsed(),
        );
        Ok(response?)
    }

    /// Sends a request and reads the whole response body.
    #[coracle_tasks::boxed]
    pub async fn request(&self, request: Request<Bytes>) -> Result<Bytes> {
        let response = self.send(request).await?;
        read_body(response).await
    }

    /// `path` includes the query.
    pub async fn call(&self, method: Method, path: &str, content_type: &str, body: Vec<u8>) -> Result<Bytes> {
        self.request(build(method, path, content_type, body)?).await
    }

    /// Returns the body of a GET for any path and query. An error status becomes an error.
    pub async fn get(&self, path: &str) -> Result<Bytes> {
        self.call(Method::GET, path, "", Vec::new()).await
    }

    /// Like [`Self::get`], and parses the body.
    pub async fn get_json(&self, path: &str) -> Result<coracle_json::Value> {
        Ok(coracle_json::from_slice(&self.get(path).await?)?)
    }

    /// Asks a node's kubelet which loops and helper processes hang there. Needs the right to get `nodes/proxy`.
    #[coracle_tasks::boxed]
    pub async fn stuck_on_node(&self, node: &str) -> Result<Option<String>> {
        let path = format!("/api/v1/nodes/{node}/proxy/healthz/syncloop");
        let mut request = build(Method::GET, &path, "", Vec::new())?;
        request.headers_mut().insert(header::USER_AGENT, self.user_agent.clone());
        let response = self.send_once(request).await?;
        if response.status().is_success() {
            return Ok(None);
        }

        // The kubelet responds in plain text, and the API server with a Status.
        let content_type = response.headers().get(header::CONTENT_TYPE);
        let is_from_kubelet = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
        let status = read_status(response).await;
        if is_from_kubelet && status.code == 500 {
            return Ok(Some(status.message.trim_start_matches("internal server error: ").to_owned()));
        }
        Err(Error::Api(Box::new(status)))
    }
}

/// Builds a request for [`Client::send`]. An empty content type omits the header.
pub(crate) fn build(method: Method, path: &str, content_type: &str, body: Vec<u8>) -> Result<Request<Bytes>> {
    let mut builder = Request::builder().method(method).uri(path);
    if !content_type.is_empty() {
        builder = builder.header(header::CONTENT_TYPE, content_type);
    }
    builder
        .body(Bytes::from(body))
        .map_err(|error| Error::Transport(TransportError::new(format!("path {path:?}"), error)))
}

/// Returns the delay that the server requests before a retry. A 504 is not retried: the server has waited already, and
/// informers must relist.
fn retry_after(response: &Response<Body>) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.trim().parse().ok()?;
    let delay = Duration::from_secs(seconds);
    (matches!(response.status().as_u16(), 429 | 500..=503) && delay <= RETRY_AFTER_MAX).then_some(delay)
}

async fn read_body(response: Response<Body>) -> Result<Bytes> {
    let mut body = response.into_body();
    let mut bytes = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| TransportError::new("read the response", error))?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() + data.len() > RESPONSE_BYTES_MAX {
            let text = format!("the response has more than {RESPONSE_BYTES_MAX} bytes");
            return Err(TransportError::plain(text).into());
        }
        // Most responses are a single frame, which needs no copy.
        if bytes.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.freeze())
}

async fn read_status(response: Response<Body>) -> Status {
    let code = response.status().as_u16();
    let bytes = read_body(response).await.unwrap_or_default();
    match coracle_json::from_slice::<Status>(&bytes) {
        Ok(status) if !status.status.is_empty() => status,
        _ => {
            let text = String::from_utf8_lossy(&bytes).trim().to_owned();
            Status::failure(code, "", if text.is_empty() { format!("the server responded with {code}") } else { text })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::full_body;

    /// Rejects the first `rejections` requests.
    struct Busy {
        code: u16,
        retry_after: &'static str,
        rejections: usize,
        requests: AtomicUsize,
    }

    #[async_trait::async_trait]
    impl Transport for Busy {
        async fn send(&self, _: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            let code = if self.requests.fetch_add(1, Ordering::Relaxed) < self.rejections { self.code } else { 200 };
            let response = Response::builder().status(code).header(header::RETRY_AFTER, self.retry_after);
            Ok(response.body(full_body("")).expect("response"))
        }
    }

    #[tokio::test]
    async fn sends_nothing_after_cancellation() {
        let server = Arc::new(Busy { code: 200, retry_after: "", rejections: 0, requests: AtomicUsize::new(0) });
        let token = CancellationToken::new();
        let client = Client::new(server.clone(), "test").until(&token);
        assert!(client.get("/").await.is_ok());
        token.cancel();
        assert!(client.get("/").await.is_err());
        assert_eq!(server.requests.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn honors_retry_after() {
        for (code, retry_after, rejections, expected) in [
            (429, "2", 3, (true, 4)),
            (503, "2", 1, (true, 2)),
            (429, "2", 99, (false, 11)),
            (429, "3600", 1, (false, 1)),
            (429, "", 1, (false, 1)),
            (409, "2", 1, (false, 1)),
        ] {
            let server = Arc::new(Busy { code, retry_after, rejections, requests: AtomicUsize::new(0) });
            let started = tokio::time::Instant::now();
            let succeeded = Client::new(server.clone(), "test").get("/").await.is_ok();
            assert_eq!((succeeded, server.requests.load(Ordering::Relaxed)), expected, "{code} {retry_after:?}");
            assert!(started.elapsed().as_secs() >= 2 * (expected.1 as u64 - 1));
        }
    }
}
