//! Reads annotations one by one, and judges those that are left over.

use coracle_api_meta::{ObjectExt as _, Value};

use super::honored::HONORED_ANNOTATIONS;
use crate::objects::text;
use crate::ownership::SHARE_ANNOTATION;
use crate::snippet::harmless::is_harmless;

pub(crate) const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// Parts of the domains of other controllers' annotations.
const CONTROLLERS: [&str; 14] = [
    "ingress",
    "nginx",
    "haproxy",
    "traefik",
    "konghq",
    "apisix",
    "contour",
    "higress",
    "zalando.org",
    "pomerium",
    "ambassador",
    "ngrok",
    "caddy",
    "coracle.local",
];
/// Parts of the names of annotations that ask for protection, without `-` and `_`.
const PROTECTIVE: [&str; 30] = [
    "auth",
    "allowlist",
    "whitelist",
    "denylist",
    "blacklist",
    "blocklist",
    "sourcerange",
    "cidr",
    "securitygroup",
    "clientca",
    "clientcert",
    "verifyclient",
    "mtls",
    "jwt",
    "oidc",
    "waf",
    "modsecurity",
    "owasp",
    "appprotect",
    "middleware",
    "plugin",
    "polic",
    "tls.options",
    "skipperfilter",
    "allowed",
    "consumer",
    "secureverify",
    "sslverify",
    "serverca",
    "acl",
];
/// Names with such a part that ask for no protection. A `verify-depth` is left over only if no certificate is verified.
const HARMLESS: [&str; 12] = [
    "auth-cache-",
    "auth-keepalive",
    "auth-realm",
    "auth-tls-error-page",
    "auth-tls-verify-depth",
    "limit-whitelist",
    "limit-allowlist",
    "modsecurity-transaction-id",
    "proxy-ssl-verify-depth",
    "referrer-policy",
    "security-policy",
    "ssl-policy",
];
/// Parts of the names of annotations that also bear on the other Ingresses of a host.
const HOST_WIDE: [&str; 4] = ["auth-tls-", "server-snippet", "ssl-passthrough", "use-regex"];

/// The annotations of one Ingress that have not been read.
pub(crate) struct Annotations<'a> {
    rest: Vec<(&'a str, &'a str)>,
    pub problems: Vec<(&'static str, String)>,
    /// Whether something that the Ingress relies on cannot be done.
    pub closed: bool,
    /// Whether the other Ingresses of its hosts may rely on that too.
    pub closes_hosts: bool,
}

impl<'a> Annotations<'a> {
    pub fn of(ingress: &'a Value) -> Self {
        let all = ingress.annotations().into_iter().flat_map(|all| all.iter());
        let rest = all.map(|(name, value)| (name.as_str(), text(value).trim())).collect();
        Annotations { rest, problems: Vec::new(), closed: false, closes_hosts: false }
    }

    /// Takes an annotation by its whole name, or one of ingress-nginx by the part after the slash. Empty is absent.
    pub fn take(&mut self, name: &str) -> Option<&'a str> {
        debug_assert!(name.contains('/') || HONORED_ANNOTATIONS.contains(&name), "{name} is not listed");
        let position = self
            .rest
            .iter()
            .position(|(whole, _)| whole.strip_prefix(NGINX).unwrap_or(whole) == name && whole.contains('/'))?;
        Some(self.rest.remove(position).1).filter(|value| !value.is_empty())
    }

    /// Takes and parses an annotation. An invalid one has no effect.
    pub fn parsed<T>(&mut self, name: &str, form: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let parsed = parse(self.take(name)?);
        if parsed.is_none() {
            self.warn(name, &format!("must be {form}, and has no effect"));
        }
        parsed
    }

    /// Like [`Annotations::parsed`], but an invalid one closes the routes.
    pub fn required<T>(&mut self, name: &str, form: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let parsed = parse(self.take(name)?);
        if parsed.is_none() {
            self.close(name, &format!("must be {form}"));
        }
        parsed
    }

    /// Returns which of two names for one annotation counts: the `newer`, unless only the `older` is there.
    pub fn either(&mut self, newer: &'static str, older: &'static str) -> &'static str {
        let value_of = |name| self.rest.iter().find(|(whole, _)| whole.strip_prefix(NGINX) == Some(name));
        let Some(&(_, value)) = value_of(newer).filter(|(_, value)| !value.is_empty()) else {
            self.take(newer);
            return older;
        };

        if self.take(older).is_some_and(|other| other != value) {
            self.warn(older, &format!("has no effect beside {newer}"));
        }
        newer
    }

    pub fn flag(&mut self, name: &str) -> Option<bool> {
        self.parsed(name, "true or false", boolean)
    }

    /// Like [`Annotations::flag`], for one that decides which requests reach a backend.
    pub fn required_flag(&mut self, name: &str) -> Option<bool> {
        self.required(name, "true or false", boolean)
    }

    pub fn number(&mut self, name: &str) -> Option<u32> {
        self.parsed(name, "a whole number", |value| value.parse().ok())
    }

    /// Takes an annotation if it asks for what the proxy does anyway.
    pub fn accept(&mut self, name: &str, usual: &str) {
        debug_assert!(HONORED_ANNOTATIONS.contains(&name), "{name} is not listed");
        self.rest
            .retain(|(whole, value)| whole.strip_prefix(NGINX) != Some(name) || !value.eq_ignore_ascii_case(usual));
    }

    pub fn warn(&mut self, name: &str, why: &str) {
        self.problems.push(("InvalidAnnotation", format!("{} {why}", whole(name))));
    }

    pub fn close(&mut self, name: &str, why: &str) {
        let is_host_wide = HOST_WIDE.iter().any(|part| name.contains(part));
        self.closed = true;
        self.closes_hosts |= is_host_wide;

        let routes = if is_host_wide { "all routes of its hosts" } else { "the routes of this Ingress" };
        self.problems.push(("RouteClosed", format!("{} {why}, so {routes} answer 503", whole(name))));
    }

    /// Closes the routes if a remaining annotation asks for protection, and warns about those for any controller.
    pub fn finish(&mut self, has_rewrite: bool) {
        for (name, value) in std::mem::take(&mut self.rest) {
            let Some((domain, short)) = name.split_once('/') else { continue };
            if name == SHARE_ANNOTATION || !CONTROLLERS.iter().any(|controller| domain.contains(controller)) {
                continue;
            }
            let is_snippet = short.contains("snippet") || short.starts_with("config-");
            if is_snippet && !is_harmless(value) {
                self.close(name, "can refuse requests, but this kind of snippet is not read");
            } else if asks_for_protection(domain, short, value) {
                self.close(name, "asks for protection that Coracle cannot give");
            } else if short.contains("rewrite")
                && !short.ends_with("-log")
                && !has_rewrite
                && !matches!(value, "" | "/")
            {
                self.close(name, "asks for a rewrite that Coracle does not apply");
            } else if is_snippet {
                self.warn(name, "has no effect: this kind of snippet is not read");
            } else {
                self.warn(name, "has no effect");
            }
        }
    }
}

/// Source: Go's `strconv.ParseBool`.
pub(crate) fn boolean(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

fn whole(name: &str) -> String {
    if name.contains('/') { name.to_owned() } else { [NGINX, name].concat() }
}

pub(crate) fn asks_for_protection(domain: &str, name: &str, value: &str) -> bool {
    let joined = name.replace(['-', '_'], "").to_ascii_lowercase();
    let is_off = matches!(&*value.to_ascii_lowercase(), "" | "false" | "off" | "none" | "0.0.0.0/0");
    let is_open = is_off && !(joined.contains("deny") || joined.contains("black") || joined.contains("block"))
        || value.is_empty();
    let is_listed =
        PROTECTIVE.iter().any(|part| joined.contains(part)) && !HARMLESS.iter().any(|part| name.contains(part));
    // Pomerium admits nobody by default, and an internal load balancer nobody from outside.
    (is_listed && !is_open)
        || (domain.contains("pomerium") && name.starts_with("allow_any"))
        || (name == "scheme" && value == "internal")
}
