//! Reads the annotations that shape requests and responses. Source: ingress-nginx's `docs/user-guide`.

use std::sync::Arc;

use coracle_well_known::names::{MAX_BODY_BYTES, TIMEOUT_SECONDS};

use super::annotations::Annotations;
use crate::class::Defaults;
use crate::compile::Context;
use crate::header;
use crate::model::TextMatch;
use crate::objects::words;
use crate::request::unknown_variables;
use crate::route::{Affinity, Canary, Cors, PathRewrite, RateLimit, Redirect, Route};

const TIMEOUT_SECONDS_MAX: u64 = 86_400;
const NGINX_CONNECT_MS: u64 = 5000;
/// The default of the read timeout in ingress-nginx, and of the time without progress here.
const READ_MS: u64 = 60_000;
const ALIASES_MAX: usize = 64;
const URL_FORM: &str = "a URL without spaces and unknown variables";

/// What the annotations of an Ingress ask for.
#[derive(Default)]
pub(crate) struct Options<'a> {
    /// What all its routes share.
    pub route: Route,
    pub use_regex: bool,
    pub rewrite_target: Option<String>,
    pub ssl_redirect: bool,
    /// Whether that redirect drops a slash at the end.
    pub drops_slash: bool,
    pub force_ssl_redirect: bool,
    pub https_only: bool,
    pub passthrough: bool,
    pub www_redirect: bool,
    pub aliases: Vec<&'a str>,
    pub cookie: Option<Cookie>,
    pub canary: Option<Canary>,
}

pub(crate) struct Cookie {
    name: String,
    path: Option<String>,
    attributes: String,
}

impl Cookie {
    /// What each rule is charged for its copy.
    pub fn bytes(&self) -> usize {
        self.name.len() + self.path.as_ref().map_or(0, String::len) + self.attributes.len()
    }

    /// `path` is used unless the annotations name one.
    pub fn affinity(&self, path: &str) -> Affinity {
        let attributes = format!("; Path={}{}", self.path.as_deref().unwrap_or(path), self.attributes);
        Affinity::Cookie { name: self.name.clone(), attributes }
    }
}

pub(crate) fn read<'a>(
    context: &mut Context<'_>,
    annotations: &mut Annotations<'a>,
    defaults: Defaults,
) -> Options<'a> {
    let mut options = Options {
        route: Route::default(),
        use_regex: annotations.required_flag("use-regex") == Some(true),
        rewrite_target: rewrite_target(annotations),
        ssl_redirect: annotations.required_flag("ssl-redirect").unwrap_or(defaults.ssl_redirect),
        drops_slash: defaults.is_nginx && annotations.flag("preserve-trailing-slash") != Some(true),
        force_ssl_redirect: annotations.required_flag("force-ssl-redirect") == Some(true),
        https_only: is_https_only(annotations, defaults.is_nginx),
        passthrough: annotations.required_flag("ssl-passthrough") == Some(true),
        www_redirect: annotations.flag("from-to-www-redirect") == Some(true),
        aliases: aliases(annotations),
        cookie: cookie(annotations),
        canary: canary(context, annotations),
    };
    let route = &mut options.route;
    limits(annotations, route);
    apply_defaults(annotations, route, defaults);
    route.redirects = redirects(annotations, route.is_nginx);
    route.rate_limit = rate_limit(annotations).map(Arc::new);
    route.cors = cors(annotations, route.is_nginx).map(Arc::new);
    route.host = annotations.required("upstream-vhost", "a host name with known variables", |value| {
        let is_known = |name: &str| matches!(name, "namespace" | "ingress_name" | "service_name" | "service_port");
        header::authority(value).or_else(|| {
            header::url_text(value)
                .filter(|text| (1..=8).contains(&text.matches('$').count()) && unknown_variables(text).all(is_known))
        })
    });
    let prefix = annotations.parsed("x-forwarded-prefix", "a path without variables", |value| {
        header::url_text(value).filter(|text| !text.contains('$'))
    });
    if prefix.is_some() && route.is_nginx && options.rewrite_target.is_none() {
        annotations.warn("x-forwarded-prefix", "has no effect without rewrite-target, as in ingress-nginx");
    } else {
        route.request_headers.set.extend(prefix.map(|prefix| ("x-forwarded-prefix".to_owned(), prefix)));
    }
    let hashed = annotations.parsed("upstream-hash-by", "text with known variables", header::template);
    route.affinity = hashed.map(|template| Arc::new(Affinity::Hash(template)));
    for (name, usual) in [
        ("load-balance", "round_robin"),
        ("preserve-trailing-slash", "true"),
        ("proxy-buffering", "off"),
        ("proxy-http-version", "1.1"),
        ("satisfy", "all"),
        ("service-upstream", "false"),
    ] {
        annotations.accept(name, usual);
    }
    options
}

/// Reads the annotation of Google's controller, which ingress-nginx ignores.
fn is_https_only(annotations: &mut Annotations<'_>, is_nginx: bool) -> bool {
    const ALLOW_HTTP: &str = "kubernetes.io/ingress.allow-http";
    if !is_nginx {
        return annotations.required_flag(ALLOW_HTTP) == Some(false);
    }

    if annotations.flag(ALLOW_HTTP) == Some(false) {
        annotations
            .warn(ALLOW_HTTP, "has no effect, as in ingress-nginx; ssl-redirect and force-ssl-redirect keep HTTP out");
    }
    false
}

pub(crate) fn aliases<'a>(annotations: &mut Annotations<'a>) -> Vec<&'a str> {
    let is_host =
        |host: &&str| coracle_api_meta::names::is_dns1123_subdomain(host.strip_prefix("*.").unwrap_or(host)).is_empty();
    let written = annotations.take("server-alias").unwrap_or_default();
    // The valid ones stay, so that their requests do not fall to a wildcard.
    let valid = Vec::from_iter(words(written).filter(is_host).take(ALIASES_MAX));
    if valid.len() < words(written).count() {
        annotations.close("server-alias", "must be a list of at most 64 host names");
    }
    valid
}

/// Returns what `rewrite-target` does: a target with a scheme is a redirect, as in nginx.
pub(crate) fn apply_rewrite(route: &mut Route, target: &str) {
    if target.starts_with("http://") || target.starts_with("https://") || target.starts_with("$scheme") {
        let url = if target.contains('?') {
            target.trim_end_matches('?').to_owned()
        } else {
            format!("{target}$is_args$args")
        };
        let to_https = route.redirects.iter().position(|redirect| route.is_nginx && redirect.only_plain);
        route.redirects.insert(
            to_https.unwrap_or(route.redirects.len()),
            Redirect { status: 302, url: Some(url), ..Redirect::default() },
        );
    } else {
        route.rewrite = Some(PathRewrite::Template(target.to_owned()));
    }
}

/// An invalid target closes the routes, whose paths must stay the regular expressions that it makes them.
fn rewrite_target(annotations: &mut Annotations<'_>) -> Option<String> {
    let target = header::template(annotations.take("rewrite-target")?).filter(|text| !text.contains('#'));
    if target.is_none() {
        annotations.close("rewrite-target", &format!("must be {URL_FORM}"));
    }
    Some(target.unwrap_or_default())
}

fn apply_defaults(annotations: &mut Annotations<'_>, route: &mut Route, defaults: Defaults) {
    let switch = |value| matches!(value, "on" | "off").then_some(value == "on");
    route.buffers_request =
        annotations.parsed("proxy-request-buffering", "on or off", switch).unwrap_or(defaults.is_nginx);
    route.body_bytes_max = route.body_bytes_max.or(defaults.body_bytes_max);
    route.timeouts.connect_ms = route.timeouts.connect_ms.or(defaults.is_nginx.then_some(NGINX_CONNECT_MS));
    route.is_nginx = defaults.is_nginx;
    route.hsts = defaults.hsts;
}

fn limits(annotations: &mut Annotations<'_>, route: &mut Route) {
    let mut milliseconds = |name: &str| {
        let seconds =
            |value: &str| value.strip_suffix('s').unwrap_or(value).parse::<u64>().ok().filter(|seconds| *seconds > 0);
        annotations
            .parsed(name, "a positive number of seconds", seconds)
            .map(|seconds| seconds.min(TIMEOUT_SECONDS_MAX) * 1000)
    };
    route.timeouts.connect_ms = milliseconds("proxy-connect-timeout");
    let read = milliseconds("proxy-read-timeout");
    // A short timeout for sending must not shorten the wait for the response.
    let idle = milliseconds("proxy-send-timeout").map(|send| send.max(read.unwrap_or(READ_MS))).or(read);
    let seconds = |value: &str| value.parse().ok().filter(|seconds| (1..=TIMEOUT_SECONDS_MAX).contains(seconds));
    let own = annotations.parsed(TIMEOUT_SECONDS, "a number from 1 to 86400", seconds);
    route.timeouts.idle_ms = own.map(|seconds| seconds * 1000).or(idle);
    let size = annotations.parsed("proxy-body-size", "a size such as 8m, or 0", |value| {
        let digits = value.trim_end_matches(char::is_alphabetic);
        let unit = ["", "k", "m", "g"].iter().position(|unit| value[digits.len()..].eq_ignore_ascii_case(unit))?;
        digits.parse::<u64>().ok()?.checked_mul(1 << (10 * unit)).map(|bytes| if bytes == 0 { u64::MAX } else { bytes })
    });
    let bytes = |value: &str| value.parse::<u64>().ok().filter(|bytes| *bytes > 0);
    route.body_bytes_max = annotations.parsed(MAX_BODY_BYTES, "a positive number", bytes).or(size);
}

fn redirects(annotations: &mut Annotations<'_>, is_nginx: bool) -> Vec<Redirect> {
    annotations.accept("app-root", "/");
    let root = annotations.required("app-root", "a path other than /", |value| {
        header::template(value).filter(|path| path.starts_with('/') && path != "/")
    });
    let root = root.map(|path| Redirect {
        status: 302,
        only_path: Some("/".to_owned()),
        url: Some(format!("$scheme://$http_host{path}")),
        ..Redirect::default()
    });
    let mut redirects = Vec::from_iter(root);
    for (name, code, usual) in
        [("temporal-redirect", "temporal-redirect-code", 302), ("permanent-redirect", "permanent-redirect-code", 301)]
    {
        let Some(url) = annotations.required(name, URL_FORM, header::template) else { continue };
        let highest = if is_nginx && usual == 302 { 307 } else { 308 };
        let parse = |value: &str| value.parse().ok().filter(|status| (300..=highest).contains(status));
        let status = annotations.parsed(code, &format!("from 300 to {highest}"), parse);
        redirects.push(Redirect { status: status.unwrap_or(usual), url: Some(url), ..Redirect::default() });
    }
    redirects
}

fn rate_limit(annotations: &mut Annotations<'_>) -> Option<RateLimit> {
    let mut limit = |name| annotations.required(name, "a whole number", |value| value.parse().ok()).unwrap_or(0);
    let per_second = limit("limit-rps");
    let per_minute = limit("limit-rpm");
    let concurrent = limit("limit-connections");
    if [per_second, per_minute, concurrent] == [0; 3] {
        return None;
    }
    let burst_multiplier = annotations.number("limit-burst-multiplier").unwrap_or(5);
    let allowlist = annotations.either("limit-allowlist", "limit-whitelist");
    let exempt = annotations.parsed(allowlist, super::protection::RANGES_FORM, super::protection::ranges);
    Some(RateLimit { per_second, per_minute, burst_multiplier, concurrent, exempt: exempt.unwrap_or_default() })
}

fn cors(annotations: &mut Annotations<'_>, one_label: bool) -> Option<Cors> {
    annotations.flag("enable-cors").filter(|enabled| *enabled)?;
    let mut names = |name: &str, usual: &str| {
        let parse =
            |value: &str| header::value(value).filter(|list| words(list).all(|word| header::name(word).is_some()));
        annotations.parsed(name, "a list of names", parse).unwrap_or_else(|| usual.to_owned())
    };
    let methods = names("cors-allow-methods", "GET, PUT, POST, DELETE, PATCH, OPTIONS");
    let usual =
        "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
    let headers = names("cors-allow-headers", usual);
    let expose = names("cors-expose-headers", "");
    let mut origins = Vec::new();
    for origin in words(annotations.take("cors-allow-origin").unwrap_or("*")) {
        let is_host = |host: &str| {
            header::authority(host.strip_prefix("*.").unwrap_or(host)).is_some_and(|host| !host.contains('*'))
        };
        if matches!(origin, "*" | "null")
            || origin.split_once("://").is_some_and(|(scheme, host)| !scheme.contains('*') && is_host(host))
        {
            origins.push(origin.to_ascii_lowercase());
        } else {
            annotations.warn("cors-allow-origin", &format!("has {origin:?}, which is not an origin and has no effect"));
        }
    }
    let credentials =
        annotations.take("cors-allow-credentials").is_none_or(|value| super::annotations::boolean(value) == Some(true));
    let max_age_seconds = annotations.number("cors-max-age").unwrap_or(1_728_000);
    Some(Cors { origins, methods, headers, expose, credentials, max_age_seconds, echo_origin: false, one_label })
}

fn cookie(annotations: &mut Annotations<'_>) -> Option<Cookie> {
    annotations.parsed("affinity", "cookie", |value| (value == "cookie").then_some(()))?;
    annotations.accept("affinity-mode", "persistent");
    annotations.accept("session-cookie-change-on-failure", "true");
    let attribute = |value: &str| header::url_text(value).filter(|text| !text.contains(';'));
    let name = annotations
        .parsed("session-cookie-name", "a cookie's name", |value| header::name(value).map(|_| value.to_owned()));
    let path = annotations.parsed("session-cookie-path", "a path", attribute);
    let domain =
        annotations.parsed("session-cookie-domain", "a domain", attribute).map(|domain| format!("; Domain={domain}"));
    let max_age = annotations.number("session-cookie-max-age");
    let expires = annotations.number("session-cookie-expires");
    let same_site = annotations.parsed("session-cookie-samesite", "None, Lax or Strict", |value| {
        ["None", "Lax", "Strict"]
            .iter()
            .find(|known| known.eq_ignore_ascii_case(value))
            .map(|known| format!("; SameSite={known}"))
    });
    let secure = annotations.flag("session-cookie-secure").filter(|secure| *secure).map(|_| "; Secure".to_owned());
    let lifetime = max_age.or(expires).map(|seconds| format!("; Max-Age={seconds}"));
    let attributes =
        [domain, lifetime, same_site, secure, Some("; HttpOnly".to_owned())].into_iter().flatten().collect();
    Some(Cookie { name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()), path, attributes })
}

fn canary(context: &mut Context<'_>, annotations: &mut Annotations<'_>) -> Option<Canary> {
    annotations.required_flag("canary").filter(|canary| *canary)?;
    let mut header = annotations.parsed("canary-by-header", "a header's name", header::name);
    let mut header_value = annotations.take("canary-by-header-value").map(|value| TextMatch::Exact(value.to_owned()));
    if header_value.is_none()
        && let Some(pattern) = annotations.take("canary-by-header-pattern")
    {
        match context.patterns.check("", pattern, "") {
            Ok(source) => header_value = Some(TextMatch::Regex(source)),
            Err(why) => {
                annotations.warn("canary-by-header-pattern", &format!("has no effect: {why}"));
                header = None;
            }
        }
    }
    Some(Canary {
        header,
        header_value,
        cookie: annotations.take("canary-by-cookie").map(str::to_owned),
        weight: annotations.number("canary-weight").unwrap_or(0),
        weight_total: annotations.number("canary-weight-total").unwrap_or(100).max(1),
        ..Canary::default()
    })
}
