//! The handler chain: authenticate, flow control, authorize, handle, audit.
//!
//! [`handler_chain`] shows the stages in order. The rest of this module implements them.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use coracle_plan_flow::Classified;
use coracle_tasks::Task;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body::Frame;
use http_body_util::BodyExt;

use super::flow::{self, Seat};
use super::freshness::{self, Stale};
use super::in_flight::InFlightGuard;
use super::server::Server;
use super::websocket::WebSocketUpgrade;
use super::{Ctx, cors, discovery, impersonate, peer_proxy};
use crate::authn::{PeerAddress, TokenNotices};
use crate::request::query::{Query, has_valid_escapes};
use crate::request::reply::{self, is_buffered};
use crate::request::request_info::RequestInfo;
use crate::request::{Reply, RequestCtx, limits, pools};
use crate::storage::resources::object_key;
use crate::{aggregation, registry, storage, time};

const PATH_BYTES_MAX: usize = 64 * 1024;
/// Requests with larger bodies move to a worker thread, so that they do not stall the I/O thread.
const INLINE_BODY_BYTES_MAX: u64 = 64 * 1024;
/// The longest that a streamed response holds its seats. Most are sent well within it.
const SEAT_HOLD_TIME_MAX: Duration = Duration::from_secs(1);
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Serves one request. Never fails or panics: errors become responses.
pub(crate) async fn handle(server: Arc<Server>, request: Request<Body>) -> Reply {
    let origin = server.config.options.allowed_origins.origin(&request);
    let preflight = origin.as_ref().and_then(|_| cors::preflight(request.method()));
    let mut response = match preflight {
        Some(response) => response,
        None => handler_chain(server, request).await,
    };
    if let Some(origin) = origin {
        cors::add_headers(response.headers_mut(), origin);
    }
    response
}

/// Runs the stages of a request in order.
async fn handler_chain(server: Arc<Server>, request: Request<Body>) -> Reply {
    let (mut parts, body) = request.into_parts();
    let audit_id = audit_id(&parts.headers);

    // 1. Authenticate.
    let (ctx, impersonation_error) = match authenticate(&server, &mut parts, &audit_id).await {
        Ok(authenticated) => authenticated,
        Err(status) => return with_standard_headers(reply::status(&status), &server, &audit_id),
    };
    let rejection = match server.audit.request_received(&ctx).await {
        Ok(()) => impersonation_error,
        Err(status) => Some(status),
    };

    let stages = |ctx: Arc<Ctx>, request: Request<Body>| async move {
        // 2. Flow control.
        let permit = match flow_control(&ctx).await {
            Ok(permit) => permit,
            Err(response) => return *response,
        };
        // 3. Authorize.
        let result = match ctx.registry.authorizer.authorize(&*ctx.server.store, &ctx).await {
            // 4. Handle.
            Ok(()) => dispatch(&ctx, request, permit.timeout).await,
            Err(status) => Err(freshness::doubt_denial(status, request.extensions())),
        };
        permit.release(&ctx, result.unwrap_or_else(|status| error_response(&ctx, &status)))
    };
    let mut response = match rejection {
        Some(status) => error_response(&ctx, &status),
        None => {
            let unanswered = Unanswered(&ctx);
            let response = run_isolated(&ctx, Request::from_parts(parts, body), stages).await;
            std::mem::forget(unanswered);
            response
        }
    };
    reply::add_warnings(&mut response, ctx.take_warnings());

    // 5. Audit. Request metrics count only authorized requests. Source: `InstrumentRouteFunc`.
    if ctx.is_allowed.load(Ordering::Relaxed) {
        response = instrument(&ctx, response);
    }
    if let Some(tracer) = &server.tracer {
        tracer.record(&ctx, response.status());
    }
    with_standard_headers(server.audit.response_ready(&ctx, response).await, &server, &audit_id)
}

/// Counts a request as timed out if it is dropped, as happens when its client gives up.
struct Unanswered<'a>(&'a Ctx);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        let ctx = self.0;
        if ctx.is_allowed.load(Ordering::Relaxed) && !ctx.info.is_long_running() {
            ctx.server.requests.record_timed_out(ctx);
            ctx.server.requests.observe(ctx, 504, 0);
        }
    }
}

/// Adds the `Audit-ID`, `Strict-Transport-Security` and `Cache-Control` headers.
fn with_standard_headers(mut response: Reply, server: &Server, audit_id: &str) -> Reply {
    let headers = response.headers_mut();
    if let Ok(mut value) = HeaderValue::from_str(audit_id) {
        // The value never repeats, so keep it out of the HPACK table.
        value.set_sensitive(true);
        headers.insert(AUDIT_ID, value);
    }
    if !server.config.options.strict_transport_security_directives.is_empty() {
        let directives = server.config.options.strict_transport_security_directives.join("; ");
        if let Ok(value) = HeaderValue::from_str(&directives) {
            headers.entry(header::STRICT_TRANSPORT_SECURITY).or_insert(value);
        }
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    response
}

/// Returns the response for a failed request and records the status for auditing.
fn error_response(ctx: &Ctx, status: &Status) -> Reply {
    ctx.audit.status(status);
    reply::failure(&ctx.headers, ctx.is_pretty(), status)
}

fn audit_id(headers: &HeaderMap) -> String {
    let sent = headers.get(AUDIT_ID).and_then(|value| value.to_str().ok());
    sent.filter(|id| !id.is_empty() && id.len() <= 64).map_or_else(time::uid, str::to_owned)
}

/// Identifies the user, applies impersonation and builds the request's context. An impersonation error is returned with
/// the context, so that the request is audited under the authenticated user. Boxed, because the future is large.
fn authenticate<'a>(
    server: &'a Arc<Server>,
    parts: &'a mut Parts,
    audit_id: &'a str,
) -> BoxFuture<'a, Result<(Arc<Ctx>, Option<Status>), Status>> {
    Box::pin(build_context(server, parts, audit_id))
}

async fn build_context(
    server: &Arc<Server>,
    parts: &mut Parts,
    audit_id: &str,
) -> Result<(Arc<Ctx>, Option<Status>), Status> {
    // Take the time first, because authentication may call a webhook.
    let received = time::now();
    let started = Instant::now();
    let raw_query = parts.uri.query().unwrap_or_default();
    if parts.uri.path().len() + raw_query.len() > PATH_BYTES_MAX {
        return Err(Status::failure(414, "", "the request URI is too long"));
    }
    // Go's HTTP server rejects such a path too.
    if !has_valid_escapes(parts.uri.path()) {
        return Err(Status::bad_request("the path has a % that two hexadecimal digits do not follow"));
    }
    let query = Query::parse(raw_query);
    let info = RequestInfo::parse(&parts.method, parts.uri.path(), &query);
    if server.store.is_shared() {
        Box::pin(freshness::catch_up(server, &info, &query, parts)).await;
    }
    let identified = server.registry.authenticator.authenticate(&server.storage, parts).await;
    server.metrics.record_authentication(identified.is_ok());
    let (user, rejection) = match identified {
        Ok(user) => (user, None),
        Err(status) => (Default::default(), Some(freshness::doubt_denial(status, &parts.extensions))),
    };
    let headers = parts.headers.clone();
    let method = parts.method.clone();
    let query = (query, parts.uri.clone());
    let mut ctx = RequestCtx::new(user, info, method, query, headers, audit_id.to_owned());
    (ctx.received, ctx.started) = (received, started);
    ctx.reads_history = reads_history(server, &ctx);
    ctx.peer_address = parts.extensions.get::<PeerAddress>().map(|address| address.0);
    ctx.connection = parts.extensions.remove();
    if let Some(connection) = &ctx.connection {
        connection.set_user(&ctx.user);
    }
    ctx.audit = server.audit.context(&ctx.info, &ctx.user);
    if let Some(notices) = parts.extensions.get::<TokenNotices>() {
        notices.apply(&ctx);
    }

    let mut ctx = Ctx::new(Arc::clone(server), ctx);
    if let Some(status) = rejection {
        server.audit.authentication_failed(&ctx, parts, &status).await;
        return Err(status);
    }
    match impersonate::apply(&ctx, &parts.headers).await {
        Ok(None) => Ok((Arc::new(ctx), None)),
        Ok(Some(assumed)) => {
            ctx.impersonate(assumed.user, assumed.constraint);
            Ok((Arc::new(ctx), None))
        }
        Err(status) => Ok((Arc::new(ctx), Some(freshness::doubt_denial(status, &parts.extensions)))),
    }
}

/// An aggregated server may give the parameter a meaning of its own.
fn reads_history(server: &Server, ctx: &RequestCtx) -> bool {
    let info = &ctx.info;
    let gets_object = info.is_resource && info.verb == "get" && info.subresource.is_empty();
    gets_object && ctx.query.get("history") == "true" && server.storage.api_services().route(&info.path).is_none()
}

/// What flow control grants a request. It is held until the handler has returned.
#[derive(Default)]
struct Permit {
    /// The handler's timeout. `None` for long-running requests.
    timeout: Option<Duration>,
    in_flight: Option<InFlightGuard>,
    /// `None` if the request bypasses API Priority and Fairness or matches no FlowSchema.
    seat: Option<(Seat, Classified)>,
}

/// Admits a request under API Priority and Fairness, queueing it if necessary. The error is the response to send.
async fn flow_control(ctx: &Ctx) -> Result<Permit, Box<Reply>> {
    let long_running = ctx.info.is_long_running();
    if long_running && ctx.info.verb != "watch" {
        return Ok(Permit::default());
    }
    // A watch has its own time limit and ignores the `timeout` parameter.
    let timeout = if long_running {
        ctx.server.config.options.request_timeout
    } else {
        limits::request_timeout(ctx, ctx.server.config.options.request_timeout)
            .map_err(|status| Box::new(error_response(ctx, &status)))?
    };
    let mut seat = None;
    if let Some(class) = ctx.server.flow_control.classify(ctx) {
        let acquired = ctx.server.flow_control.acquire(ctx, &class, timeout / 4).await;
        match acquired {
            Ok(acquired) => seat = Some((acquired, class)),
            Err(mut response) => {
                flow::add_headers(&mut response, &class);
                return Err(response);
            }
        }
    }
    let in_flight = Some(ctx.server.in_flight.enter(ctx.info.is_mutating()));
    Ok(Permit { timeout: (!long_running).then_some(timeout), in_flight, seat })
}

impl Permit {
    /// Releases the permit and adds the flow control headers. A streamed response keeps its seats briefly, whereas a
    /// watch gives them up as soon as it is set up.
    fn release(self, ctx: &Ctx, mut response: Reply) -> Reply {
        drop(self.in_flight);
        let Some((seat, class)) = self.seat else { return response };
        if let Some(timeout) = self.timeout {
            response = hold_seat_while_streaming(response, seat, limits::remaining(ctx, timeout));
        }
        flow::add_headers(&mut response, &class);
        response
    }
}

/// Routes a request to its handler, which gets what remains of `timeout`.
async fn dispatch(ctx: &Arc<Ctx>, request: Request<Body>, timeout: Option<Duration>) -> Result<Reply, Status> {
    let Some(timeout) = timeout else { return Box::pin(route(ctx, request)).await };
    let timed_out = || {
        ctx.server.requests.record_timed_out(ctx);
        Err(Status::timeout("Timeout: request did not complete within the allotted timeout"))
    };
    let remaining = limits::remaining(ctx, timeout);
    if remaining.is_zero() {
        // `tokio::time::timeout` polls once, which would run a handler that never waits.
        return timed_out();
    }
    match tokio::time::timeout(remaining, Box::pin(route(ctx, request))).await {
        // A call that the handler made, such as to a webhook, hit the same deadline first.
        Ok(Err(status)) if status.code == 500 && limits::remaining(ctx, timeout).is_zero() => timed_out(),
        Ok(result) => result,
        Err(_) => timed_out(),
    }
}

/// Routes a request to an aggregated server, the registry or a non-resource endpoint.
async fn route(ctx: &Arc<Ctx>, mut request: Request<Body>) -> Result<Reply, Status> {
    if let Some(service) = ctx.server.storage.api_services().route(&ctx.info.path) {
        return Box::pin(aggregation::proxy(ctx, &service, request)).await;
    }
    if let Some(Stale { refusal: Some(status) }) = request.extensions_mut().remove() {
        return Err(status);
    }
    if peer_proxy::is_candidate(ctx)
        && let Some(peer) = Box::pin(peer_proxy::find(ctx)).await
    {
        return Box::pin(peer_proxy::forward(ctx, peer, request)).await;
    }
    let upgrade = WebSocketUpgrade::take(ctx, &mut request);
    let response = if ctx.info.is_resource {
        registry::handle(ctx, request).await
    } else {
        Box::pin(discovery::handle(ctx, request)).await
    }?;
    match upgrade {
        Some(upgrade) => upgrade.switch(ctx, response),
        None => pools::charge(&ctx.registry.pools, ctx, response).await,
    }
}

/// The stages from flow control to the handler.
type Stages<F> = fn(Arc<Ctx>, Request<Body>) -> F;

/// Runs `stages` so that they cannot disturb other requests: panics are caught, and slow requests move to a worker
/// thread. Boxed, because the future is large.
fn run_isolated<F>(ctx: &Arc<Ctx>, request: Request<Body>, stages: Stages<F>) -> BoxFuture<'_, Reply>
where
    F: Future<Output = Reply> + Send + 'static,
{
    let is_long = ctx.peer_address.is_some() && is_long_write(ctx, &request);
    if is_long || needs_worker(ctx, &request) {
        Box::pin(spawn_on_worker(ctx, request, stages, is_long))
    } else {
        Box::pin(catch_panic(ctx, request, stages))
    }
}

/// Returns whether the request must leave the I/O thread, so as not to stall other requests on it.
fn needs_worker(ctx: &Ctx, request: &Request<Body>) -> bool {
    // In-process requests have no connection.
    ctx.peer_address.is_some()
        && (is_expensive(&ctx.info, http_body::Body::size_hint(request.body()).upper())
            || ctx.info.is_mutating() && ctx.registry.authorizer.may_block())
}

/// Returns whether a write may compute for long: its body or the stored object is large, or routes are compiled for it.
fn is_long_write(ctx: &Ctx, request: &Request<Body>) -> bool {
    let info = &ctx.info;
    if !info.is_resource || !matches!(&*info.verb, "create" | "update" | "patch") || info.is_long_running() {
        return false;
    }
    if http_body::Body::size_hint(request.body()).upper().is_none_or(|bytes| bytes > INLINE_BODY_BYTES_MAX) {
        return true;
    }

    let Some(resource) = ctx.server.storage.resources().any_version(&info.group, &info.resource) else { return false };
    let is_route =
        ctx.registry.authorizer.routes.get().is_some_and(|rules| rules.collections.contains(&&*resource.collection));
    let stored = || ctx.server.store.local_get(&storage::key(&resource, &object_key(&info.namespace, &info.name)));
    is_route
        || (!info.name.is_empty() && stored().is_some_and(|entry| entry.value.len() as u64 > INLINE_BODY_BYTES_MAX))
}

/// Returns whether a request with a body of at most `body_bytes` may take long to process.
fn is_expensive(info: &RequestInfo, body_bytes: Option<u64>) -> bool {
    if !info.is_resource || matches!(&*info.subresource, "attach" | "exec" | "log" | "portforward" | "proxy") {
        return true;
    }
    match &*info.verb {
        "get" | "watch" => false,
        "create" | "update" | "patch" | "delete" => {
            // CRDs and roles are expensive to process even when they are small.
            matches!(&*info.group, "apiextensions.k8s.io" | "rbac.authorization.k8s.io")
                || body_bytes.is_none_or(|bytes| bytes > INLINE_BODY_BYTES_MAX)
        }
        _ => true,
    }
}

/// Runs `stages` on the worker runtime. The task is aborted if the connection ends.
async fn spawn_on_worker<F>(ctx: &Arc<Ctx>, request: Request<Body>, stages: Stages<F>, is_long: bool) -> Reply
where
    F: Future<Output = Reply> + Send + 'static,
{
    let task_ctx = Arc::clone(ctx);
    let work = Box::pin(async move { catch_panic(&task_ctx, request, stages).await });
    let workers = &ctx.server.workers;
    let response = if is_long { workers.run_long(&ctx.info.namespace, work).await } else { workers.run(work).await };
    response.unwrap_or_else(|| error_response(ctx, &Status::internal("the server ended before the request did")))
}

/// Runs `stages` and turns a panic into a 500.
async fn catch_panic<F: Future<Output = Reply>>(ctx: &Arc<Ctx>, request: Request<Body>, stages: Stages<F>) -> Reply {
    let result = AssertUnwindSafe(stages(Arc::clone(ctx), request)).catch_unwind().await;
    result.unwrap_or_else(|_| {
        tracing::error!(path = ?ctx.info.path, verb = %ctx.info.verb, "a request panicked");
        ctx.audit.panicked();
        error_response(ctx, &Status::internal("the request panicked"))
    })
}

/// A streamed response body that is dropped if it is not sent in time.
struct ExpiringBody {
    unsent: Arc<Mutex<Unsent>>,
    _sending: tokio::sync::oneshot::Sender<()>,
}

#[derive(Default)]
struct Unsent {
    body: Option<Body>,
    /// The reader to wake on timeout, if it is waiting for data, such as from an aggregated server.
    reader: Option<Waker>,
}

impl http_body::Body for ExpiringBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut unsent = self.unsent.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(body) = &mut unsent.body else {
            return Poll::Ready(Some(Err("timed out sending the response".into())));
        };
        let frame = http_body::Body::poll_frame(Pin::new(body), cx);
        if frame.is_pending() {
            unsent.reader = Some(cx.waker().clone());
        }
        frame
    }
}

/// Holds `seat` while a response streams, but only briefly: otherwise a few clients that do not read could starve their
/// priority level. After `timeout` the unsent body is dropped, because it would pin every listed object in memory,
/// however outdated.
/// Source: `k8s.io/apiserver/pkg/server/filters/timeout.go`.
fn hold_seat_while_streaming(response: Reply, seat: impl Send + 'static, timeout: Duration) -> Reply {
    if is_buffered(&response) {
        return response;
    }
    let (sending, mut sent) = tokio::sync::oneshot::channel::<()>();
    let hold_time = timeout.min(SEAT_HOLD_TIME_MAX);
    response.map(|body| {
        let unsent = Arc::new(Mutex::new(Unsent { body: Some(body), reader: None }));
        let weak = Arc::downgrade(&unsent);
        Task::request("API response", async move {
            let is_slow = tokio::time::timeout(hold_time, &mut sent).await.is_err();
            drop(seat);
            let is_late = is_slow && tokio::time::timeout(timeout.saturating_sub(hold_time), sent).await.is_err();
            if let Some(weak) = weak.upgrade().filter(|_| is_late) {
                let taken = std::mem::take(&mut *weak.lock().unwrap_or_else(PoisonError::into_inner));
                if let Some(reader) = taken.reader {
                    reader.wake();
                }
            }
        })
        .spawn();
        ExpiringBody { unsent, _sending: sending }.boxed_unsync()
    })
}

/// Records request metrics once the response is sent, and counts a long-running request while it runs.
fn instrument(ctx: &Arc<Ctx>, response: Reply) -> Reply {
    let requests = &ctx.server.requests;
    let code = response.status().as_u16();
    if let Some(bytes) = http_body::Body::size_hint(response.body()).exact() {
        requests.observe(ctx, code, bytes);
        return response;
    }
    let long_running = ctx.info.is_long_running().then(|| ctx.is_known());
    if let Some(is_known) = long_running {
        requests.record_long_running(&ctx.info, is_known, true);
    }
    let mut metrics = ResponseMetrics { ctx: Arc::clone(ctx), code, bytes: 0, long_running };
    response.map(|body| {
        let body = body.map_frame(move |frame| {
            metrics.add(&frame);
            frame
        });
        body.boxed_unsync()
    })
}

/// Counts the bytes of a streamed response and records its metrics when dropped.
struct ResponseMetrics {
    ctx: Arc<Ctx>,
    code: u16,
    bytes: u64,
    /// For a long-running request, whether its resource was served when it began.
    long_running: Option<bool>,
}

impl ResponseMetrics {
    fn add(&mut self, frame: &Frame<Bytes>) {
        self.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
    }
}

impl Drop for ResponseMetrics {
    fn drop(&mut self) {
        let requests = &self.ctx.server.requests;
        if let Some(is_known) = self.long_running {
            requests.record_long_running(&self.ctx.info, is_known, false);
        }
        requests.observe(&self.ctx, self.code, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn classifies_expensive_requests() {
        let cases = [
            ("GET", "/api/v1/namespaces/a/pods/b", Some(0), false),
            ("GET", "/api/v1/namespaces/a/pods/b/status", Some(0), false),
            ("GET", "/api/v1/namespaces/a/pods/b/log", Some(0), true),
            ("GET", "/api/v1/namespaces/a/pods", Some(0), true),
            ("GET", "/api/v1/namespaces/a/pods?watch=1", Some(0), false),
            ("GET", "/openapi/v2", Some(0), true),
            ("POST", "/api/v1/namespaces/a/pods", Some(INLINE_BODY_BYTES_MAX), false),
            ("POST", "/api/v1/namespaces/a/pods", Some(INLINE_BODY_BYTES_MAX + 1), true),
            ("POST", "/api/v1/namespaces/a/pods", None, true),
            ("POST", "/api/v1/namespaces/a/pods/b/exec", Some(0), true),
            ("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", Some(9), true),
            ("POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles", Some(9), true),
            ("DELETE", "/api/v1/namespaces/a/pods/b", Some(0), false),
            ("DELETE", "/api/v1/namespaces/a/pods", Some(0), true),
        ];
        for (method, uri, body_bytes, expected) in cases {
            let uri: http::Uri = uri.parse().expect("URI");
            let query = Query::parse(uri.query().unwrap_or_default());
            let info = RequestInfo::parse(&method.parse().expect("method"), uri.path(), &query);
            assert_eq!(is_expensive(&info, body_bytes), expected, "{method} {uri} {body_bytes:?}");
        }
    }

    #[test]
    fn proxied_responses_are_not_buffered() {
        let mut response = reply::text(http::StatusCode::OK, "a long file");
        assert!(is_buffered(&response));
        let _ = response.extensions_mut().insert(reply::Proxied);
        assert!(!is_buffered(&response));
    }

    #[tokio::test]
    async fn unread_response_releases_its_seat_and_body() {
        let seat = Arc::new(());
        let listed = Arc::new(());
        let captured = Arc::clone(&listed);
        let chunks = futures::stream::repeat_with(move || {
            let _ = &captured;
            Ok::<_, BoxError>(Frame::data(Bytes::new()))
        });
        let response = Reply::new(http_body_util::StreamBody::new(chunks).boxed_unsync());
        let response = hold_seat_while_streaming(response, Arc::clone(&seat), Duration::ZERO);
        let released = async {
            while Arc::strong_count(&seat) + Arc::strong_count(&listed) > 2 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), released).await.expect("in time");
        assert!(response.into_body().collect().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_gets_the_body_but_loses_its_seat() {
        let seat = Arc::new(());
        let chunks = futures::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"all")))]);
        let response = Reply::new(http_body_util::StreamBody::new(chunks).boxed_unsync());
        let response = hold_seat_while_streaming(response, Arc::clone(&seat), SEAT_HOLD_TIME_MAX * 60);
        tokio::time::sleep(SEAT_HOLD_TIME_MAX / 2).await;
        assert_eq!(Arc::strong_count(&seat), 2);
        tokio::time::sleep(SEAT_HOLD_TIME_MAX).await;
        assert_eq!(Arc::strong_count(&seat), 1);
        let read = response.into_body().collect().await.expect("the whole body");
        assert_eq!(read.to_bytes(), "all");
    }

    #[tokio::test]
    async fn pending_reader_is_woken_on_timeout() {
        let silence = futures::stream::pending::<Result<Frame<Bytes>, BoxError>>();
        let response = Reply::new(http_body_util::StreamBody::new(silence).boxed_unsync());
        let response = hold_seat_while_streaming(response, (), Duration::ZERO);
        // `FuturesUnordered` polls the body again only when it is woken.
        let mut reading = futures::stream::FuturesUnordered::from_iter([response.into_body().collect()]);
        let read = tokio::time::timeout(Duration::from_secs(10), futures::StreamExt::next(&mut reading)).await;
        assert!(read.expect("in time").is_some_and(|read| read.is_err()));
    }

    /// The future is moved several times per request, including the state of everything it may await.
    #[test]
    fn request_future_is_small() {
        let bytes = size(handle);
        assert!(bytes <= 2560, "{bytes} bytes; box what few requests wait for");
    }
}
