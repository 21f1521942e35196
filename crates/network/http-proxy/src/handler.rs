//! Answers a request: with what `steps` has decided, or with the response of a backend.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use coracle_plan_routes::{BODY_BYTES_DEFAULT, Backend, Effect, HeaderChanges, Timeouts};
use coracle_tasks::Task;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, SET_COOKIE, UPGRADE, VARY};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use crate::body::Body;
use crate::deadline::{self, Progress};
use crate::forward::Destination;
use crate::headers::Hops;
use crate::nginx::Edits;
use crate::server::Connection;
use crate::steps::{self, Additions, Plan};
use crate::{ACCESS_LOG, balance, headers, mirror, relay};

/// The steps borrow the head, because each future that owned it would add two copies to this one's size.
pub(crate) async fn handle(
    mut head: Parts,
    body: Incoming,
    connection: Arc<Connection>,
    progress: Arc<Progress>,
) -> Result<Response<Body>, Infallible> {
    let started = Instant::now();
    let is_http1 = head.version != Version::HTTP_2;
    let logged = tracing::enabled!(target: ACCESS_LOG, tracing::Level::INFO)
        .then(|| Box::new((head.method.clone(), head.uri.clone(), head.headers.get(HOST).cloned())));
    let mut added = Additions::default();
    let has_body = !body.is_end_stream();
    let (mut response, is_own) = match respond(&mut head, body, &connection, &progress, &mut added).await {
        Ok(response) => (response, false),
        Err(status) => (own_response(status, added.headers, added.body, &progress), true),
    };
    if let Some(edits) = &added.edits {
        edits.change_response(response.status(), response.headers_mut());
    }

    let status = response.status();
    let duration = started.elapsed();
    // hyper closes a connection whose request body is left unread, and does not tell the client.
    let is_early = has_body && progress.turn.as_ref().map_or(is_own, |turn| !turn.is_read());
    if (connection.finish_if_draining() || is_early) && is_http1 && status != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        if is_early {
            connection.turns.linger();
        }
    }
    connection.context.shared.metrics.record(status, duration);
    if let Some((method, uri, host)) = logged.as_deref() {
        tracing::info!(
            target: ACCESS_LOG,
            client = %connection.peer.remote, %method, host = uri.host().or_else(|| host.as_ref()?.to_str().ok()),
            path = uri.path(), status = status.as_u16(), ?duration,
        );
    }
    Ok(response)
}

/// An error is the status of the proxy's own response.
async fn respond(
    head: &mut Parts,
    body: Incoming,
    connection: &Arc<Connection>,
    progress: &Arc<Progress>,
    added: &mut Additions,
) -> Result<Response<Body>, StatusCode> {
    let context = &connection.context;
    let mut plan = steps::decide(head, connection, progress, added).await?;
    let bytes_max = plan.route.body_bytes_max.unwrap_or(BODY_BYTES_DEFAULT);
    if body.size_hint().lower() > bytes_max {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }
    let mut body = Body::of_request(body, head.version, bytes_max, progress);
    let upgrade = head.extensions.remove::<OnUpgrade>().and_then(|on| Some((on, headers::upgrade(&head.headers)?)));
    let hops = rewrite(head, &mut plan, added.edits.as_deref(), connection)?;

    // The streams of gRPC go both ways at once.
    if plan.route.buffers_request && !body.is_end_stream() && !plan.backend()?.http2 && !headers::is_grpc(&head.headers)
    {
        body = Box::pin(context.shared.buffers.read(body, plan.route.namespace(), progress)).await?;
        head.headers.insert(CONTENT_LENGTH, body.size_hint().lower().into());
        // The endpoints may have changed during a long upload.
        plan.balancer = context.shared.state().endpoints.get(&plan.backend()?.endpoints).cloned();
    }

    let route = &plan.route;
    let backend = plan.backend()?;
    if let Some((_, protocols)) = &upgrade {
        headers::set_upgrade(&mut head.headers, protocols.clone());
    } else if !route.mirrors.is_empty() {
        mirror::start(context, route, head, hops, &mut body);
    }
    let hops = if backend.request_headers == HeaderChanges::default() { hops } else { hops.counted() };
    headers::finish(head, backend, hops, !body.is_end_stream()).map_err(|_| StatusCode::BAD_REQUEST)?;
    if let Some(time) = deadline::duration(route.timeouts.attempt_ms) {
        progress.limit_to(time);
    }
    let destination = Destination { shared: &context.shared, pool: &context.pool, route, backend };
    let (mut response, endpoint) =
        destination.send(plan.balancer.clone(), plan.preference, head, body, progress).await?;
    if let Some(cookie) = balance::cookie(route, plan.preference, endpoint, plan.client.is_https) {
        added.headers.append(SET_COOKIE, cookie);
    }
    let switched = match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => Some(switch(upgrade, &mut response, connection, progress)?),
        _ => None,
    };
    if let Some(edits) = &added.edits {
        edits.hide(response.headers_mut());
    }
    complete(&mut response, &plan, backend, &added.headers);
    if let Some(protocol) = switched {
        headers::set_upgrade(response.headers_mut(), protocol);
    }
    Ok(response)
}

/// Makes the changes of the head that are the same for the backend and for mirrors.
fn rewrite(
    head: &mut Parts,
    plan: &mut Plan,
    edits: Option<&Edits>,
    connection: &Connection,
) -> Result<Hops, StatusCode> {
    let route = &plan.route;
    let headers = &mut head.headers;
    let hops = headers::prepare(headers, &plan.authority, &connection.peer, plan.client)?;
    if let Some(edits) = edits {
        edits.prepare(headers);
    }
    if let Some(target) = plan.target.take() {
        head.uri = http::uri::PathAndQuery::try_from(target).map_err(|_| StatusCode::BAD_REQUEST)?.into();
    }
    if route.basic_auth.is_some() {
        headers.remove(AUTHORIZATION);
    }
    if route.client_ca.is_some() {
        headers::describe_client(headers, connection.session.as_ref(), route.passes_client_certificate);
    }
    if let Some((auth, admission)) = route.external_auth.as_ref().zip(plan.admission.as_ref()) {
        admission.change_request(auth, headers);
    }
    if let Some(host) = &plan.host {
        headers.insert(HOST, host.parse().map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?);
    }
    headers::apply(&route.request_headers, headers);
    let edits = edits.filter(|edits| edits.outcome.headers.iter().any(|rule| rule.effect == Effect::Request));
    if let Some(edits) = edits {
        edits.change_request(headers);
    }
    let is_unchanged =
        edits.is_none() && route.request_headers == HeaderChanges::default() && route.external_auth.is_none();
    Ok(if is_unchanged { hops } else { hops.counted() })
}

/// Starts to relay an upgraded connection, and returns its protocol.
fn switch(
    offer: Option<(OnUpgrade, HeaderValue)>,
    response: &mut Response<Body>,
    connection: &Arc<Connection>,
    progress: &Arc<Progress>,
) -> Result<HeaderValue, StatusCode> {
    let (client, offered) = offer.ok_or(StatusCode::BAD_GATEWAY)?;
    let headers = response.headers();
    let protocol = if headers.contains_key(UPGRADE) { headers::upgrade(headers) } else { Some(offered) };
    let protocol = protocol.ok_or(StatusCode::BAD_GATEWAY)?;
    let relay = relay::upgraded([client, hyper::upgrade::on(response)], progress.clone(), connection.clone());
    Task::request("Ingress tunnel", relay).spawn();
    Ok(protocol)
}

fn complete(response: &mut Response<Body>, plan: &Plan, backend: &Backend, added: &HeaderMap) {
    // The backend's version must not decide whether the client's connection is kept alive.
    *response.version_mut() = Version::HTTP_11;
    let status = response.status();
    let headers = response.headers_mut();
    headers::remove_hop_by_hop(headers);
    for (name, value) in added {
        if name == SET_COOKIE || name == VARY {
            headers.append(name, value.clone());
        } else {
            headers.insert(name, value.clone());
        }
    }
    if let Some((auth, admission)) = plan.route.external_auth.as_ref().zip(plan.admission.as_ref()) {
        admission.change_response(auth, status, headers);
    }
    headers::apply(&backend.response_headers, headers);
    headers::apply(&plan.route.response_headers, headers);
}

fn own_response(
    status: StatusCode,
    mut headers: HeaderMap,
    body: Option<String>,
    progress: &Arc<Progress>,
) -> Response<Body> {
    progress.start(&Timeouts::default());
    let mut response = Response::new(Body::empty(progress));
    if let Some(body) = body {
        *response.body_mut() = Body::whole(body.into(), progress);
    } else if !status.is_success() {
        *response.body_mut() = Body::whole(format!("{status}\n").into(), progress);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    }
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}
