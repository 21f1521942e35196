//! Finds the route of a request, and takes its steps up to the choice of a backend.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use coracle_plan_routes::acme::CHALLENGE_PREFIX;
use coracle_plan_routes::{Backend, Found, Outcome, Request, Route, Tls, normalize};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Method, StatusCode};

use crate::balance::{Balancer, Preference};
use crate::deadline::Progress;
use crate::external_auth::{self, Admission};
use crate::nginx::{self, Edits};
use crate::peer::Client;
use crate::server::Connection;
use crate::state::State;
use crate::{cors, headers, redirect};

/// How a request is forwarded. It does not hold the state, which a slow request would keep in memory.
pub(crate) struct Plan {
    pub route: Arc<Route>,
    /// A position in the route's backends, or `None` for its canary.
    backend: Option<usize>,
    pub balancer: Option<Arc<Balancer>>,
    pub preference: Preference,
    pub authority: Authority,
    pub client: Client,
    /// The path and query, if they are not the client's.
    pub target: Option<String>,
    /// The `Host`, if it is not the client's.
    pub host: Option<String>,
    pub admission: Option<Box<Admission>>,
}

/// What is collected for the response, whether that is a backend's or the proxy's own.
#[derive(Default)]
pub(crate) struct Additions {
    pub headers: HeaderMap,
    pub edits: Option<Box<Edits>>,
    /// For the proxy's own response.
    pub body: Option<String>,
}

impl Plan {
    pub fn backend(&self) -> Result<&Backend, StatusCode> {
        let canary = || Some(&self.route.canary.as_ref()?.backend);
        let backend = self.backend.map_or_else(canary, |at| self.route.backends.get(at));
        let backend = backend.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        Ok(backend.for_https.as_deref().filter(|_| self.client.is_https).unwrap_or(backend))
    }
}

/// An error is the status with which the proxy answers.
pub(crate) async fn decide(
    head: &Parts,
    connection: &Connection,
    progress: &Progress,
    added: &mut Additions,
) -> Result<Plan, StatusCode> {
    let shared = &connection.context.shared;
    let peer = &connection.peer;
    let authority = headers::validate(head, peer)?;
    if head.method == Method::OPTIONS && head.uri.path() == "*" {
        return Err(StatusCode::OK);
    }
    let state = shared.state();
    let client = peer.client(&state.settings.trusted_proxies, &head.headers);
    let host = lower_case(authority.host().trim_end_matches('.'));
    if let Some(response) = state.settings.challenges.get(&*host)
        && head.uri.path().strip_prefix(CHALLENGE_PREFIX) == response.split('.').next()
    {
        added.body = Some(response.clone());
        return Err(StatusCode::OK);
    }

    let path = normalize(head.uri.path()).map_err(|_| StatusCode::BAD_REQUEST)?;
    let request = Request {
        local: peer.local.ip(),
        port: peer.local.port(),
        https: client.is_https,
        client: client.address,
        method: head.method.as_str(),
        authority: authority.as_str(),
        host: &host,
        path: &path,
        raw_path: head.uri.path(),
        query: head.uri.query(),
        headers: &head.headers,
    };
    let id = OnceLock::new();
    let id = || id.get_or_init(|| nginx::request_id(&head.headers)).clone();
    let found = &find(&state, &request, connection, &id, progress)?;
    let route = found.route;
    added.edits = Edits::of(route, found.outcome.as_deref(), &request, &id);
    let in_flight = shared.pools.admit_request(&connection.context.place, route, head.version == http::Version::HTTP_2);
    let _ = progress.in_flight.set(in_flight.ok_or(StatusCode::SERVICE_UNAVAILABLE)?);
    progress.start(&route.timeouts);
    check(found, &request, connection, progress, added)?;
    let mut admission = None;
    if route.basic_auth.is_some() || route.external_auth.is_some() {
        admission =
            Some(Box::new(Box::pin(authenticate(route, &request, (&authority, client), connection, added)).await?));
        progress.record();
    }
    let target = found.target(&request).map_err(|_| StatusCode::BAD_REQUEST)?;
    let host = route.host.as_ref().map(|template| request.expand(template));
    let preference = Preference::of(route, &request);
    let backend = choose(&state, found, &request, preference)?;
    let balancer = state.endpoints.get(&backend.endpoints).cloned();
    let backend = route.backends.iter().position(|other| std::ptr::eq(other, backend));
    Ok(Plan { route: route.clone(), backend, balancer, preference, authority, client, target, host, admission })
}

/// Converts a status of the model.
pub(crate) fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// If the service is not asked, the admission is empty, and still removes the client's copies of its headers.
async fn authenticate(
    route: &Route,
    request: &Request<'_>,
    asker: (&Authority, Client),
    connection: &Connection,
    added: &mut Additions,
) -> Result<Admission, StatusCode> {
    if route.satisfy_any && !route.allow.is_empty() && route.admits(request.client) {
        return Ok(Admission::default());
    }

    if let Some(auth) = &route.basic_auth {
        let passwords = &connection.context.shared.passwords;
        match passwords.check(auth, &route.source, request.headers, &mut added.headers).await {
            Ok(()) if route.satisfy_any => return Ok(Admission::default()),
            Err(_) if route.satisfy_any && route.external_auth.is_some() => {}
            verdict => verdict?,
        }
    }

    let Some(auth) = &route.external_auth else { return Ok(Admission::default()) };
    let admission = external_auth::ask(auth, route, request, asker, connection, added).await?;
    added.headers.remove(http::header::WWW_AUTHENTICATE);
    Ok(admission)
}

fn lower_case(host: &str) -> Cow<'_, str> {
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) { host.to_ascii_lowercase().into() } else { host.into() }
}

fn find<'a>(
    state: &'a State,
    request: &Request<'_>,
    connection: &Connection,
    id: &dyn Fn() -> String,
    progress: &Progress,
) -> Result<Found<'a>, StatusCode> {
    // A client reuses a connection for all names of its certificate. After 421 it opens one for this name.
    if let Some(session) = connection.session.as_ref().filter(|session| session.server_name != request.host) {
        match state.table.tls(connection.peer.local, request.host) {
            Some(Tls::Passthrough(_) | Tls::Stream { .. }) => return Err(StatusCode::MISDIRECTED_REQUEST),
            Some(Tls::Terminate { clients: Some(clients), .. }) if session.verified.as_ref() != Some(clients) => {
                return Err(StatusCode::MISDIRECTED_REQUEST);
            }
            _ => {}
        }
    }
    state.table.route_with_id(request, id, progress.sent_target.as_deref()).ok_or(StatusCode::NOT_FOUND)
}

/// Takes the steps that wait for nothing.
fn check(
    found: &Found<'_>,
    request: &Request<'_>,
    connection: &Connection,
    progress: &Progress,
    added: &mut Additions,
) -> Result<(), StatusCode> {
    let route = found.route;
    if let Some(code) = route.closed {
        return Err(status(code));
    }
    let verified = || Some(&connection.session.as_ref()?.verified.as_ref()?.name);
    let lacks_certificate = route.client_ca.as_ref().is_some_and(|name| verified() != Some(name));

    // nginx checks the certificate before it looks for a location, and the announced length once it has found one.
    if route.is_nginx && lacks_certificate && request.https {
        added.edits = None;
        return Err(StatusCode::BAD_REQUEST);
    }
    let has_reply = found.outcome.as_ref().is_some_and(|outcome| outcome.reply.is_some());
    if route.is_nginx && !has_reply && announces_too_much(route, request) {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }

    // ingress-nginx handles CORS before all else in a location, so that a page can read a refusal too.
    if let Some(policy) = route.cors.as_ref().filter(|_| route.is_nginx && !lacks_certificate)
        && cors::add_headers(policy, request, true, &mut added.headers) == cors::Kind::Preflight
    {
        return Err(StatusCode::NO_CONTENT);
    }

    let outcome = found.outcome.as_deref();
    let reply = outcome.and_then(|outcome| outcome.reply.clone()).filter(|_| !lacks_certificate);
    if let Some((code, body)) = reply.as_ref().filter(|(code, _)| !Outcome::is_redirect(*code)) {
        let content_type = outcome.and_then(|outcome| outcome.content_type.as_deref()).unwrap_or("text/html");
        added.body = Some(body.clone()).filter(|body| !body.is_empty());
        if let Ok(value) = content_type.parse()
            && added.body.is_some()
        {
            added.headers.insert(CONTENT_TYPE, value);
        }
        return Err(status(*code));
    }

    let added = &mut added.headers;
    if let Some((code, location)) = reply.or_else(|| found.redirect(request)) {
        let mut ports = connection.context.shared.config.web_ports();
        let location =
            ports.find_map(|ports| redirect::location(&location, request.authority, ports)).unwrap_or(location);
        added.insert(LOCATION, location.try_into().map_err(|_| StatusCode::BAD_REQUEST)?);
        headers::apply(&route.response_headers, added);
        return Err(status(code));
    }
    if !route.admits(request.client) && !route.satisfy_any {
        return Err(StatusCode::FORBIDDEN);
    }
    if let Some(code) = outcome.and_then(|outcome| outcome.refusal) {
        return Err(status(code));
    }
    if lacks_certificate {
        return Err(StatusCode::BAD_REQUEST);
    }
    limit_rate(route, request, connection, progress)?;
    if let Some(policy) = route.cors.as_ref().filter(|_| !route.is_nginx)
        && cors::add_headers(policy, request, false, added) == cors::Kind::Preflight
    {
        return Err(StatusCode::NO_CONTENT);
    }
    Ok(())
}

fn limit_rate(
    route: &Route,
    request: &Request<'_>,
    connection: &Connection,
    progress: &Progress,
) -> Result<(), StatusCode> {
    if let Some(limit) = &route.rate_limit
        && !limit.exempt.iter().any(|range| range.contains(request.client))
    {
        let slot = connection.context.shared.limits.admit(&route.source, request.client, limit, Instant::now());
        let _ = progress.slot.set(slot.ok_or(StatusCode::SERVICE_UNAVAILABLE)?);
    }
    Ok(())
}

fn announces_too_much(route: &Route, request: &Request<'_>) -> bool {
    let length = request.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    length.zip(route.body_bytes_max).is_some_and(|(length, bytes_max)| length > bytes_max)
}

fn choose<'a>(
    state: &State,
    found: &Found<'a>,
    request: &Request<'_>,
    preference: Preference,
) -> Result<&'a Backend, StatusCode> {
    let route = found.route;
    let backend = if route.canary.is_none() && route.backends.len() <= 1 {
        route.pick(0)
    } else {
        let weighted = route.backends.iter().filter(|backend| backend.weight > 0);
        let mut all = weighted.chain(route.canary.iter().map(|canary| &canary.backend));
        let is_named = |backend: &&Backend| {
            matches!(preference, Preference::Cookie(_))
                && state.endpoints.get(&backend.endpoints).is_some_and(|balancer| balancer.has(preference))
        };
        // As in ingress-nginx, a canary without endpoints takes no request.
        let can_serve = |backend: &&Backend| {
            let has_endpoints =
                |balancer: &Arc<Balancer>| !balancer.addresses.is_empty() || balancer.external_name.is_some();
            route.canary.is_none()
                || backend.closed.is_some()
                || state.endpoints.get(&backend.endpoints).is_some_and(has_endpoints)
        };
        let chosen = all.find(is_named).or_else(|| found.backend(request, rand::random()));
        chosen.filter(can_serve).or_else(|| route.pick(0))
    };
    let backend = backend.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
    backend.closed.map_or(Ok(backend), |code| Err(status(code)))
}
