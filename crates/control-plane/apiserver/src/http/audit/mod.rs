//! Who did what, as the policy wants it: one JSON line per stage of a request. Source: `audit.k8s.io/v1 Event`,
//! `k8s.io/apiserver/pkg/endpoints/filters/audit.go`.

mod event;
mod log;
mod webhook;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use bytes::Bytes;
use coracle_api_access::Attributes;
use coracle_api_meta::{ObjectExt, Status, UserInfo, Value};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::request::Parts;
use http_body_util::BodyExt;

use super::metrics::histogram::Text;
use super::request_info::RequestInfo;
use super::{Ctx, Reply, authn, authz};
use crate::access::{AuditPolicy, Level, Stage};
use crate::config::{AuditConfig, AuditMode};
use log::Lines;
use webhook::Webhook;

/// Annotations of one event.
const ANNOTATIONS_MAX: usize = 256;
/// Where the path does not say them, the sent object does.
const OBJECT_FIELDS: [&str; 4] = ["namespace", "name", "uid", "resourceVersion"];

pub(crate) struct Audit {
    lines: Option<Lines>,
    webhook: Option<Webhook>,
    policy: ArcSwap<AuditPolicy>,
}

/// What is written down of one request.
#[derive(Default)]
pub(crate) struct Trail {
    level: Level,
    omitted: Vec<Stage>,
    omit_managed_fields: bool,
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    annotations: BTreeMap<String, String>,
    /// What the sent object says of `OBJECT_FIELDS`.
    object: Option<[String; 4]>,
    request: Option<Value>,
    response: Option<Value>,
    /// Of a request that failed, or of a deletion.
    status: Option<Status>,
    panicked: bool,
}

impl Trail {
    fn of(policy: &AuditPolicy, attributes: &Attributes<'_>) -> Self {
        let verdict = policy.evaluate(attributes);
        let all = [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];
        Self {
            level: verdict.level,
            omitted: all.into_iter().filter(|stage| verdict.omits(*stage)).collect(),
            omit_managed_fields: verdict.omit_managed_fields,
            notes: Mutex::default(),
        }
    }

    fn notes(&self) -> std::sync::MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn annotate(&self, key: &str, value: &str) {
        if self.level == Level::None {
            return;
        }
        let annotations = &mut self.notes().annotations;
        if annotations.len() < ANNOTATIONS_MAX {
            // The first word counts.
            annotations.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
    }

    /// Whether annotations may show parts of objects.
    pub(crate) fn shows_requests(&self) -> bool {
        self.level >= Level::Request
    }

    /// What the client sent, decoded.
    pub(crate) fn request(&self, object: &Value) {
        if self.level == Level::None {
            return;
        }
        let mut notes = self.notes();
        notes.object.get_or_insert_with(|| OBJECT_FIELDS.map(|field| object.meta_str(field).to_owned()));
        if self.shows_requests() {
            notes.request.get_or_insert_with(|| self.shown(object.clone()));
        }
    }

    /// What the client sent, as it came: patches.
    pub(crate) fn request_bytes(&self, body: &[u8]) {
        if self.shows_requests()
            && let Ok(value) = coracle_json::from_slice(body)
        {
            self.notes().request.get_or_insert_with(|| self.shown(value));
        }
    }

    pub(crate) fn shows_responses(&self) -> bool {
        self.level >= Level::RequestResponse
    }

    /// What the client gets, as JSON.
    pub(crate) fn response(&self, body: &[u8]) {
        if !self.shows_responses() {
            return;
        }
        if let Ok(value) = coracle_json::from_slice(body) {
            let shown = self.shown(value);
            self.notes().response.get_or_insert(shown);
        }
    }

    /// The answer is a Status.
    pub(crate) fn status(&self, status: &Status) {
        self.notes().status = Some(status.clone());
    }

    pub(crate) fn panicked(&self) {
        self.notes().panicked = true;
    }

    fn shown(&self, mut value: Value) -> Value {
        if self.omit_managed_fields {
            let strip = |object: &mut Value| {
                if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                    meta.shift_remove("managedFields");
                }
            };
            strip(&mut value);
            for item in value.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
                strip(item);
            }
        }
        value
    }
}

impl Audit {
    pub(crate) fn start(config: Option<&AuditConfig>) -> std::io::Result<Self> {
        let lines = config.map(Lines::start).transpose()?;
        let webhook = config.and_then(|config| config.webhook.as_ref()).map(Webhook::start);
        let webhook = webhook.transpose().map_err(std::io::Error::other)?;
        let policy = config.and_then(|config| config.policy.clone()).unwrap_or_default();
        Ok(Self { lines, webhook, policy: ArcSwap::from_pointee(policy) })
    }

    /// Hands on the events that wait.
    pub(crate) async fn close(&self) {
        if let Some(lines) = &self.lines {
            lines.close().await;
        }
        if let Some(webhook) = &self.webhook {
            webhook.close().await;
        }
    }

    /// Counts for `/metrics`.
    pub(crate) fn render(&self, out: &mut Text) {
        let Some(webhook) = &self.webhook else { return };
        let events = webhook.counts.events.load(Ordering::Relaxed);
        out.family("apiserver_audit_event_total", "counter", "Events of the audit log.");
        out.sample("apiserver_audit_event_total", "", events);
        out.family("apiserver_audit_error_total", "counter", "Events that a backend lost.");
        out.sample("apiserver_audit_error_total", "plugin=\"webhook\"", webhook.counts.errors.load(Ordering::Relaxed));
    }

    /// What the policy wants to know of a request.
    pub(crate) fn trail(&self, info: &RequestInfo, user: &UserInfo) -> Trail {
        if self.lines.is_none() {
            return Trail::default();
        }
        Trail::of(&self.policy.load(), &authz::attributes_of(info, user, None))
    }

    /// Writes an event down. What a webhook must hear before the request goes on is given back.
    fn write(&self, ctx: &Ctx, stage: Stage, code: u16) -> Option<Value> {
        let lines = self.lines.as_ref()?;
        if ctx.trail.level == Level::None || ctx.trail.omitted.contains(&stage) {
            return None;
        }
        let mut line = event::line(ctx, &ctx.trail.notes(), stage, code);
        line.push(b'\n');
        lines.send(&line);
        let webhook = self.webhook.as_ref()?;
        let event = Value::read(&line).unwrap_or_default();
        webhook.counts.events.fetch_add(1, Ordering::Relaxed);
        if webhook.mode != AuditMode::Batch {
            return Some(event);
        }
        webhook.enqueue(event);
        None
    }

    async fn deliver(&self, event: Option<Value>) -> Result<(), String> {
        match (event, &self.webhook) {
            (Some(event), Some(webhook)) => Box::pin(webhook.tell(event)).await,
            _ => Ok(()),
        }
    }

    /// The request came in. An error when it may not go on without having been written down.
    pub(crate) async fn received(&self, ctx: &Ctx) -> Result<(), Status> {
        let event = self.write(ctx, Stage::RequestReceived, 0);
        let delivered = self.deliver(event).await;
        match &self.webhook {
            Some(webhook) if webhook.mode == AuditMode::BlockingStrict => {
                delivered.map_err(|_| Status::internal("failed to store audit event"))
            }
            _ => Ok(()),
        }
    }

    /// The request of nobody was turned away.
    pub(crate) async fn turned_away(&self, ctx: &Ctx, parts: &Parts, status: &Status) {
        ctx.trail.status(&Status { message: authn::attempted(parts), ..status.clone() });
        // The only stage. Source: `WithFailedAuthenticationAudit`.
        let event = self.write(ctx, Stage::ResponseStarted, status.code);
        // The answer is a refusal already.
        let _ = self.deliver(event).await;
    }

    /// The answer is there; of an endless one, its beginning.
    pub(crate) fn answered<'a>(&'a self, ctx: &'a Arc<Ctx>, answer: Reply) -> BoxFuture<'a, Reply> {
        Box::pin(self.tell(ctx, answer))
    }

    async fn tell(&self, ctx: &Arc<Ctx>, answer: Reply) -> Reply {
        if self.lines.is_none() || ctx.trail.level == Level::None {
            return answer;
        }
        let code = answer.status().as_u16();
        if ctx.trail.notes().panicked {
            let event = self.write(ctx, Stage::Panic, code);
            let _ = self.deliver(event).await;
            return answer;
        }
        if ctx.info.is_long_running() {
            let event = self.write(ctx, Stage::ResponseStarted, code);
            let _ = self.deliver(event).await;
            let rest = Rest { ctx: Arc::clone(ctx), code };
            return answer.map(|body| {
                // Unlike `map_frame`, this keeps the length: some clients read a refusal only if it says that.
                let body = body.map_err(move |error| {
                    let _ = &rest;
                    error
                });
                body.boxed_unsync()
            });
        }
        let answer = if ctx.trail.level == Level::RequestResponse { keep(ctx, answer).await } else { answer };
        let event = self.write(ctx, Stage::ResponseComplete, code);
        // What was done is done, whoever could be told.
        let _ = self.deliver(event).await;
        answer
    }
}

/// Reads the body of an answer for the event, where nothing knew it before.
async fn keep(ctx: &Ctx, answer: Reply) -> Reply {
    let json = answer.headers().get(http::header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let packed = answer.headers().contains_key(http::header::CONTENT_ENCODING);
    // Answers of other servers may have no end, and are theirs to write down.
    let is_ours = ctx.info.is_resource && ctx.server.aggregation.route(&*ctx.server.store, &ctx.info.path).is_none();
    if !json || packed || !is_ours || ctx.trail.notes().response.is_some() {
        return answer;
    }
    let (head, body) = answer.into_parts();
    match body.collect().boxed().await {
        Ok(body) => {
            let bytes: Bytes = body.to_bytes();
            ctx.trail.response(&bytes);
            Reply::from_parts(head, coracle_client::full_body(bytes))
        }
        Err(error) => {
            tracing::debug!(%error, "read an answer for the audit log");
            Reply::from_parts(head, coracle_client::full_body(Bytes::new()))
        }
    }
}

/// Tells of the end of an answer when it is dropped.
struct Rest {
    ctx: Arc<Ctx>,
    code: u16,
}

impl Drop for Rest {
    fn drop(&mut self) {
        let event = self.ctx.server.audit.write(&self.ctx, Stage::ResponseComplete, self.code);
        if let (Some(event), Ok(runtime)) = (event, tokio::runtime::Handle::try_current()) {
            let ctx = Arc::clone(&self.ctx);
            runtime.spawn(async move {
                let _ = ctx.server.audit.deliver(Some(event)).await;
            });
        }
    }
}
