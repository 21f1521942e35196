//! A client for webhooks configured by a kubeconfig file: authentication, authorization, audit and image policy.

use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_client::{ClientConfig, HttpTransport, Transport};
use coracle_tasks::{blocking, spawn_request_thread};
use futures::FutureExt;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};

use super::parse_response;
use crate::outgoing;

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Source: `webhook.DefaultRetryBackoffWithInitialDelay`.
const ATTEMPTS_MAX: usize = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const BACKOFF_FACTOR: f64 = 1.5;
/// Bytes of an error response that are quoted in the error message.
const ERROR_BODY_BYTES_MAX: usize = 1024;

pub(crate) struct WebhookClient {
    config: ClientConfig,
    transport: HttpTransport,
    path: String,
    user_agent: &'static str,
    initial_backoff: Duration,
}

/// A failed attempt.
struct Failure {
    message: String,
    /// Whether a retry may succeed.
    is_transient: bool,
}

impl WebhookClient {
    pub(crate) fn new(config: &ClientConfig, user_agent: &'static str) -> Result<Self, String> {
        let uri: Uri = config.server.parse().map_err(|error| format!("server {:?}: {error}", config.server))?;
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let mut transport = HttpTransport::new(config.clone()).map_err(|error| error.to_string())?;
        if !config.insecure_skip_tls_verify {
            transport = transport.with_verifier(outgoing::verifier(config.ca_pem.as_deref()));
        }
        Ok(Self { config: config.clone(), transport, path, user_agent, initial_backoff: INITIAL_BACKOFF })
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
        match tokio::time::timeout(timeout, attempts).await {
            Ok(response) => response.map_err(|failure| failure.message),
            Err(_) => Err(self.error_message("context deadline exceeded")),
        }
    }

    /// Posts a body and ignores the response, retrying after any failure. Source: `audit/webhook.retryOnError`.
    pub(crate) async fn send_with_retries(&self, body: &Bytes, initial_backoff: Duration) -> Result<(), String> {
        let mut backoff = initial_backoff;
        for _ in 1..ATTEMPTS_MAX {
            match self.post(body).await {
                Ok(_) => return Ok(()),
                Err(failure) => tracing::debug!(error = %failure.message, "webhook call failed, retrying"),
            }
            tokio::time::sleep(backoff).await;
            backoff = backoff.mul_f64(BACKOFF_FACTOR);
        }
        self.post(body).await.map(|_| ()).map_err(|failure| failure.message)
    }

    /// Like [`Self::post_with_retries`], for synchronous callers. Runs on a dedicated thread.
    pub(crate) fn post_blocking(&self, review: &Value, timeout: Duration) -> Result<Value, String> {
        let config = self.config.clone();
        let user_agent = self.user_agent;
        let review = review.clone();
        let request = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| error.to_string())?;
            // Connections are bound to a runtime, so this one needs its own client.
            let client = Self::new(&config, user_agent)?;
            runtime.block_on(client.post_with_retries(&review, timeout))
        };
        let thread = spawn_request_thread("ask-webhook", request);
        let thread = thread.map_err(|error| error.to_string())?;
        let wait = || thread.join().unwrap_or_else(|_| Err("asking the webhook failed".to_owned()));
        blocking(wait)
    }

    fn error_message(&self, message: &str) -> String {
        format!("Post {:?}: {message}", self.config.server)
    }

    async fn post_review(&self, body: &Bytes) -> Result<Value, Failure> {
        let response = self.post(body).await?;
        parse_response(&response).map_err(|message| Failure { message, is_transient: false })
    }

    async fn post(&self, body: &Bytes) -> Result<Bytes, Failure> {
        let failed = |message: String, is_transient| Failure { message, is_transient };
        let request = Request::post(self.path.as_str())
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json, */*")
            .header(header::USER_AGENT, self.user_agent)
            .body(body.clone())
            .map_err(|error| failed(error.to_string(), false))?;
        let response = self.transport.send(request).await;
        let response = response.map_err(|error| {
            let mut message = error.to_string();
            let mut source = std::error::Error::source(&error);
            while let Some(inner) = source {
                message = format!("{message}: {inner}");
                source = inner.source();
            }
            failed(self.error_message(&message), true)
        })?;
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
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocking_call_does_not_stall_the_runtime() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let server = format!("https://{}", listener.local_addr().expect("address"));
        let config = ClientConfig { server, insecure_skip_tls_verify: true, ..ClientConfig::default() };
        let client = WebhookClient::new(&config, "test").expect("client");
        let request = tokio::spawn(async move { client.post_blocking(&Value::Null, Duration::from_secs(3)) });
        let silent = listener.accept().await.expect("accepted");
        assert!(!request.is_finished());
        request.await.expect("ended").expect_err("times out");
        drop(silent);
    }
}
