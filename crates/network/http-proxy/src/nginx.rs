//! The headers of ingress-nginx, and those that snippets ask for. Source: ingress-nginx's `nginx.tmpl`.

use coracle_plan_routes::{Effect, HeaderRule, Outcome, Route};
use http::header::{HOST, SERVER, STRICT_TRANSPORT_SECURITY};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::headers;

const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// What is changed for one request.
pub(crate) struct Edits {
    pub outcome: Outcome,
    /// The headers for the backend, if the route has the semantics of ingress-nginx.
    forwarded: Option<HeaderMap>,
    hsts: Option<HeaderValue>,
}

/// Returns the client's ID, or a new one.
pub(crate) fn request_id(headers: &HeaderMap) -> String {
    let own = headers.get(X_REQUEST_ID).and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    own.map_or_else(|| format!("{:032x}", rand::random::<u128>()), str::to_owned)
}

impl Edits {
    /// Returns `None` if there is nothing to change.
    pub fn of(
        route: &Route,
        outcome: Option<&Outcome>,
        request: &coracle_plan_routes::Request<'_>,
        id: &dyn Fn() -> String,
    ) -> Option<Box<Edits>> {
        if !route.is_nginx && route.hsts.is_none() && outcome.is_none() {
            return None;
        }

        let forwarded = route.is_nginx.then(|| {
            let scheme = HeaderValue::from_static(if request.https { "https" } else { "http" });
            let all = [
                ("x-request-id", id().try_into().ok()),
                ("x-forwarded-scheme", Some(scheme.clone())),
                ("x-scheme", Some(scheme)),
                ("x-original-forwarded-for", request.headers.get("x-forwarded-for").cloned()),
                ("x-original-forwarded-host", request.headers.get("x-forwarded-host").cloned()),
            ];
            all.into_iter().filter_map(|(name, value)| Some((HeaderName::from_static(name), value?))).collect()
        });
        let hsts = route.hsts.as_ref().filter(|_| request.https).and_then(|value| value.parse().ok());
        Some(Box::new(Edits { outcome: outcome.cloned().unwrap_or_default(), forwarded, hsts }))
    }

    /// Follows [`headers::prepare`], for the backend and for an authentication service.
    pub fn prepare(&self, headers: &mut HeaderMap) {
        let Some(forwarded) = &self.forwarded else { return };
        let is_valid =
            |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || (byte == b'_' && self.outcome.keeps_underscores);
        let is_dropped = |name: &str| !name.bytes().all(is_valid) || name.starts_with("x-original-forwarded-");
        for name in Vec::from_iter(headers.keys().filter(|name| is_dropped(name.as_str())).cloned()) {
            headers.remove(name);
        }
        headers.extend(forwarded.clone());
    }

    pub fn change_request(&self, headers: &mut HeaderMap) {
        let host = headers.get(HOST).cloned();
        for rule in self.rules(Effect::Request) {
            // CGI does not tell `_` from `-`.
            let spelling = rule.name.replace('_', "-");
            headers::remove_matching(headers, |name| name == spelling && !headers::is_framing(name));
            apply(rule, headers);
        }
        if let Some(host) = host {
            headers.entry(HOST).or_insert(host);
        }
    }

    /// For the backend's headers, before the proxy adds its own.
    pub fn hide(&self, headers: &mut HeaderMap) {
        if self.forwarded.is_some() {
            headers.remove(SERVER);
        }
        self.rules(Effect::Hide).for_each(|rule| apply(rule, headers));
    }

    /// For any response, also the proxy's own.
    pub fn change_response(&self, status: StatusCode, headers: &mut HeaderMap) {
        if let Some(hsts) = &self.hsts {
            headers.insert(STRICT_TRANSPORT_SECURITY, hsts.clone());
        }
        let applies = |rule: &&HeaderRule| rule.statuses.is_empty() || rule.statuses.contains(&status.as_u16());
        self.rules(Effect::Set).chain(self.rules(Effect::Add)).filter(applies).for_each(|rule| apply(rule, headers));
    }

    fn rules(&self, effect: Effect) -> impl Iterator<Item = &HeaderRule> {
        self.outcome.headers.iter().filter(move |rule| rule.effect == effect && !headers::is_framing(&rule.name))
    }
}

fn apply(rule: &HeaderRule, headers: &mut HeaderMap) {
    match rule.name.strip_suffix('*') {
        _ if rule.effect == Effect::Add => {}
        Some(start) => headers::remove_matching(headers, |name| name.starts_with(start) && !headers::is_framing(name)),
        None => _ = headers.remove(&rule.name),
    }
    if let Ok(name) = rule.name.parse::<HeaderName>()
        && let Ok(value) = HeaderValue::from_str(&rule.value)
        && !value.is_empty()
    {
        let _ = headers.try_append(name, value);
    }
}
