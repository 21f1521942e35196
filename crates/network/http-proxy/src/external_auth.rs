//! Asks another service whether a request may pass. Source: ingress-nginx's `auth-url`.

use std::time::Duration;

use coracle_plan_routes::{ExternalAuth, Request, Route, Timeouts};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, StatusCode};

use crate::balance::Preference;
use crate::body::Body;
use crate::deadline::Progress;
use crate::forward::Destination;
use crate::headers::{self, Hops};
use crate::limits::Purpose;
use crate::peer::Client;
use crate::server::Connection;
use crate::steps::Additions;

/// Below the time by which a connection outlives its requests.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// For each route's source. Further requests get 503 at once, so a service that hangs holds few connections.
const IN_FLIGHT_MAX: u32 = 512;
const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

/// The headers of a response that has admitted a request.
#[derive(Default)]
pub(crate) struct Admission(HeaderMap);

/// An error is the status for the client. `added` gets its headers.
pub(crate) async fn ask(
    auth: &ExternalAuth,
    route: &Route,
    request: &Request<'_>,
    (authority, client): (&Authority, Client),
    connection: &Connection,
    Additions { headers: added, edits, .. }: &mut Additions,
) -> Result<Admission, StatusCode> {
    let shared = &connection.context.shared;
    let pool = &connection.context.pool;
    let slot = shared.limits.reserve(&route.source, Purpose::Authentication, IN_FLIGHT_MAX);
    let _slot = slot.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let mut headers = request.headers.clone();
    let hops = headers::prepare(&mut headers, authority, &connection.peer, client)?;
    if let Some(edits) = edits {
        edits.prepare(&mut headers);
    }
    if route.is_nginx {
        headers.insert("x-sent-from", http::HeaderValue::from_static("nginx-ingress-controller"));
    }
    if route.client_ca.is_some() {
        headers::describe_client(&mut headers, connection.session.as_ref(), route.passes_client_certificate);
    }
    let head = head(auth, route, request, headers, hops.counted()).map_err(|_| FAILED)?;
    let progress = Progress::started(None, &Timeouts { attempt_ms: None, ..route.timeouts });
    progress.limit_to(ANSWER_TIME_MAX);
    let destination = Destination { shared, pool, route, backend: &auth.backend };
    let sent =
        destination.send(destination.balancer(), Preference::None, &head, Body::empty(&progress), &progress).await;
    let (response, _) = sent.map_err(|_| FAILED)?.0.into_parts();
    let mut pass_on = |name: HeaderName| {
        for value in response.headers.get_all(&name) {
            added.append(&name, value.clone());
        }
    };
    match (response.status, &auth.sign_in) {
        (status, _) if status.is_success() => Ok(Admission(response.headers)),
        (StatusCode::UNAUTHORIZED, Some(location)) => {
            pass_on(SET_COOKIE);
            if route.is_nginx {
                pass_on(WWW_AUTHENTICATE);
            }
            added.insert(LOCATION, request.expand(location).try_into().map_err(|_| FAILED)?);
            Err(StatusCode::FOUND)
        }
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
            if status == StatusCode::UNAUTHORIZED || !route.is_nginx {
                pass_on(WWW_AUTHENTICATE);
            }
            if auth.always_set_cookie {
                pass_on(SET_COOKIE);
            }
            Err(status)
        }
        _ => Err(FAILED),
    }
}

fn head(
    auth: &ExternalAuth,
    route: &Route,
    request: &Request<'_>,
    mut headers: HeaderMap,
    hops: Hops,
) -> http::Result<Parts> {
    // The service decides by these, so none may come from the client.
    headers::remove_matching(&mut headers, |name| name.starts_with("x-original-"));
    headers.remove(CONTENT_LENGTH);
    if headers::is_grpc(&headers) {
        headers.remove(CONTENT_TYPE);
    }
    let own = [
        ("x-original-url", "$scheme://$http_host$request_uri"),
        ("x-original-uri", "$request_uri"),
        ("x-original-method", "$request_method"),
        ("x-auth-request-redirect", "$request_uri"),
    ];
    let configured = auth.request_headers.iter().map(|(name, template)| (name.as_str(), template.as_str()));
    // ingress-nginx leaves out the port.
    let authority = Authority::try_from(request.expand(&auth.host))?;
    headers.insert(HOST, if route.is_nginx { authority.host() } else { authority.as_str() }.try_into()?);
    for (name, template) in own.into_iter().chain(configured).filter(|(name, _)| !headers::is_framing(name)) {
        // As in nginx, an empty value removes the header.
        match request.expand_header(template) {
            value if value.is_empty() => headers.remove(name),
            value => headers.try_insert(name.parse::<HeaderName>()?, value.try_into()?)?,
        };
    }
    let target = PathAndQuery::try_from(request.expand(&auth.target))?;
    let method = auth.method.as_deref().unwrap_or("GET");
    let (mut head, ()) = http::Request::builder().method(method).uri(target).body(())?.into_parts();
    head.headers = headers;
    headers::finish(&mut head, &auth.backend, hops, false)?;
    Ok(head)
}

impl Admission {
    pub fn change_request(&self, auth: &ExternalAuth, headers: &mut HeaderMap) {
        let names = || auth.response_headers.iter().filter(|name| !headers::is_framing(name));
        let spellings = Vec::from_iter(names().map(|name| name.replace('_', "-")));
        headers::remove_matching(headers, |name| spellings.iter().any(|listed| listed == name));
        for name in names().filter_map(|name| name.parse::<HeaderName>().ok()) {
            // A name may be listed twice.
            headers.remove(&name);
            for value in self.0.get_all(&name) {
                headers.append(&name, value.clone());
            }
        }
    }

    pub fn change_response(&self, auth: &ExternalAuth, status: StatusCode, headers: &mut HeaderMap) {
        if auth.always_set_cookie || status.as_u16() < 400 {
            for cookie in self.0.get_all(SET_COOKIE) {
                headers.append(SET_COOKIE, cookie.clone());
            }
        }
    }
}
