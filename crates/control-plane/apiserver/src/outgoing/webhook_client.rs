//! A client for webhooks configured by a kubeconfig file: authentication, authorization, audit and image policy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_client::{Body, ClientConfig, HttpTransport, Transport};
use coracle_http_client::url::Origin;
use coracle_tasks::{blocking, spawn_request_thread};
use futures::FutureExt;
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};

use super::call::{Call, clean_path};
use super::{CallRecord, parse_response};
use crate::outgoing;

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Source: `webhook.DefaultRetryBackoffWithInitialDelay`.
const ATTEMPTS_MAX: usize = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const BACKOFF_FACTOR: f64 = 1.5;
/// For a call that has no timeout of its own. Source: `webhook.defaultRequestTimeout`.
const SEND_TIME_MAX: Duration = Duration::from_secs(30);
/// Bytes of an error response that are quoted in the error message.
const ERROR_BODY_BYTES_MAX: usize = 1024;

pub(crate) struct WebhookClient {
    config: ClientConfig,
    transport: HttpTransport,
    url: String,
    user_agent: &'static str,
    initial_backoff: Duration,
    calls: Arc<CallRecord>,
}

/// A failed attempt.
struct Failure {
    message: String,
    /// Whether a retry may succeed.
    is_transient: bool,
}

impl WebhookClient {
    /// `callee` names the webhook in `coracle status`, as in "the audit webhook".
    pub(crate) fn new(config: &ClientConfig, user_agent: &'static str, callee: &str) -> Result<Self, String> {
        Self::with_record(config, user_agent, Arc::new(CallRecord::new(callee)))
    }

    fn with_record(config: &ClientConfig, user_agent: &'static str, calls: Arc<CallRecord>) -> Result<Self, String> {
        let uri: Uri = config.server.parse().map_err(|error| format!("server {:?}: {error}", config.server))?;
        let scheme = uri.scheme_str().unwrap_or("https");
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = format!("{scheme}://{authority}{}{query}", clean_path(uri.path()));

        let mut transport = HttpTransport::new(config.clone()).map_err(|error| error.to_string())?;
        if !config.insecure_skip_tls_verify {
            transport = transport.with_verifier(outgoing::verifier(config.ca_pem.as_deref()));
        }
        Ok(Self { config: config.clone(), transport, url, user_agent, initial_backoff: INITIAL_BACKOFF, calls })
    }

    /// Sets the delay before the first retry.
    pub(crate) fn with_initial_backoff(self, initial_backoff: Duration) -> Self {
        Self { initial_backoff, ..self }
    }

    /// Posts a review and returns the response, retrying transient failures until `timeout`.
    pub(crate) async fn post_with_retries(&self, review: &Value, timeout: Duration) -> Result<Value, String> {
        let body = Bytes::from(review.to_string());
        let attempts = Box::pin(async {
            let mut backoff = self.initial_backoff;
            let mut last = self.post_review(&body).await;
            for _ in 1..ATTEMPTS_MAX {
                match last {
                    Err(failure) if failure.is_transient => {}
                    other => return other,
                }
                tokio::time::sleep(backoff).await;
                backoff = backoff.mul_f64(BACKOFF_FACTOR);
                last = self.post_review(&body).await;
            }
            last
        });
        self.call(timeout, attempts).await
    }

    /// Posts a body and ignores the response, retrying after any failure. Source: `audit/webhook.retryOnError`.
    pub(crate) async fn send_with_retries(&self, body: &Bytes, initial_backoff: Duration) -> Result<(), String> {
        let mut backoff = initial_backoff;
        for _ in 1..ATTEMPTS_MAX {
            match self.call(SEND_TIME_MAX, self.post(body)).await {
                Ok(_) => return Ok(()),
                Err(error) => tracing::debug!(%error, "webhook call failed, retrying"),
            }
            tokio::time::sleep(backoff).await;
            backoff = backoff.mul_f64(BACKOFF_FACTOR);
        }
        self.call(SEND_TIME_MAX, self.post(body)).await.map(drop)
    }

    /// Like [`Self::post_with_retries`], for synchronous callers. Runs on a dedicated thread.
    pub(crate) fn post_blocking(&self, review: &Value, timeout: Duration) -> Result<Value, String> {
        let config = self.config.clone();
        let user_agent = self.user_agent;
        let review = review.clone();
        let calls = self.calls.clone();
        let request = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| error.to_string())?;
            // Connections are bound to a runtime, so this one needs its own client.
            let client = Self::with_record(&config, user_agent, calls)?;
            runtime.block_on(client.post_with_retries(&review, timeout))
        };
        let thread = spawn_request_thread("ask-webhook", request);
        let thread = thread.map_err(|error| error.to_string())?;
        let wait = || thread.join().unwrap_or_else(|_| Err("asking the webhook failed".to_owned()));
        blocking(wait)
    }

    /// Every call passes through here, and is recorded.
    async fn call<T>(&self, timeout: Duration, call: impl Future<Output = Result<T, Failure>>) -> Result<T, String> {
        self.calls.observe(match tokio::time::timeout(timeout, call).await {
            Ok(response) => response.map_err(|failure| failure.message),
            Err(_) => Err(self.error_message("context deadline exceeded")),
        })
    }

    fn error_message(&self, message: &str) -> String {
        format!("Post {:?}: {message}", self.config.server)
    }

    async fn post_review(&self, body: &Bytes) -> Result<Value, Failure> {
        let response = self.post(body).await?;
        parse_response(&response).map_err(|message| Failure { message, is_transient: false })
    }

    /// Returns a client for the target of a redirect: with this client's CA and network, and without its credentials.
    fn redirected_to(&self, origin: &Origin) -> Result<Self, String> {
        let config = ClientConfig {
            server: format!("{}://{origin}", if origin.tls { "https" } else { "http" }),
            ca_pem: self.config.ca_pem.clone(),
            tls_server_name: self.config.tls_server_name.clone(),
            insecure_skip_tls_verify: self.config.insecure_skip_tls_verify,
            dialer: self.config.dialer.clone(),
            ..ClientConfig::default()
        };
        Self::with_record(&config, self.user_agent, self.calls.clone())
    }

    /// Returns the first response that is not a redirect.
    async fn exchange(&self, body: &Bytes) -> Result<Response<Body>, Failure> {
        let permanent = |message: String| Failure { message: self.error_message(&message), is_transient: false };
        let mut call = Call::new(&self.url, body.clone()).map_err(permanent)?;
        loop {
            let mut request = call.request(self.user_agent).map_err(permanent)?;
            // The transport adds the server.
            *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
            let other = call.other_origin().map(|origin| self.redirected_to(&origin)).transpose().map_err(permanent)?;

            let response = other.as_ref().unwrap_or(self).transport.send(request).await.map_err(|error| {
                let mut message = error.to_string();
                let mut source = std::error::Error::source(&error);
                while let Some(inner) = source {
                    message = format!("{message}: {inner}");
                    source = inner.source();
                }
                Failure { message: self.error_message(&message), is_transient: true }
            })?;
            if !call.follow(&response).map_err(permanent)? {
                return Ok(response);
            }
        }
    }

    async fn post(&self, body: &Bytes) -> Result<Bytes, Failure> {
        let failed = |message: String, is_transient| Failure { message, is_transient };
        let response = self.exchange(body).await?;
        let status = response.status();
        // Boxed, because the compiler otherwise fails to infer the lifetimes of the body's error type.
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().boxed().await;
        let body = body.map_err(|error| failed(self.error_message(&error.to_string()), true))?.to_bytes();
        if !status.is_success() {
            let text = String::from_utf8_lossy(body.get(..ERROR_BODY_BYTES_MAX).unwrap_or(&body)).into_owned();
            let is_transient = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            return Err(failed(format!("the webhook answered {}: {:?}", status.as_u16(), text.trim()), is_transient));
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Responds to one request whose body is `null`. Returns the server's URL, and a task that returns the request.
    async fn respond_once(head: String) -> (String, tokio::task::JoinHandle<String>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        let serve = async move {
            let (mut stream, _) = listener.accept().await.expect("accepted");
            let mut request = String::new();
            while !request.ends_with("null") {
                request.push(stream.read_u8().await.expect("read").into());
            }

            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 2\r\n\r\n{{}}");
            stream.write_all(response.as_bytes()).await.expect("written");
            request
        };
        (url, tokio::spawn(serve))
    }

    #[tokio::test]
    async fn cleans_the_path_and_follows_a_redirect_without_credentials() {
        let (target, second) = respond_once("200 OK".to_owned()).await;
        let (url, first) = respond_once(format!("307 Moved\r\nLocation: {target}/new/")).await;
        let config =
            ClientConfig { server: format!("{url}//old/"), token: Some("secret".into()), ..ClientConfig::default() };
        let client = WebhookClient::new(&config, "test", "a webhook").expect("client");
        client.post_with_retries(&Value::Null, Duration::from_secs(60)).await.expect("a response");

        let first = first.await.expect("a request");
        assert!(first.starts_with("POST /old ") && first.contains("Bearer secret"), "{first}");
        let second = second.await.expect("a request");
        assert!(second.starts_with("POST /new/ ") && !second.contains("secret"), "{second}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_calls_of_each_kind_are_a_warning_while_the_client_exists() {
        use crate::outgoing::record::tests::published;

        let config = ClientConfig { server: "http://127.0.0.1:1".to_owned(), ..ClientConfig::default() };
        let client = WebhookClient::new(&config, "test", "a dead webhook").expect("client");
        let timeout = Duration::from_millis(10);
        client.post_with_retries(&Value::Null, timeout).await.expect_err("dead");
        client.post_with_retries(&Value::Null, timeout).await.expect_err("dead");
        client.post_blocking(&Value::Null, timeout).expect_err("dead");
        assert_eq!(published("a dead webhook"), Some(coracle_problems::Severity::Warning));
        drop(client);
        assert_eq!(published("a dead webhook"), None);

        let client = WebhookClient::new(&config, "test", "a dead webhook").expect("client");
        client.send_with_retries(&Bytes::new(), timeout).await.expect_err("dead");
        assert_eq!(published("a dead webhook"), Some(coracle_problems::Severity::Warning));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocking_call_does_not_stall_the_runtime() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let server = format!("https://{}", listener.local_addr().expect("address"));
        let config = ClientConfig { server, insecure_skip_tls_verify: true, ..ClientConfig::default() };
        let client = WebhookClient::new(&config, "test", "a webhook").expect("client");
        let request = tokio::spawn(async move { client.post_blocking(&Value::Null, Duration::from_secs(3)) });
        let silent = listener.accept().await.expect("accepted");
        assert!(!request.is_finished());
        request.await.expect("ended").expect_err("times out");
        drop(silent);
    }
}
