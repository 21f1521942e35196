//! The HTTP client of one registry endpoint.

use std::time::Duration;

use bytes::Bytes;
use coracle_http_client::{Result as SendResult, Stage, TlsFault};
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method, Response, Uri};
use hyper::body::Incoming;

use crate::hosts::Endpoint;
use crate::payload::Payload;
use crate::{Config, Error, Result};

/// Beyond these limits, a new connection costs less than reading a body that is not needed.
const DISCARDED_BYTES_MAX: u64 = 64 << 10;
const DISCARD_TIME_MAX: Duration = Duration::from_millis(500);

/// Sends the requests of one endpoint, including those to its token service and blob storage.
pub(crate) struct Client {
    pub pooled: coracle_http_client::Client,
    /// For uploads, which cannot be repeated if the registry closes a connection just as it is reused.
    unpooled: coracle_http_client::Client,
}

impl From<coracle_http_client::Error> for Error {
    fn from(error: coracle_http_client::Error) -> Self {
        let remedy = match error.tls_fault {
            Some(TlsFault::PlainText) => format!(" (set insecure-registry in {})", crate::mirrors::config_file()),
            Some(TlsFault::Certificate) => " (put a private CA in /etc/coracle/certs.d/HOST:PORT/ca.crt)".to_owned(),
            None => String::new(),
        };
        Self::Registry(format!("{error}{remedy}"))
    }
}

impl Client {
    pub fn new(config: &Config, endpoint: &Endpoint) -> Self {
        let mut tls = endpoint.tls.clone();
        tls.ca_files.extend(config.ca_file.clone());
        let client = coracle_http_client::Client::new(tls, config.proxies.clone()).with_host_network();
        let client = match endpoint.dial_timeout {
            Some(limit) => client.with_dial_timeout(limit),
            None => client,
        };
        Self { pooled: client.clone().with_pool(), unpooled: client }
    }

    #[coracle_tasks::boxed]
    pub async fn send(
        &self,
        method: &Method,
        uri: &Uri,
        mut headers: HeaderMap,
        body: Payload,
    ) -> SendResult<Response<Incoming>> {
        let mut client = &self.pooled;
        if let Payload::Blob { size, .. } = &body {
            client = &self.unpooled;
            headers.insert(CONTENT_LENGTH, (*size).into());
        }
        let body = body.open().await.map_err(|error| coracle_http_client::Error::new(Stage::Fatal, error))?;
        client.send(method, uri, headers, body).await
    }
}

/// Returns the next chunk of a body, or `None` at its end.
pub(crate) async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>> {
    Ok(coracle_http_client::next_chunk(body).await?)
}

/// Reads a response to its end, so that its connection can be used again.
pub(crate) async fn discard(response: Response<Incoming>) {
    // A failure costs only the connection.
    tokio::time::timeout(DISCARD_TIME_MAX, read_body(response.into_body(), DISCARDED_BYTES_MAX)).await.ok();
}

/// Reads a whole body of at most `bytes_max` bytes.
pub(crate) async fn read_body(mut body: Incoming, bytes_max: u64) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        content.extend_from_slice(&chunk);
        if content.len() as u64 > bytes_max {
            return Err(Error::TooLarge(format!("the registry sent more than {bytes_max} bytes")));
        }
    }
    Ok(content)
}
