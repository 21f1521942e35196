//! Auditing: emits one JSON event per request stage, as the audit policy requires.
//! Source: `audit.k8s.io/v1 Event`, `k8s.io/apiserver/pkg/endpoints/filters/audit.go`.

mod event;
mod log;
mod webhook;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use bytes::Bytes;
use coracle_api_meta::{Status, UserInfo, Value};
use coracle_tasks::Task;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::request::Parts;
use http_body_util::BodyExt;

use super::Ctx;
use crate::authn;
use crate::config::access::{AuditPolicy, Level, Stage};
use crate::config::{AuditConfig, AuditMode};
use crate::metrics::histogram::Text;
use crate::request::audit::AuditContext;
use crate::request::request_info::RequestInfo;
use crate::request::{Reply, attributes};
use log::{LogWriter, Receipt};
use webhook::Webhook;

pub(crate) struct Audit {
    lines: Option<LogWriter>,
    webhook: Option<Webhook>,
    policy: ArcSwap<AuditPolicy>,
}

/// What a request must wait for after it has emitted an event.
struct Delivery {
    /// Of a blocking log.
    receipt: Option<Receipt>,
    /// For a blocking webhook.
    event: Option<Value>,
}

impl Audit {
    pub(crate) fn start(config: Option<&AuditConfig>) -> std::io::Result<Self> {
        let lines = config.map(LogWriter::start).transpose()?;
        let webhook = config.and_then(|config| config.webhook.as_ref()).map(Webhook::start);
        let webhook = webhook.transpose().map_err(std::io::Error::other)?;
        let policy = config.and_then(|config| config.policy.clone()).unwrap_or_default();
        Ok(Self { lines, webhook, policy: ArcSwap::from_pointee(policy) })
    }

    /// Flushes pending events and stops the backends.
    pub(crate) async fn close(&self) {
        if let Some(lines) = &self.lines {
            lines.close().await;
        }
        if let Some(webhook) = &self.webhook {
            webhook.close().await;
        }
    }

    /// Renders the audit metrics.
    pub(crate) fn render(&self, out: &mut Text) {
        let Some(webhook) = &self.webhook else { return };
        let events = webhook.counts.events.load(Ordering::Relaxed);
        out.family("apiserver_audit_event_total", "counter", "Events of the audit log.");
        out.sample("apiserver_audit_event_total", "", events);
        out.family("apiserver_audit_error_total", "counter", "Events that a backend lost.");
        out.sample("apiserver_audit_error_total", "plugin=\"webhook\"", webhook.counts.errors.load(Ordering::Relaxed));
    }

    /// Evaluates the policy for a request.
    pub(crate) fn context(&self, info: &RequestInfo, user: &UserInfo) -> AuditContext {
        if self.lines.is_none() {
            return AuditContext::default();
        }
        AuditContext::of(&self.policy.load(), &attributes::attributes_of(info, user, None))
    }

    /// Emits an event. Returns `None` unless a backend is blocking.
    fn write(&self, ctx: &Ctx, stage: Stage, code: u16) -> Option<Delivery> {
        let lines = self.lines.as_ref()?;
        if ctx.audit.level == Level::None || ctx.audit.omitted.contains(&stage) {
            return None;
        }
        let mut line = event::line(ctx, &ctx.audit.data(), stage, code);
        line.push(b'\n');
        let receipt = lines.send(&line);
        let event = self.write_to_webhook(&line);
        (receipt.is_some() || event.is_some()).then_some(Delivery { receipt, event })
    }

    /// Returns the event if the webhook is blocking.
    fn write_to_webhook(&self, line: &[u8]) -> Option<Value> {
        let webhook = self.webhook.as_ref()?;
        let event = Value::read(line).unwrap_or_default();
        webhook.counts.events.fetch_add(1, Ordering::Relaxed);
        if webhook.mode != AuditMode::Batch {
            return Some(event);
        }
        webhook.enqueue(event);
        None
    }

    /// Waits for the blocking backends. Fails if a strict one has lost the event.
    async fn deliver(&self, delivery: Option<Delivery>) -> Result<(), Status> {
        let Some(Delivery { receipt, event }) = delivery else { return Ok(()) };

        let mut is_lost = false;
        if let (Some(receipt), Some(lines)) = (receipt, &self.lines) {
            is_lost |= !Box::pin(receipt.wait()).await && lines.mode == AuditMode::BlockingStrict;
        }
        if let (Some(event), Some(webhook)) = (event, &self.webhook) {
            is_lost |= Box::pin(webhook.send_now(event)).await.is_err() && webhook.mode == AuditMode::BlockingStrict;
        }
        if is_lost { Err(Status::internal("failed to store audit event")) } else { Ok(()) }
    }

    /// Emits the `RequestReceived` event. In blocking-strict mode, fails if it cannot be delivered.
    pub(crate) async fn request_received(&self, ctx: &Ctx) -> Result<(), Status> {
        let event = self.write(ctx, Stage::RequestReceived, 0);
        self.deliver(event).await
    }

    /// Emits the event for a request that failed authentication.
    pub(crate) async fn authentication_failed(&self, ctx: &Ctx, parts: &Parts, status: &Status) {
        ctx.audit.status(&Status { message: authn::failure_message(parts), ..status.clone() });
        // This is the only stage for such a request. Source: `WithFailedAuthenticationAudit`.
        let event = self.write(ctx, Stage::ResponseStarted, status.code);
        // The request is rejected either way.
        let _ = self.deliver(event).await;
    }

    /// Emits `ResponseComplete` or `Panic`. For a long-running request, emits `ResponseStarted` now and
    /// `ResponseComplete` when the body ends.
    pub(crate) fn response_ready<'a>(&'a self, ctx: &'a Arc<Ctx>, response: Reply) -> BoxFuture<'a, Reply> {
        Box::pin(self.record_response(ctx, response))
    }

    async fn record_response(&self, ctx: &Arc<Ctx>, response: Reply) -> Reply {
        if self.lines.is_none() || ctx.audit.level == Level::None {
            return response;
        }
        let code = response.status().as_u16();
        if ctx.audit.data().panicked {
            let event = self.write(ctx, Stage::Panic, code);
            let _ = self.deliver(event).await;
            return response;
        }
        if ctx.info.is_long_running() {
            let event = self.write(ctx, Stage::ResponseStarted, code);
            let _ = self.deliver(event).await;
            let guard = CompletionGuard { ctx: Arc::clone(ctx), code };
            return response.map(|body| {
                // Unlike `map_frame`, this keeps the length, without which some clients do not read an error body.
                let body = body.map_err(move |error| {
                    let _ = &guard;
                    error
                });
                body.boxed_unsync()
            });
        }
        let response =
            if ctx.audit.level == Level::RequestResponse { capture_response(ctx, response).await } else { response };
        let event = self.write(ctx, Stage::ResponseComplete, code);
        // The request has taken effect, so a delivery failure cannot fail it.
        let _ = self.deliver(event).await;
        response
    }
}

/// Buffers the response body for the event, unless the handler has recorded it.
async fn capture_response(ctx: &Ctx, response: Reply) -> Reply {
    let json = response.headers().get(http::header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let compressed = response.headers().contains_key(http::header::CONTENT_ENCODING);
    // Proxied responses may be unbounded, and the aggregated server audits them itself.
    let is_local = ctx.info.is_resource && ctx.server.storage.api_services().route(&ctx.info.path).is_none();
    if !json || compressed || !is_local || ctx.audit.data().response.is_some() {
        return response;
    }
    let (head, body) = response.into_parts();
    match body.collect().boxed().await {
        Ok(body) => {
            let bytes: Bytes = body.to_bytes();
            ctx.audit.response(&bytes);
            Reply::from_parts(head, coracle_client::full_body(bytes))
        }
        Err(error) => {
            tracing::debug!(%error, "failed to read the response body for auditing");
            Reply::from_parts(head, coracle_client::full_body(Bytes::new()))
        }
    }
}

/// Emits `ResponseComplete` when dropped.
struct CompletionGuard {
    ctx: Arc<Ctx>,
    code: u16,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let event = self.ctx.server.audit.write(&self.ctx, Stage::ResponseComplete, self.code);
        if let (Some(event), Ok(runtime)) = (event, tokio::runtime::Handle::try_current()) {
            let ctx = Arc::clone(&self.ctx);
            Task::request("audit event", async move {
                let _ = ctx.server.audit.deliver(Some(event)).await;
            })
            .spawn_on(&runtime);
        }
    }
}
