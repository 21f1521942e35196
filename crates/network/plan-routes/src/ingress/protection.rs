//! Reads the annotations that ask for protection. Each is honoured, or closes the routes.

use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;

use super::annotations::Annotations;
use crate::access::{self, Purpose};
use crate::compile::{Context, HTTP_PORT, HTTPS_PORT, Unusable};
use crate::header;
use crate::model::ClientCertificates;
use crate::objects::{Content, Item, Reference, words};
use crate::route::{BackendTls, BasicAuth, ExternalAuth, Range, Route, Trust};

pub(super) const RANGES_FORM: &str = "a list of at most 1000 addresses or CIDR ranges";
const RANGES_MAX: usize = 1000;
const SECRET_FORM: &str = "the name of a Secret in the namespace of the Ingress";
/// The hashes that the proxy can check.
const SCHEMES: [&str; 10] = ["$apr1$", "$5$", "$6$", "$1$", "$2a$", "$2b$", "$2y$", "{SHA}", "{SSHA}", "{PLAIN}"];
const CLIENT_VERIFY: &str = "ssl-client-verify";
const CLIENT_HEADERS: [&str; 3] = ["ssl-client-cert", "ssl-client-subject-dn", "ssl-client-issuer-dn"];
const BCRYPT_COST_MAX: u8 = 12;
const SHA_CRYPT_ROUNDS_MAX: u64 = 100_000;

/// What cannot go into the route that all paths share.
#[derive(Default)]
pub(crate) struct Protection {
    pub clients: Option<Arc<ClientCertificates>>,
    pub external: Option<External>,
    pub http2: bool,
    /// Whether `backend_tls` is only for the requests that came with TLS.
    pub follows_scheme: bool,
    pub backend_tls: Option<Arc<BackendTls>>,
    /// Whether `backend-protocol` overrides the `appProtocol` of Service ports.
    pub names_protocol: bool,
}

/// An `auth-url`, whose host can be that of each rule.
pub(crate) struct External {
    https: bool,
    auth: ExternalAuth,
}

struct Reader<'r, 'c, 'a> {
    context: &'r mut Context<'c>,
    annotations: &'r mut Annotations<'a>,
    item: &'r Item,
}

pub(crate) fn read(
    context: &mut Context<'_>,
    annotations: &mut Annotations<'_>,
    item: &Item,
    route: &mut Route,
) -> Protection {
    let allowlist = annotations.either("allowlist-source-range", "whitelist-source-range");
    let mut listed = |name| annotations.required(name, RANGES_FORM, ranges).unwrap_or_default();
    route.allow = listed(allowlist);
    route.deny = [listed("denylist-source-range"), listed("blacklist-source-range")].concat();

    let mut reader = Reader { context, annotations, item };
    route.basic_auth = reader.basic_auth().map(Arc::new);
    let clients = reader.client_certificates(route).map(Arc::new);
    route.client_ca = clients.as_ref().map(|clients| clients.name.clone());
    let protocol = reader.annotations.required("backend-protocol", "HTTP, HTTPS, AUTO_HTTP, GRPC or GRPCS", |value| {
        ["HTTP", "HTTPS", "AUTO_HTTP", "GRPC", "GRPCS"].into_iter().find(|known| known.eq_ignore_ascii_case(value))
    });
    route.passes_client_certificate =
        clients.is_some() && reader.annotations.flag("auth-tls-pass-certificate-to-upstream") == Some(true);
    let external = external(reader.annotations, route);
    let is_any = reader.annotations.parsed("satisfy", "all or any", |value| (value == "any").then_some(()));
    route.satisfy_any = is_any.is_some() && (route.basic_auth.is_some() || external.is_some());
    let follows_scheme = route.is_nginx && protocol == Some("AUTO_HTTP");

    Protection {
        follows_scheme,
        clients,
        external,
        http2: matches!(protocol, Some("GRPC" | "GRPCS")),
        backend_tls: (follows_scheme || matches!(protocol, Some("HTTPS" | "GRPCS")))
            .then(|| Arc::new(reader.backend_tls())),
        names_protocol: protocol.is_some(),
    }
}

pub(super) fn ranges(list: &str) -> Option<Vec<Range>> {
    let ranges: Vec<Range> = words(list).map(|word| word.parse().ok()).collect::<Option<_>>()?;
    (1..=RANGES_MAX).contains(&ranges.len()).then_some(ranges)
}

impl Reader<'_, '_, '_> {
    fn secret(&mut self, name: &str) -> Option<Reference> {
        let namespace = self.item.value.namespace();
        self.annotations.required(name, SECRET_FORM, |value| access::own_secret(namespace, value))
    }

    /// Closes the routes unless the Secret is there.
    fn content(&mut self, secret: &Reference, purpose: Purpose) -> Option<Arc<Content>> {
        let content = self.context.content(secret, purpose);
        if let Err(Some(why)) = &content {
            self.annotations
                .problems
                .push(("InvalidSecret", format!("{why}, so the routes of this Ingress answer 503")));
        }
        self.annotations.closed |= content.is_err();
        content.ok()
    }

    fn basic_auth(&mut self) -> Option<BasicAuth> {
        self.annotations.required("auth-type", "basic", |value| (value == "basic").then_some(()))?;
        // The Secret's keys tell which it is.
        self.annotations.parsed("auth-secret-type", "auth-file or auth-map", |value| {
            matches!(value, "auth-file" | "auth-map").then_some(())
        });
        let realm =
            self.annotations.parsed("auth-realm", "one line", |value| header::value(&value.replace(['"', '\\'], "")));
        let Some(secret) = self.secret("auth-secret") else {
            self.annotations.close("auth-type", "needs a valid auth-secret");
            return None;
        };
        let content = self.content(&secret, Purpose::Passwords)?;
        let mut users = access::users(&content);
        let count = users.len();
        let is_costly = |hash: &str| {
            hash.starts_with("$2") && hash.get(4..6).and_then(|cost| cost.parse().ok()) > Some(BCRYPT_COST_MAX)
                || hash.split('$').nth(2).and_then(|it| it.strip_prefix("rounds=")?.parse().ok())
                    > Some(SHA_CRYPT_ROUNDS_MAX)
        };
        users.retain(|(_, hash)| SCHEMES.iter().any(|scheme| hash.starts_with(scheme)) && !is_costly(hash));
        if users.len() < count {
            let message = format!(
                "Secret {}: only users with MD5, SHA-1, SHA-crypt of {SHA_CRYPT_ROUNDS_MAX} rounds or fewer, or bcrypt of cost {BCRYPT_COST_MAX} or less can sign in",
                secret.name
            );
            self.annotations.problems.push(("InvalidSecret", message));
        }
        let users = users.into_iter().map(|(user, hash)| (user.to_owned(), hash.to_owned())).collect();
        Some(BasicAuth { realm: realm.unwrap_or_default(), users })
    }

    fn client_certificates(&mut self, route: &mut Route) -> Option<ClientCertificates> {
        let secret = self.secret("auth-tls-secret")?;
        // With `optional`, the backend would rely on headers that the proxy does not set.
        let is_on = self.annotations.required("auth-tls-verify-client", "on or off", |value| {
            matches!(value, "on" | "off").then_some(value == "on")
        });
        if is_on == Some(false) {
            // The backend may still trust these, so none may come from the client.
            route.request_headers.remove.extend(CLIENT_HEADERS.map(str::to_owned));
            route.request_headers.set.push((CLIENT_VERIFY.to_owned(), "NONE".to_owned()));
        }

        is_on.unwrap_or(true).then(|| {
            let content = self.content(&secret, Purpose::Authorities);
            let ca = content.as_ref().and_then(|content| content.data.get("ca.crt").cloned());
            if content.is_some_and(|content| content.data.contains_key("ca.crl")) {
                self.annotations.close("auth-tls-secret", "has a revocation list, which Coracle cannot check");
            }
            let intermediates_max = self.depth("auth-tls-verify-depth");
            ClientCertificates { name: secret.key(), ca: ca.unwrap_or_default(), intermediates_max }
        })
    }

    /// As in OpenSSL, a depth counts neither the peer's certificate nor the authority's.
    fn depth(&mut self, name: &str) -> Option<usize> {
        self.annotations.required(name, "a whole number", |value| value.parse().ok())
    }

    fn backend_tls(&mut self) -> BackendTls {
        let switch =
            |value: &str| matches!(value, "on" | "off").then_some(value == "on").or(super::annotations::boolean(value));
        let verifies = self.annotations.required("proxy-ssl-verify", "on or off", switch) == Some(true);
        self.annotations.accept("proxy-ssl-server-name", "on");
        let server_name = self.annotations.required("proxy-ssl-name", "a host name", header::authority);
        let mut tls = BackendTls { server_name, trust: Trust::Any, ..BackendTls::default() };
        if verifies {
            tls.intermediates_max = self.depth("proxy-ssl-verify-depth");
        }
        let protocols = self.annotations.take("proxy-ssl-protocols").unwrap_or_default();
        tls.needs_tls_13 = protocols.contains("TLSv1.3") && !protocols.contains("TLSv1.2");

        let secret = self.secret("proxy-ssl-secret");
        if verifies && (secret.is_none() || tls.server_name.is_none()) {
            self.annotations.close("proxy-ssl-verify", "needs proxy-ssl-secret and proxy-ssl-name");
        }
        let Some(secret) = secret else { return tls };
        tls.client_certificate = self.context.certificate(self.item, &secret).ok();
        if verifies || tls.client_certificate.is_none() {
            let ca =
                self.content(&secret, Purpose::Authorities).and_then(|content| content.data.get("ca.crt").cloned());
            tls.trust = ca.filter(|_| verifies).map_or(Trust::Any, Trust::Authorities);
        }
        tls
    }
}

fn external(annotations: &mut Annotations<'_>, route: &Route) -> Option<External> {
    let (https, host, target) =
        annotations.required("auth-url", "an http or https URL with a fixed host or $host", |value| {
            let url = header::template(value)?;
            let (scheme, rest) = url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
            let (host, target) = rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash));
            let host = if matches!(host, "$host" | "$http_host" | "${host}") {
                String::new()
            } else {
                header::authority(host)?
            };
            Some((scheme == "https", host.to_ascii_lowercase(), target.to_owned()))
        })?;
    let names = |value| words(value).map(header::changeable_name).collect::<Option<Vec<_>>>();
    let redirect = annotations.parsed("auth-request-redirect", "a URL", header::template);
    let request_headers = [
        ("x-original-url", "$scheme://$http_host$request_uri"),
        ("x-original-uri", "$request_uri"),
        ("x-original-method", "$request_method"),
        ("x-forwarded-host", "$http_host"),
        ("x-forwarded-uri", "$request_uri"),
        ("x-forwarded-method", "$request_method"),
        ("x-auth-request-redirect", redirect.as_deref().unwrap_or("$request_uri")),
    ];
    let mut request_headers = Vec::from_iter(request_headers.map(|(name, value)| (name.to_owned(), value.to_owned())));
    if route.request_headers.set.iter().any(|(name, _)| name == CLIENT_VERIFY) {
        request_headers.push((CLIENT_VERIFY.to_owned(), "NONE".to_owned()));
        request_headers.extend(CLIENT_HEADERS.map(|name| (name.to_owned(), String::new())));
    }
    let form = "only proxy_set_header with known variables";
    request_headers
        .extend(annotations.required("auth-snippet", form, super::snippets::auth_headers).into_iter().flatten());
    let parameter =
        annotations.parsed("auth-signin-redirect-param", "a name", |value| header::name(value).map(|_| value));
    let sign_in = annotations.parsed("auth-signin", "a URL", header::template).map(|url| {
        let parameter = format!("{}=", parameter.unwrap_or("rd"));
        match url.split_once('?') {
            Some((_, query)) if query.split('&').any(|pair| pair.starts_with(&parameter)) => url,
            query => format!(
                "{url}{}{parameter}$scheme://$http_host$escaped_request_uri",
                if query.is_some() { '&' } else { '?' }
            ),
        }
    });
    let auth = ExternalAuth {
        backend: Default::default(),
        host,
        target,
        method: annotations.required("auth-method", "GET, HEAD or POST", |value| {
            matches!(value, "GET" | "HEAD" | "POST").then(|| value.to_owned())
        }),
        request_headers,
        response_headers: annotations
            .required("auth-response-headers", "a list of header names", names)
            .unwrap_or_default(),
        sign_in,
        always_set_cookie: annotations.flag("auth-always-set-cookie") == Some(true),
    };
    Some(External { https, auth })
}

impl External {
    /// Resolves the service for the rules of one host.
    pub fn resolve(
        &self,
        context: &mut Context<'_>,
        namespace: &str,
        rule_host: &str,
    ) -> Result<ExternalAuth, Unusable> {
        let mut auth = self.auth.clone();
        if auth.host.is_empty() {
            // A client must not choose who authenticates it.
            if rule_host.is_empty() || rule_host.starts_with('*') {
                return Err(Some("$host needs a rule with a host that is not a wildcard".to_owned()));
            }
            rule_host.clone_into(&mut auth.host);
        }
        let authority = auth.host.parse::<http::uri::Authority>().map_err(|error| Some(error.to_string()))?;
        let name = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(if self.https { HTTPS_PORT } else { HTTP_PORT });
        auth.backend = context.named_host(namespace, name, port)?;
        // No public authority signs the names of Services.
        let trust = if auth.backend.endpoints.contains('/') { Trust::Any } else { Trust::System };
        let tls = BackendTls { server_name: Some(name.to_owned()), trust, ..BackendTls::default() };
        auth.backend.tls = self.https.then(|| Arc::new(tls));
        Ok(auth)
    }

    pub fn bytes(&self) -> usize {
        crate::compile::bytes_of(&self.auth)
    }
}
