//! Sends requests as the kubeconfig and the global flags say.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_client::{Body, HttpTransport, Transport, TransportError};
use coracle_http_client::url;
use futures::StreamExt as _;
use http::{Request, Response, Uri, header};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use jiff::Timestamp;

use super::overrides::Settings;

/// How much of a body is logged below level 9.
const LOGGED_BYTES_MAX: usize = 1024;

type Outcome = Result<Response<Body>, TransportError>;

pub struct Configured {
    settings: Settings,
    /// The path of the server's URL.
    prefix: String,
    /// With the time at which its credentials expire. Held while a plugin runs, so that it asks the user once.
    current: tokio::sync::Mutex<Option<(Arc<HttpTransport>, Option<Timestamp>)>>,
}

impl Configured {
    pub fn new(settings: Settings) -> anyhow::Result<Self> {
        let transport = Arc::new(HttpTransport::new(settings.config.clone())?);
        let prefix = settings.config.server.parse::<Uri>()?.path().trim_end_matches('/').to_owned();
        let current = settings.plugin.is_none().then_some((transport, None)).into();
        Ok(Self { settings, prefix, current })
    }

    async fn transport(&self) -> anyhow::Result<Arc<HttpTransport>> {
        let mut current = self.current.lock().await;
        if let Some((transport, _)) = current.as_ref().filter(|(_, end)| end.is_none_or(|end| end > Timestamp::now())) {
            return Ok(transport.clone());
        }

        let config = self.settings.config.clone();
        let (credentials, end) = match &self.settings.plugin {
            Some(plugin) => plugin.credentials().await?,
            None => (config.clone(), None),
        };
        let transport = Arc::new(HttpTransport::new(config.with_credentials(credentials))?);
        *current = Some((transport.clone(), end));
        Ok(transport)
    }

    async fn exchange(&self, mut request: Request<Bytes>, is_upgrade: bool) -> Outcome {
        let Settings { config, timeout, verbosity, .. } = &self.settings;
        let transport = self.transport().await.map_err(|error| TransportError::new("getting credentials", error))?;
        let summary =
            format!("verb=\"{}\" url=\"{}{}\"", request.method(), url::hide_userinfo(&config.server), request.uri());
        let uri = format!("{}{}", self.prefix, request.uri()).parse::<Uri>();
        *request.uri_mut() = uri.map_err(|error| TransportError::new("the path", error))?;
        // A plugin's credentials replace these in the transport.
        request.headers_mut().extend(config.headers.clone());
        if *verbosity >= 7 {
            let shown: Vec<_> = request.headers().iter().filter(|(name, _)| *name != header::AUTHORIZATION).collect();
            eprintln!("\"Request\" {summary} headers={shown:?}");
        }
        log_body("Request", request.body(), *verbosity);

        let started = Instant::now();
        let limit = timeout.unwrap_or(Duration::MAX);
        let sending = if is_upgrade { transport.send_upgrade(request) } else { transport.send(request) };
        let response = tokio::time::timeout(limit, sending)
            .await
            .map_err(|_| TransportError::plain("context deadline exceeded"))??;
        if *verbosity >= 6 {
            eprintln!(
                "\"Response\" {summary} status=\"{}\" milliseconds={}",
                response.status(),
                started.elapsed().as_millis()
            );
        }
        if timeout.is_none() && *verbosity < 8 {
            return Ok(response);
        }
        Ok(response.map(|body| observed(body, limit.saturating_sub(started.elapsed()), *verbosity)))
    }
}

#[async_trait]
impl Transport for Configured {
    async fn send(&self, request: Request<Bytes>) -> Outcome {
        self.exchange(request, false).await
    }

    async fn send_upgrade(&self, request: Request<Bytes>) -> Outcome {
        self.exchange(request, true).await
    }
}

/// Logs a body, and fails it once `left` has passed.
fn observed(body: Body, left: Duration, verbosity: u8) -> Body {
    let state = (BodyStream::new(body), Box::pin(tokio::time::sleep(left)));
    let frames = futures::stream::unfold(state, move |(mut frames, mut end)| async move {
        let frame = tokio::select! {
            frame = frames.next() => frame?,
            () = &mut end => {
                // A watch ends without an error, so this is the only sign.
                if verbosity >= 5 {
                    eprintln!("\"Timeout while reading the response\" err=\"context deadline exceeded\"");
                }
                Err("context deadline exceeded".into())
            }
        };
        if let Some(data) = frame.as_ref().ok().and_then(|frame| frame.data_ref()) {
            log_body("Response", data, verbosity);
        }
        Some((frame, (frames, end)))
    });
    StreamBody::new(frames).boxed_unsync()
}

fn log_body(direction: &str, body: &[u8], verbosity: u8) {
    if verbosity >= 8 && !body.is_empty() {
        let shown = body.get(..LOGGED_BYTES_MAX).filter(|_| verbosity == 8).unwrap_or(body);
        eprintln!("\"{direction} Body\" body={:?}", String::from_utf8_lossy(shown));
    }
}

/// Stands in for settings that are invalid or missing, which matters only to a command that sends a request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct Unconfigured(pub String);

#[async_trait]
impl Transport for Unconfigured {
    async fn send(&self, _: Request<Bytes>) -> Outcome {
        Err(TransportError::new("load the kubeconfig", self.clone()))
    }
}
