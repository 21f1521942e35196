//! Sends the requests of the ACME client, and notes how long the CA wants to be left alone.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use coracle_http_client::{Client, Proxies, TlsOptions};
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};

use super::{Config, now};

const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// After a 429 that names no time.
const RATE_LIMITED_SECONDS: i64 = 3600;

type ResponseBody = http_body_util::combinators::BoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone)]
pub(super) struct Transport {
    client: Arc<Client>,
    retry_at: Arc<AtomicI64>,
}

impl Transport {
    pub fn new(config: &Config) -> Self {
        let tls = TlsOptions { ca_files: Vec::from_iter(config.ca_file.clone()), ..TlsOptions::default() };
        let client = Client::new(tls, Proxies::from_environment(|name| std::env::var(name).ok()));
        Self { client: Arc::new(client), retry_at: Arc::default() }
    }

    /// In seconds since 1970, or 0.
    pub fn retry_at(&self) -> i64 {
        self.retry_at.load(Ordering::Relaxed)
    }

    /// Makes a request that needs no account. Returns the status, the time of `Retry-After`, and the body.
    pub async fn get(&self, url: &str) -> Result<(StatusCode, Option<i64>, Bytes), Error> {
        let response = self.exchange(Request::get(url).body(BodyWrapper::default())?).await?;
        let status = response.status();
        let retry_at = named_time(&response, now());
        let body = response.into_body().collect().await.map_err(Error::Other)?;
        Ok((status, retry_at, body.to_bytes()))
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        Ok(self.exchange(request).await?.into())
    }

    async fn exchange(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<ResponseBody>, Error> {
        let (head, body) = request.into_parts();
        if head.uri.scheme_str() != Some("https") {
            return Err(Error::Unsupported("HTTPS for all its URLs"));
        }

        let response = self.client.send(&head.method, &head.uri, head.headers, body).await;
        let response = response.map_err(|error| Error::Other(error.into()))?;
        self.retry_at.fetch_max(retry_at(&response, now()).unwrap_or(0), Ordering::Relaxed);
        Ok(response.map(|body| Limited::new(body, RESPONSE_BYTES_MAX).boxed()))
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        Box::pin(self.clone().send(request))
    }
}

/// Returns the time that `Retry-After` names.
fn named_time<B>(response: &Response<B>, now: i64) -> Option<i64> {
    let value = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let date = || httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs().try_into().ok();
    value.parse().ok().map(|seconds| now.saturating_add(seconds)).or_else(date)
}

/// Source: RFC 8555, section 6.6.
fn retry_at<B>(response: &Response<B>, now: i64) -> Option<i64> {
    let named = named_time(response, now);
    match response.status() {
        StatusCode::TOO_MANY_REQUESTS => named.or(Some(now + RATE_LIMITED_SECONDS)),
        status => named.filter(|_| !status.is_success()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn reads_retry_after_of_failures() {
        for (status, value, expected) in [
            (429, "20", Some(30)),
            (429, "", Some(3610)),
            (503, "Thu, 01 Jan 1970 00:01:00 GMT", Some(60)),
            (200, "3", None),
        ] {
            let response =
                http::Response::builder().status(status).header("retry-after", value).body(()).expect("a response");
            assert_eq!(super::retry_at(&response, 10), expected);
        }
    }
}
