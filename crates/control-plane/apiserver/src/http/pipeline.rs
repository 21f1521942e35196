//! The stations of every request, in order: identity, limits, rights, work, and the note of it all.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body::Frame;
use http_body_util::BodyExt;
use tokio_util::task::AbortOnDropHandle;

use super::authn::{PeerAddress, Remarks};
use super::query::{Query, has_good_escapes};
use super::request_info::RequestInfo;
use super::websocket::Opening;
use super::{Ctx, Reply, authz, cors, flow, impersonate, limits, reply};
use crate::server::Server;
use crate::{aggregation, discovery, registry, time};

const PATH_BYTES_MAX: usize = 64 * 1024;
/// Bodies up to this size are read and written in the time that others on a connection may wait.
const LIGHT_BYTES_MAX: u64 = 64 * 1024;
/// An answer that is made while it is sent keeps its seats so long. Usual ones are sent long before.
const SEATED_SENDING_TIME_MAX: Duration = Duration::from_secs(1);
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Answers a request. Never fails and never panics: failures are answers.
pub(crate) async fn handle(server: Arc<Server>, request: Request<Body>) -> Reply {
    let origin = server.config.options.allowed_origins.origin(&request);
    let preflight = origin.as_ref().and_then(|_| cors::preflight(request.method()));
    let mut answer = match preflight {
        Some(answer) => answer,
        None => answer(server, request).await,
    };
    if let Some(origin) = origin {
        cors::add_headers(answer.headers_mut(), origin);
    }
    answer
}

async fn answer(server: Arc<Server>, request: Request<Body>) -> Reply {
    let (mut parts, body) = request.into_parts();
    let audit_id = audit_id(&parts.headers);
    let mut answer = match begin(&server, &mut parts, &audit_id).await {
        Ok((ctx, refused)) => {
            let refused = match server.audit.received(&ctx).await {
                Ok(()) => refused,
                Err(status) => Some(status),
            };
            let mut answer = match refused {
                Some(status) => failed(&ctx, &status),
                None => begin_work(&ctx, Request::from_parts(parts, body)).await,
            };
            reply::add_warnings(&mut answer, ctx.take_warnings());
            // Source: `InstrumentRouteFunc`, behind authentication and authorization.
            if ctx.is_allowed.load(Ordering::Relaxed) {
                answer = counted(&ctx, answer);
            }
            server.audit.answered(&ctx, answer).await
        }
        Err(status) => reply::status(&status),
    };
    let headers = answer.headers_mut();
    if let Ok(mut value) = HeaderValue::from_str(&audit_id) {
        // No connection sees it again: HTTP/2 need not keep it.
        value.set_sensitive(true);
        headers.insert(AUDIT_ID, value);
    }
    if !server.config.options.strict_transport_security_directives.is_empty() {
        let said = server.config.options.strict_transport_security_directives.join("; ");
        if let Ok(value) = HeaderValue::from_str(&said) {
            headers.entry(header::STRICT_TRANSPORT_SECURITY).or_insert(value);
        }
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    answer
}

/// The answer to a request that failed, which the audit log is to know of.
fn failed(ctx: &Ctx, status: &Status) -> Reply {
    ctx.trail.status(status);
    reply::failure(&ctx.headers, status)
}

fn audit_id(headers: &HeaderMap) -> String {
    let sent = headers.get(AUDIT_ID).and_then(|value| value.to_str().ok());
    sent.filter(|id| !id.is_empty() && id.len() <= 64).map_or_else(time::uid, str::to_owned)
}

/// Finds out who asks for what, and, for those who act as others, whether they may not.
fn begin<'a>(
    server: &'a Arc<Server>,
    parts: &'a mut Parts,
    audit_id: &'a str,
) -> BoxFuture<'a, Result<(Arc<Ctx>, Option<Status>), Status>> {
    Box::pin(find_out(server, parts, audit_id))
}

async fn find_out(
    server: &Arc<Server>,
    parts: &mut Parts,
    audit_id: &str,
) -> Result<(Arc<Ctx>, Option<Status>), Status> {
    // Who is asked about the user may take a while.
    let (received, begun) = (time::now(), Instant::now());
    let raw_query = parts.uri.query().unwrap_or_default();
    if parts.uri.path().len() + raw_query.len() > PATH_BYTES_MAX {
        return Err(Status::failure(414, "", "the request URI is too long"));
    }
    // Go's server does not get further with such a path.
    if !has_good_escapes(parts.uri.path()) {
        return Err(Status::bad_request("the path has a % that two hexadecimal digits do not follow"));
    }
    let query = Query::parse(raw_query);
    let info = RequestInfo::read(&parts.method, parts.uri.path(), &query);
    let identified = server.authenticator.request(server, parts).await;
    server.metrics.authenticated(identified.is_ok());
    let (user, refused) = match identified {
        Ok(user) => (user, None),
        Err(status) => (Default::default(), Some(status)),
    };
    let (headers, method) = (parts.headers.clone(), parts.method.clone());
    let query = (query, parts.uri.clone());
    let mut ctx = Ctx::new(Arc::clone(server), user, info, method, query, headers, audit_id.to_owned());
    (ctx.received, ctx.begun) = (received, begun);
    ctx.peer_address = parts.extensions.get::<PeerAddress>().map(|address| address.0);
    ctx.trail = server.audit.trail(&ctx.info, &ctx.user);
    if let Some(remarks) = parts.extensions.get::<Remarks>() {
        remarks.tell(&ctx);
    }
    if let Some(status) = refused {
        server.audit.turned_away(&ctx, parts, &status).await;
        return Err(status);
    }
    match impersonate::apply(&ctx, &parts.headers).await {
        Ok(None) => Ok((Arc::new(ctx), None)),
        Ok(Some(other)) => {
            ctx.impersonator = Some(std::mem::replace(&mut ctx.user, other.user.into()));
            ctx.constraint = other.constraint;
            Ok((Arc::new(ctx), None))
        }
        Err(status) => Ok((Arc::new(ctx), Some(status))),
    }
}

/// Boxed, as what few requests wait for is large.
fn begin_work(ctx: &Arc<Ctx>, request: Request<Body>) -> BoxFuture<'_, Reply> {
    if may_hold_up(ctx, &request) { Box::pin(elsewhere(ctx, request)) } else { Box::pin(guarded(ctx, request)) }
}

/// Whether others on the connection should not wait for the request to be worked on.
fn may_hold_up(ctx: &Ctx, request: &Request<Body>) -> bool {
    // Requests of the same process come by no connection.
    ctx.peer_address.is_some()
        && (takes_long(&ctx.info, http_body::Body::size_hint(request.body()).upper())
            || ctx.info.is_mutating() && ctx.server.authorizer.may_block())
}

/// Whether a request with a body of at most `body_bytes` may take long.
fn takes_long(info: &RequestInfo, body_bytes: Option<u64>) -> bool {
    if !info.is_resource || matches!(&*info.subresource, "attach" | "exec" | "log" | "portforward" | "proxy") {
        return true;
    }
    match &*info.verb {
        "get" | "watch" => false,
        "create" | "update" | "patch" | "delete" => {
            // Definitions and roles are small for what they ask for.
            matches!(&*info.group, "apiextensions.k8s.io" | "rbac.authorization.k8s.io")
                || body_bytes.is_none_or(|bytes| bytes > LIGHT_BYTES_MAX)
        }
        _ => true,
    }
}

/// Lets the request run among the server's other work. It ends with the connection.
async fn elsewhere(ctx: &Arc<Ctx>, request: Request<Body>) -> Reply {
    let own = Arc::clone(ctx);
    let work = ctx.server.workers.spawn(async move { guarded(&own, request).await });
    let ended = AbortOnDropHandle::new(work).await;
    ended.unwrap_or_else(|_| failed(ctx, &Status::internal("the server ended before the request did")))
}

async fn guarded(ctx: &Arc<Ctx>, request: Request<Body>) -> Reply {
    let work = AssertUnwindSafe(timed(ctx, request)).catch_unwind();
    match work.await {
        Ok(Ok(answer)) => answer,
        Ok(Err(status)) => failed(ctx, &status),
        Err(_) => {
            tracing::error!(path = ?ctx.info.path, verb = %ctx.info.verb, "a request panicked");
            ctx.trail.panicked();
            failed(ctx, &Status::internal("the request panicked"))
        }
    }
}

async fn timed(ctx: &Arc<Ctx>, request: Request<Body>) -> Result<Reply, Status> {
    let endless = ctx.info.is_long_running();
    if endless && ctx.info.verb != "watch" {
        authz::check(ctx).await?;
        return Box::pin(route(ctx, request)).await;
    }
    // A watch has a limit of its own, which is no concern of `timeout`.
    let time_max = if endless { ctx.server.config.options.request_timeout } else { limits::time_max(ctx)? };
    let Some(class) = ctx.server.gate.classify(ctx) else { return work(ctx, request, time_max, endless).await };
    let entered = ctx.server.gate.enter(ctx, &class, time_max / 4).await;
    let mut answer = match entered {
        // A watch gives its seats back as soon as it is set up.
        Ok(seat) => {
            let answer = work(ctx, request, time_max, endless).await.unwrap_or_else(|status| failed(ctx, &status));
            if endless { answer } else { until_sent(answer, seat, limits::left_of(ctx, time_max)) }
        }
        Err(turned_away) => *turned_away,
    };
    flow::add_headers(&mut answer, &class);
    Ok(answer)
}

async fn work(ctx: &Arc<Ctx>, request: Request<Body>, time_max: Duration, endless: bool) -> Result<Reply, Status> {
    let _place = ctx.server.in_flight.enter(ctx.info.is_mutating());
    authz::check(ctx).await?;
    if endless {
        return Box::pin(route(ctx, request)).await;
    }
    let late = || Err(Status::timeout("Timeout: request did not complete within the allotted timeout"));
    let left = limits::left_of(ctx, time_max);
    if left.is_zero() {
        // What needs no waiting would still be done.
        return late();
    }
    match tokio::time::timeout(left, Box::pin(route(ctx, request))).await {
        // What the request waited for, such as a webhook, was given up at the same moment.
        Ok(Err(status)) if status.code == 500 && limits::left_of(ctx, time_max).is_zero() => late(),
        Ok(answer) => answer,
        Err(_) => late(),
    }
}

/// Marks answers that another server still makes, also if it has told their length.
#[derive(Clone, Copy)]
pub(crate) struct Foreign;

/// Whether all of an answer is there, and only has to be written out.
pub(crate) fn is_made(answer: &Reply) -> bool {
    http_body::Body::size_hint(answer.body()).exact().is_some() && answer.extensions().get::<Foreign>().is_none()
}

/// An answer that is made while it is sent, until it is taken away.
struct Timely {
    unsent: Arc<Mutex<Unsent>>,
    _sending: tokio::sync::oneshot::Sender<()>,
}

#[derive(Default)]
struct Unsent {
    body: Option<Body>,
    /// Who waits for more of it, such as what an aggregated server has still to say.
    reader: Option<Waker>,
}

impl http_body::Body for Timely {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut unsent = self.unsent.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(body) = &mut unsent.body else {
            return Poll::Ready(Some(Err("the answer was not sent in time".into())));
        };
        let frame = http_body::Body::poll_frame(Pin::new(body), cx);
        if frame.is_pending() {
            unsent.reader = Some(cx.waker().clone());
        }
        frame
    }
}

/// An answer that is made while it is sent keeps `seat` for a moment only: a few clients that do not read theirs would keep
/// all others of their priority level waiting. Who has not read it within `time_max` loses the rest, which would keep all that
/// is listed in memory, however often it was changed since.
/// Source: `k8s.io/apiserver/pkg/server/filters/timeout.go`.
fn until_sent(answer: Reply, seat: impl Send + 'static, time_max: Duration) -> Reply {
    if is_made(&answer) {
        return answer;
    }
    let (sending, mut sent) = tokio::sync::oneshot::channel::<()>();
    let seated = time_max.min(SEATED_SENDING_TIME_MAX);
    answer.map(|body| {
        let unsent = Arc::new(Mutex::new(Unsent { body: Some(body), reader: None }));
        let rest = Arc::downgrade(&unsent);
        tokio::spawn(async move {
            let is_slow = tokio::time::timeout(seated, &mut sent).await.is_err();
            drop(seat);
            let is_late = is_slow && tokio::time::timeout(time_max.saturating_sub(seated), sent).await.is_err();
            if let Some(rest) = rest.upgrade().filter(|_| is_late) {
                let taken = std::mem::take(&mut *rest.lock().unwrap_or_else(PoisonError::into_inner));
                if let Some(reader) = taken.reader {
                    reader.wake();
                }
            }
        });
        Timely { unsent, _sending: sending }.boxed_unsync()
    })
}

/// Counts a request when its answer is sent, and one without an end also while it runs.
fn counted(ctx: &Arc<Ctx>, answer: Reply) -> Reply {
    let (requests, code) = (&ctx.server.metrics.requests, answer.status().as_u16());
    if let Some(bytes) = http_body::Body::size_hint(answer.body()).exact() {
        requests.observe(ctx, code, bytes);
        return answer;
    }
    let endless = ctx.info.is_long_running().then(|| ctx.is_known());
    if let Some(is_known) = endless {
        requests.run(&ctx.info, is_known, true);
    }
    let mut sending = Sending { ctx: Arc::clone(ctx), code, bytes: 0, endless };
    answer.map(|body| {
        let body = body.map_frame(move |frame| {
            sending.add(&frame);
            frame
        });
        body.boxed_unsync()
    })
}

/// An answer that is made while it is sent.
struct Sending {
    ctx: Arc<Ctx>,
    code: u16,
    bytes: u64,
    /// Of a request without an end: whether the server had what it is about when it began.
    endless: Option<bool>,
}

impl Sending {
    fn add(&mut self, frame: &Frame<Bytes>) {
        self.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        let requests = &self.ctx.server.metrics.requests;
        if let Some(is_known) = self.endless {
            requests.run(&self.ctx.info, is_known, false);
        }
        requests.observe(&self.ctx, self.code, self.bytes);
    }
}

async fn route(ctx: &Arc<Ctx>, mut request: Request<Body>) -> Result<Reply, Status> {
    if let Some(service) = ctx.server.aggregation.route(&*ctx.server.store, &ctx.info.path) {
        return Box::pin(aggregation::proxy(ctx, &service, request)).await;
    }
    let opening = Opening::take(ctx, &mut request);
    let answer = if ctx.info.is_resource {
        registry::handle(ctx, request).await
    } else {
        Box::pin(discovery::handle(ctx, request)).await
    }?;
    match opening {
        Some(opening) => opening.switch(ctx, answer),
        None => Ok(answer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn what_takes_long_is_told_from_the_request() {
        let cases = [
            ("GET", "/api/v1/namespaces/a/pods/b", Some(0), false),
            ("GET", "/api/v1/namespaces/a/pods/b/status", Some(0), false),
            ("GET", "/api/v1/namespaces/a/pods/b/log", Some(0), true),
            ("GET", "/api/v1/namespaces/a/pods", Some(0), true),
            ("GET", "/api/v1/namespaces/a/pods?watch=1", Some(0), false),
            ("GET", "/openapi/v2", Some(0), true),
            ("POST", "/api/v1/namespaces/a/pods", Some(LIGHT_BYTES_MAX), false),
            ("POST", "/api/v1/namespaces/a/pods", Some(LIGHT_BYTES_MAX + 1), true),
            ("POST", "/api/v1/namespaces/a/pods", None, true),
            ("POST", "/api/v1/namespaces/a/pods/b/exec", Some(0), true),
            ("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", Some(9), true),
            ("POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles", Some(9), true),
            ("DELETE", "/api/v1/namespaces/a/pods/b", Some(0), false),
            ("DELETE", "/api/v1/namespaces/a/pods", Some(0), true),
        ];
        for (method, uri, body_bytes, wanted) in cases {
            let uri: http::Uri = uri.parse().expect("URI");
            let query = Query::parse(uri.query().unwrap_or_default());
            let info = RequestInfo::read(&method.parse().expect("method"), uri.path(), &query);
            assert_eq!(takes_long(&info, body_bytes), wanted, "{method} {uri} {body_bytes:?}");
        }
    }

    #[test]
    fn what_another_server_sends_is_not_there_when_its_length_is_known() {
        let mut answer = reply::text(http::StatusCode::OK, "a long file");
        assert!(is_made(&answer));
        let _ = answer.extensions_mut().insert(Foreign);
        assert!(!is_made(&answer));
    }

    #[tokio::test]
    async fn who_does_not_read_an_answer_keeps_nothing_of_it() {
        let (seat, listed) = (Arc::new(()), Arc::new(()));
        let own = Arc::clone(&listed);
        let pieces = futures::stream::repeat_with(move || {
            let _ = &own;
            Ok::<_, BoxError>(Frame::data(Bytes::new()))
        });
        let answer = Reply::new(http_body_util::StreamBody::new(pieces).boxed_unsync());
        let answer = until_sent(answer, Arc::clone(&seat), Duration::ZERO);
        let given_back = async {
            while Arc::strong_count(&seat) + Arc::strong_count(&listed) > 2 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), given_back).await.expect("in time");
        assert!(answer.into_body().collect().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn who_reads_an_answer_late_gets_it_but_keeps_no_seat() {
        let seat = Arc::new(());
        let pieces = futures::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"all")))]);
        let answer = Reply::new(http_body_util::StreamBody::new(pieces).boxed_unsync());
        let answer = until_sent(answer, Arc::clone(&seat), SEATED_SENDING_TIME_MAX * 60);
        tokio::time::sleep(SEATED_SENDING_TIME_MAX / 2).await;
        assert_eq!(Arc::strong_count(&seat), 2);
        tokio::time::sleep(SEATED_SENDING_TIME_MAX).await;
        assert_eq!(Arc::strong_count(&seat), 1);
        let read = answer.into_body().collect().await.expect("the whole answer");
        assert_eq!(read.to_bytes(), "all");
    }

    #[tokio::test]
    async fn who_waits_for_an_answer_hears_that_it_ends() {
        let silence = futures::stream::pending::<Result<Frame<Bytes>, BoxError>>();
        let answer = Reply::new(http_body_util::StreamBody::new(silence).boxed_unsync());
        let answer = until_sent(answer, (), Duration::ZERO);
        // Looks at the answer again only when that wakes it.
        let mut reading = futures::stream::FuturesUnordered::from_iter([answer.into_body().collect()]);
        let read = tokio::time::timeout(Duration::from_secs(10), futures::StreamExt::next(&mut reading)).await;
        assert!(read.expect("in time").is_some_and(|read| read.is_err()));
    }

    /// A request is moved some times on its way, with all that it may have to wait for.
    #[test]
    fn requests_are_light() {
        let bytes = size(handle);
        assert!(bytes <= 2560, "{bytes} bytes; box what few requests wait for");
    }
}
