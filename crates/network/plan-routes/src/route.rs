//! What happens to a request that matched a rule.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::model::TextMatch;
use crate::snippet::Snippet;

/// What happens to a request. The steps are taken in the order of the fields.
///
/// Header names are valid and in lower case, and values are valid.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The object, such as `Ingress shop/web`. Its routes share their rate limit.
    pub source: String,
    /// Answers every request with this status.
    #[serde(skip_serializing_if = "is_default")]
    pub closed: Option<u16>,
    /// See [`crate::Found::outcome`].
    #[serde(skip_serializing_if = "is_default")]
    pub snippet: Option<Arc<Snippet>>,
    /// See [`crate::Found::redirect`].
    #[serde(skip_serializing_if = "is_default")]
    pub redirects: Vec<Redirect>,
    /// See [`Route::admits`].
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<Range>,
    /// See [`Route::admits`].
    #[serde(skip_serializing_if = "is_default")]
    pub deny: Vec<Range>,
    /// The answer is 400 unless the client's certificate was verified by the [`crate::ClientCertificates`] of this name.
    #[serde(skip_serializing_if = "is_default")]
    pub client_ca: Option<String>,
    /// Whether the backend gets that certificate in `ssl-client-cert`.
    #[serde(skip_serializing_if = "is_default")]
    pub passes_client_certificate: bool,
    /// Whether one of `allow`, `basic_auth` and `external_auth` is enough. Set only with one of the last two.
    #[serde(skip_serializing_if = "is_default")]
    pub satisfy_any: bool,
    /// Limits each client address.
    #[serde(skip_serializing_if = "is_default")]
    pub rate_limit: Option<Arc<RateLimit>>,
    /// Answers preflight requests, which need no authentication, and adds headers to other responses.
    #[serde(skip_serializing_if = "is_default")]
    pub cors: Option<Arc<Cors>>,
    /// Asks for a password.
    #[serde(skip_serializing_if = "is_default")]
    pub basic_auth: Option<Arc<BasicAuth>>,
    /// Asks another service.
    #[serde(skip_serializing_if = "is_default")]
    pub external_auth: Option<Arc<ExternalAuth>>,
    /// A larger request body gets 413. `None` is [`BODY_BYTES_DEFAULT`].
    #[serde(skip_serializing_if = "is_default")]
    pub body_bytes_max: Option<u64>,
    /// Whether the whole body is read before a backend is chosen.
    #[serde(skip_serializing_if = "is_default")]
    pub buffers_request: bool,
    /// Whether headers are set and dropped as by ingress-nginx.
    #[serde(skip_serializing_if = "is_default")]
    pub is_nginx: bool,
    /// The `Strict-Transport-Security` of responses over TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub hsts: Option<String>,
    /// How long things may take.
    #[serde(skip_serializing_if = "is_default")]
    pub timeouts: Timeouts,
    /// See [`crate::Found::target`].
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite: Option<PathRewrite>,
    /// Replaces the `Host` header. A template for [`crate::Request::expand`].
    #[serde(skip_serializing_if = "is_default")]
    pub host: Option<String>,
    /// Applied after the proxy has set its own headers.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    /// Applied to responses of backends and to redirects.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
    /// Get a copy of the request. Their responses are dropped.
    #[serde(skip_serializing_if = "is_default")]
    pub mirrors: Vec<Mirror>,
    /// Keeps a client with one endpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub affinity: Option<Arc<Affinity>>,
    /// See [`crate::Found::backend`].
    #[serde(skip_serializing_if = "is_default")]
    pub canary: Option<Arc<Canary>>,
    /// See [`crate::Found::backend`].
    pub backends: Vec<Backend>,
}

/// The limit of a request body, unless a route has its own.
pub const BODY_BYTES_DEFAULT: u64 = 1 << 30;

/// A range of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range(IpAddr, u8);

/// Text that is neither an address nor a range in CIDR notation.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an address or a CIDR range")]
pub struct BadRange(String);

/// A Service port that gets a share of the requests.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backend {
    /// The key in [`crate::Model::endpoints`]. The answer is 503 if there are none.
    pub endpoints: String,
    /// Its share, relative to the route's other backends.
    pub weight: u32,
    /// Answers its share with this status, because the reference is not valid.
    #[serde(skip_serializing_if = "is_default")]
    pub closed: Option<u16>,
    /// Whether all requests use HTTP/2. Otherwise only gRPC does.
    #[serde(skip_serializing_if = "is_default")]
    pub http2: bool,
    /// Connects with TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Option<Arc<BackendTls>>,
    /// Takes its place for the requests that came with TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub for_https: Option<Box<Backend>>,
    /// Applied after the route's.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    /// Applied before the route's.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
}

/// TLS to a backend. Connections can be shared only if this is equal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTls {
    /// Sent as SNI, and verified unless there are `subject_alt_names`.
    pub server_name: Option<String>,
    /// Who must have signed the backend's certificate.
    pub trust: Trust,
    /// DNS names and URIs, one of which the certificate must have.
    pub subject_alt_names: Vec<String>,
    /// The key in [`crate::Model::certificates`] to present.
    pub client_certificate: Option<String>,
    /// How many certificates may be between the backend's and an authority's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub intermediates_max: Option<usize>,
    /// Whether a backend that has only TLS 1.2 is refused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_tls_13: bool,
}

/// Who must have signed a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Trust {
    /// An authority that the node trusts.
    #[default]
    System,
    /// One of these authorities, in PEM.
    Authorities(String),
    /// Nobody: it is not verified, which is ingress-nginx's default.
    Any,
}

/// Milliseconds. `None` is the proxy's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeouts {
    /// To connect to an endpoint; 3 s by default.
    pub connect_ms: Option<u64>,
    /// Without progress in either direction; 60 s by default.
    pub idle_ms: Option<u64>,
    /// For the whole request and its response; no limit by default.
    pub request_ms: Option<u64>,
    /// For one attempt at a backend; no limit by default.
    pub attempt_ms: Option<u64>,
}

/// An answer with a `Location`. What is `None` comes from the request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Redirect {
    /// The status.
    pub status: u16,
    /// Applies only to requests without TLS.
    pub only_plain: bool,
    /// Applies only if the host has TLS, from whichever object.
    pub only_with_tls: bool,
    /// Drops a slash at the end of the location, as ingress-nginx does.
    pub drops_slash: bool,
    /// Applies only to this normalized path.
    pub only_path: Option<String>,
    /// The whole location, as a template for [`crate::Request::expand`]. The fields below are then unused.
    pub url: Option<String>,
    /// `http` or `https`.
    pub scheme: Option<String>,
    /// The host name.
    pub host: Option<String>,
    /// By default that of `scheme` if that is set, and otherwise that of the listener.
    pub port: Option<u16>,
    /// The path.
    pub path: Option<PathRewrite>,
}

/// A change of the path. The query is kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PathRewrite {
    /// Replaces all of it.
    Full(String),
    /// Replaces what [`crate::PathMatch::Prefix`] matched.
    Prefix(String),
    /// Replaces all of it. `$1` to `$9` are the groups of [`crate::PathMatch::Regex`], and a query may follow.
    Template(String),
}

/// Changes of headers, made in the order of the fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderChanges {
    /// Names.
    pub remove: Vec<String>,
    /// Names with the value that replaces all others.
    pub set: Vec<(String, String)>,
    /// Names with a further value.
    pub add: Vec<(String, String)>,
}

/// A backend that gets copies of requests.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Mirror {
    /// Where they go.
    pub backend: Backend,
    /// How many of a million requests are copied.
    pub per_million: u32,
}

/// Limits for each client address. 0 is no limit. The answer is 503, as in ingress-nginx.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RateLimit {
    /// Requests a second.
    pub per_second: u32,
    /// Requests a minute.
    pub per_minute: u32,
    /// A burst may exceed each rate by this many times its number.
    pub burst_multiplier: u32,
    /// Requests in flight.
    pub concurrent: u32,
    /// Clients without limits.
    pub exempt: Vec<Range>,
}

/// Cross-origin resource sharing. A list that is `*` means whatever the request asks for.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cors {
    /// See [`Cors::allows`].
    pub origins: Vec<String>,
    /// `Access-Control-Allow-Methods`, unless empty.
    pub methods: String,
    /// `Access-Control-Allow-Headers`, unless empty.
    pub headers: String,
    /// `Access-Control-Expose-Headers`, unless empty.
    pub expose: String,
    /// `Access-Control-Allow-Credentials`.
    pub credentials: bool,
    /// `Access-Control-Max-Age`.
    pub max_age_seconds: u32,
    /// Whether an origin of `*` is answered with the request's origin, as the Gateway API asks, and not with `*`.
    pub echo_origin: bool,
    /// Whether a wildcard covers only one label, as in ingress-nginx.
    pub one_label: bool,
}

/// Basic authentication. The answer is 401 without the password of a user.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BasicAuth {
    /// It has no quote and no backslash.
    pub realm: String,
    /// Names and hashes, as in an htpasswd file. A hash of an unknown kind matches no password.
    pub users: Vec<(String, String)>,
}

/// A request without a body to another service: 2xx admits, 401 and 403 are passed on, and all else is 500.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalAuth {
    /// Where to connect: a Service of the cluster, or a name outside it as for `ExternalName`.
    pub backend: Backend,
    /// Its `Host` header.
    pub host: String,
    /// Its path and query, as a template for [`crate::Request::expand`].
    pub target: String,
    /// Its method. `None` is `GET`.
    pub method: Option<String>,
    /// Further headers, whose values are templates. It also gets the client's headers.
    pub request_headers: Vec<(String, String)>,
    /// Headers of its response that replace the client's. The client's are dropped even if the response has none.
    pub response_headers: Vec<String>,
    /// A template for the location of a 302 that replaces a 401.
    pub sign_in: Option<String>,
    /// Whether its `Set-Cookie` reaches the client even if the backend's status is 400 or more.
    pub always_set_cookie: bool,
}

/// Keeps a client with one endpoint.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Affinity {
    /// By a cookie that the proxy sets.
    Cookie {
        /// Its name.
        name: String,
        /// What follows the value, such as `; Path=/; HttpOnly`. The proxy adds `Secure` over TLS.
        attributes: String,
    },
    /// By the hash of a template for [`crate::Request::expand`].
    Hash(String),
}

/// A backend that takes some requests from the others. The first field that decides wins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Canary {
    /// Where they go.
    pub backend: Backend,
    /// A header that is `always` or `never`, or else meets `header_value`.
    pub header: Option<String>,
    /// The value of `header` that selects the canary.
    pub header_value: Option<TextMatch>,
    /// A cookie that is `always` or `never`.
    pub cookie: Option<String>,
    /// Its share of `weight_total`.
    pub weight: u32,
    /// The whole.
    pub weight_total: u32,
}

impl Route {
    /// Returns the namespace of the object that it comes from.
    pub fn namespace(&self) -> &str {
        self.source.split([' ', '/']).nth(1).unwrap_or_default()
    }

    /// Returns whether it refuses some clients.
    pub(crate) fn is_protected(&self) -> bool {
        self.closed.is_some()
            || !(self.allow.is_empty() && self.deny.is_empty())
            || self.client_ca.is_some()
            || self.basic_auth.is_some()
            || self.external_auth.is_some()
            || self.snippet.as_deref().is_some_and(Snippet::guards)
    }

    /// Returns whether it may refuse a client that `other` admits.
    pub(crate) fn protects_more_than(&self, other: &Route) -> bool {
        let is_same = (self.closed, self.satisfy_any) == (other.closed, other.satisfy_any)
            && (&self.allow, &self.deny, &self.client_ca) == (&other.allow, &other.deny, &other.client_ca)
            && (&self.basic_auth, &self.external_auth) == (&other.basic_auth, &other.external_auth)
            && (self.snippet.is_none() || self.snippet == other.snippet);
        self.is_protected() && !is_same
    }

    /// Returns whether the client passes `allow` and `deny`. The answer is 403 otherwise.
    pub fn admits(&self, client: IpAddr) -> bool {
        let within = |ranges: &[Range]| ranges.iter().any(|range| range.contains(client));
        !within(&self.deny) && (self.allow.is_empty() || within(&self.allow))
    }

    /// Chooses a backend by weight. The answer is 500 if there is none.
    pub fn pick(&self, random: u64) -> Option<&Backend> {
        let mut rest = random.checked_rem(self.backends.iter().map(|backend| u64::from(backend.weight)).sum())?;
        self.backends.iter().find(|backend| match rest.checked_sub(backend.weight.into()) {
            Some(less) => {
                rest = less;
                false
            }
            None => true,
        })
    }
}

impl Cors {
    /// Returns whether an `Origin` is listed, by name, by `*`, or by a wildcard such as `https://*.example.com`.
    pub fn allows(&self, origin: &str) -> bool {
        let origin = origin.to_ascii_lowercase();
        let is_name = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
        self.origins.iter().any(|listed| match listed.split_once('*') {
            None => *listed == origin,
            Some(("", "")) => true,
            Some((before, after)) => (origin.strip_prefix(before).and_then(|rest| rest.strip_suffix(after)))
                .is_some_and(|labels| {
                    !labels.is_empty() && is_name(labels) && !(self.one_label && labels.contains('.'))
                }),
        })
    }
}

impl Range {
    /// Returns whether the address, or the IPv4 address that it maps, is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        IpNet::new(self.0, self.1).is_ok_and(|net| net.contains(&address.to_canonical()))
    }
}

impl From<IpNet> for Range {
    fn from(net: IpNet) -> Range {
        Range(net.addr(), net.prefix_len())
    }
}

impl std::str::FromStr for Range {
    type Err = BadRange;

    fn from_str(text: &str) -> Result<Range, BadRange> {
        let net = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        net.map(Range::from).map_err(|_| BadRange(text.to_owned()))
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
