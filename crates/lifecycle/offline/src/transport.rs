//! Copies responses while the API server is reachable, and stands in for it before that.

use async_trait::async_trait;
use bytes::Bytes;
use coracle_client::{Body, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use coracle_tasks::{blocking, locked};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};

use crate::Cache;
use crate::request::Kind;
use crate::saved::Saved;

/// A saved token may have expired. The kubelet is told this lifetime, so that it soon asks for another.
const TOKEN_SECONDS: i64 = 60;
/// The client's own limit.
const RESPONSE_BYTES_MAX: usize = 512 << 20;

type Sent = Result<Response<Body>, TransportError>;

#[async_trait]
impl Transport for Cache {
    async fn send(&self, mut request: Request<Bytes>) -> Sent {
        match Kind::of(&request) {
            Kind::Watch(key) => {
                self.online.cancelled().await;
                Ok(self.copy_events(key, self.api.transport().send(request).await?))
            }
            kind if !self.online.is_cancelled() => {
                let body =
                    self.replay(&kind).ok_or_else(|| TransportError::plain("the node runs from its saved state"))?;
                Ok(Response::new(full_body(body)))
            }
            Kind::List(key) => {
                // Without pages, one response is the whole list.
                *request.uri_mut() = key.parse::<http::Uri>().map_err(|error| TransportError::new("list", error))?;
                self.copy(&key, request, Saved::set_list).await
            }
            Kind::Object(key) | Kind::Token(key) => self.copy(&key, request, Saved::set_object).await,
            Kind::Other => self.api.transport().send(request).await,
        }
    }

    fn authority(&self) -> &str {
        self.api.transport().authority()
    }

    fn fail_over(&self) {
        self.api.transport().fail_over();
    }

    async fn send_upgrade(&self, request: Request<Bytes>) -> Sent {
        self.api.transport().send_upgrade(request).await
    }
}

impl Cache {
    fn replay(&self, kind: &Kind) -> Option<String> {
        let saved = locked(&self.saved);
        match kind {
            Kind::List(key) => saved.list(key),
            Kind::Object(key) => Some(saved.object(key)?.to_string()),
            Kind::Token(key) => {
                let status = saved.object(key)?.get("status")?.clone();
                Some(json!({"spec": {"expirationSeconds": TOKEN_SECONDS}, "status": status}).to_string())
            }
            Kind::Watch(_) | Kind::Other => None,
        }
    }

    async fn copy(&self, key: &str, request: Request<Bytes>, keep: fn(&mut Saved, &str, Value)) -> Sent {
        let response = self.api.transport().send(request).await?;
        if matches!(response.status(), StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) {
            locked(&self.saved).forget(key);
        }
        if !response.status().is_success() {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let bytes = read(body).await.map_err(|error| TransportError::new("read the response", error))?.to_bytes();
        blocking(|| match coracle_json::from_slice(&bytes) {
            Ok(value) => keep(&mut locked(&self.saved), key, value),
            Err(_) => locked(&self.saved).forget(key),
        });
        Ok(Response::from_parts(head, full_body(bytes)))
    }

    /// Applies each event before the informer sees it. The informer limits the size of an event.
    fn copy_events(&self, key: String, response: Response<Body>) -> Response<Body> {
        let watch = locked(&self.saved).watch(&key).filter(|_| response.status().is_success());
        let Some(watch) = watch else { return response };

        let saved = self.saved.clone();
        let mut line = Vec::new();
        let mut apply = move |data: &Bytes| {
            let _keeps_the_list = &watch;
            for part in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if part.ends_with(b"\n")
                    && let Ok(event) = coracle_json::from_slice::<Value>(&std::mem::take(&mut line))
                {
                    locked(&saved).apply_event(&key, event);
                }
            }
        };
        response.map(|body| {
            let copied = body.map_frame(move |frame| {
                frame.data_ref().into_iter().for_each(&mut apply);
                frame
            });
            copied.boxed_unsync()
        })
    }
}

fn read(body: Body) -> impl Future<Output = Result<http_body_util::Collected<Bytes>, coracle_client::BoxError>> + Send {
    Limited::new(body, RESPONSE_BYTES_MAX).collect()
}
