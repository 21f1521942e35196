//! Which Secrets and ConfigMaps routing may use, and which nodes may read them.

use coracle_api_meta::{ObjectExt as _, Value};

use crate::class::{self, Classes};
use crate::ingress::annotations::NGINX;
use crate::objects::{Content, GATEWAY_GROUP, Item, Kind, Reference, text};

/// Returns stored objects by collection, namespace and name. An empty name or namespace selects all.
pub type Read<'a> = &'a dyn Fn(&str, &str, &str) -> Vec<Value>;

/// The collections whose objects the functions of this module and [`crate::warnings`] take.
pub const COLLECTIONS: &[&str] = &[
    Kind::IngressClass.collection(),
    Kind::Ingress.collection(),
    Kind::Gateway.collection(),
    Kind::HttpRoute.collection(),
    Kind::GrpcRoute.collection(),
    Kind::TlsRoute.collection(),
    Kind::BackendTlsPolicy.collection(),
];

/// The keys of a Secret that holds nothing but certificates and their key.
const TLS_KEYS: [&str; 4] = ["ca.crt", "ca.crl", "tls.crt", "tls.key"];

/// What an object is named for. It is used only if it holds that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Certificate,
    /// Presented to backends.
    ClientCertificate,
    Authorities,
    Passwords,
}

/// Returns the Secrets and ConfigMaps that an object names, as resource, namespace and name.
pub fn references(object: &Value) -> Vec<(&'static str, String, String)> {
    named(object).into_iter().map(|(reference, _)| (reference.resource, reference.namespace, reference.name)).collect()
}

/// Returns whether a node may read `target` because of `referrer`: the node serves, the referrer is ours and may refer to
/// the target, and that holds what it is named for.
pub fn node_may_read(node: &str, target: &Value, referrer: &Value, read: Read<'_>) -> bool {
    let Some(item) = Item::of(referrer) else { return false };
    let classes = classes(read);
    let classes = Classes::new(&classes);
    let node = read("nodes", "", node).pop().unwrap_or_default();
    let is_used = match item.kind {
        Kind::BackendTlsPolicy => items(read, Kind::Gateway, "").iter().any(|gateway| classes.serves(gateway)),
        _ => classes.serves(&item),
    };
    let is_allowed = |(reference, purpose): &(Reference, Purpose)| {
        let is_granted = || {
            let grants = read(Kind::ReferenceGrant.collection(), target.namespace(), "");
            grants.iter().any(|grant| grants_access(grant, &item, reference.kind(), &reference.name))
        };
        // Even with an empty or missing key, or a node could not tell an invalid change from a deletion.
        let is_for_tls = match purpose {
            Purpose::Certificate => target["type"] == "kubernetes.io/tls" || has_only_tls_keys(target),
            Purpose::ClientCertificate => has_only_tls_keys(target),
            Purpose::Authorities | Purpose::Passwords => false,
        };
        (reference.kind(), &*reference.namespace, &*reference.name)
            == (target.kind(), target.namespace(), target.name())
            && (item.kind == Kind::IngressClass || reference.namespace == referrer.namespace() || is_granted())
            && (is_for_tls || purpose.is_held_by(reference, &Content::of(reference.resource, target)))
    };
    is_used && classes.is_served_by(|key| node.labels()?.get(key)?.as_str()) && named(referrer).iter().any(is_allowed)
}

/// Returns the Secrets whose keys the proxy would present to a backend of the author's choice.
pub fn lent_secrets(object: &Value, read: Read<'_>) -> Vec<(String, String)> {
    let mut lent = named(object);
    // A Secret of another namespace is lent by its ReferenceGrant.
    lent.retain(|(secret, purpose)| *purpose == Purpose::ClientCertificate && secret.namespace == object.namespace());
    lent.retain(|_| Item::of(object).is_some_and(|item| Classes::new(&classes(read)).serves(&item)));
    lent.into_iter().map(|(secret, _)| (secret.namespace, secret.name)).collect()
}

impl Purpose {
    pub(crate) fn is_held_by(self, reference: &Reference, content: &Content) -> bool {
        let mut keys = content.data.keys().map(String::as_str);
        match self {
            Purpose::Certificate | Purpose::ClientCertificate => content.certificate.is_some(),
            // The Secret of a service account's token has a `ca.crt` too.
            Purpose::Authorities => {
                content.data.get("ca.crt").is_some_and(|pem| pem.contains("-----BEGIN CERTIFICATE-----"))
                    && (reference.resource != "secrets" || keys.all(|key| TLS_KEYS.contains(&key)))
            }
            Purpose::Passwords => !users(content).is_empty(),
        }
    }

    /// Completes "does not hold".
    pub(crate) fn description(self) -> &'static str {
        match self {
            Purpose::Certificate | Purpose::ClientCertificate => "tls.crt and tls.key",
            Purpose::Authorities => "a certificate in ca.crt (a Secret may have only tls.crt and tls.key beside it)",
            Purpose::Passwords => "only an htpasswd file in the key auth, or only users and their password hashes",
        }
    }
}

/// Returns the users and password hashes of a Secret, or nothing if it holds anything else.
pub(crate) fn users(content: &Content) -> Vec<(&str, &str)> {
    const SCHEMES: [&str; 9] = ["$apr1$", "$1$", "$2", "$5$", "$6$", "$y$", "{SHA}", "{SSHA}", "{PLAIN}"];
    let is_hash = |(_, hash): &(&str, &str)| SCHEMES.iter().any(|scheme| hash.starts_with(scheme));
    let map: Vec<(&str, &str)> = content.data.iter().map(|(user, hash)| (user.as_str(), hash.trim())).collect();
    match map[..] {
        _ if map.iter().all(is_hash) => map,
        [("auth", file)] => {
            let lines = file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
            let users = lines
                .map(|line| line.split_once(':').map(|(user, rest)| (user, rest.split(':').next().unwrap_or(rest))));
            users.collect::<Option<Vec<_>>>().filter(|users| users.iter().any(is_hash)).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// Returns whether a ReferenceGrant lets `from` refer to an object of the core group in the grant's namespace.
pub(crate) fn grants_access(grant: &Value, from: &Item, kind: &str, name: &str) -> bool {
    let is_from = |entry: &Value| {
        [text(&entry["group"]), text(&entry["kind"]), text(&entry["namespace"])]
            == [GATEWAY_GROUP, from.kind.name(), from.value.namespace()]
    };
    let is_to = |entry: &Value| {
        text(&entry["group"]).is_empty()
            && text(&entry["kind"]) == kind
            && entry["name"].as_str().is_none_or(|only| only == name)
    };
    grant["spec"]["from"].items().iter().any(is_from) && grant["spec"]["to"].items().iter().any(is_to)
}

/// Reads the value of an annotation, `NAME` or `NAMESPACE/NAME`. An Ingress can name only Secrets of its own namespace.
pub(crate) fn own_secret(namespace: &str, value: &str) -> Option<Reference> {
    let (named, name) = value.trim().split_once('/').unwrap_or((namespace, value.trim()));
    (named == namespace && is_name(name)).then(|| Reference::secret(namespace, name))
}

/// Reads a reference of the Gateway API, whose kind is `Secret` by default.
pub(crate) fn object_reference(namespace: &str, reference: &Value) -> Option<Reference> {
    let resource = match (text(&reference["group"]), reference["kind"].as_str().unwrap_or("Secret")) {
        ("", "Secret") => "secrets",
        ("", "ConfigMap") => "configmaps",
        _ => return None,
    };
    let namespace = reference["namespace"].as_str().unwrap_or(namespace);
    let name = text(&reference["name"]);
    (is_name(namespace) && is_name(name)).then(|| Reference {
        resource,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}

/// Returns the reference to the certificate that a Gateway shows its backends. Up to Gateway API 1.3, it is in `backendTLS`.
pub(crate) fn backend_certificate(spec: &Value) -> &Value {
    let current = &spec["tls"]["backend"]["clientCertificateRef"];
    if current.is_null() { &spec["backendTLS"]["clientCertificateRef"] } else { current }
}

pub(crate) fn classes(read: Read<'_>) -> Vec<Item> {
    [Kind::IngressClass, Kind::GatewayClass].into_iter().flat_map(|kind| items(read, kind, "")).collect()
}

pub(crate) fn items(read: Read<'_>, kind: Kind, namespace: &str) -> Vec<Item> {
    read(kind.collection(), namespace, "").into_iter().map(|value| Item { kind, value: value.into() }).collect()
}

/// Returns whether a Secret has a part of a key pair, and nothing unrelated. An empty one may get any content later.
fn has_only_tls_keys(secret: &Value) -> bool {
    let keys = || secret["data"].as_object().into_iter().flat_map(|data| data.iter()).map(|(key, _)| key.as_str());
    keys().any(|key| key.starts_with("tls.")) && keys().all(|key| TLS_KEYS.contains(&key))
}

/// A name goes into a field selector and a path.
fn is_name(name: &str) -> bool {
    (1..=253).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
}

fn named(object: &Value) -> Vec<(Reference, Purpose)> {
    let namespace = object.namespace();
    let spec = &object["spec"];
    let mut found = Vec::new();
    let mut add = |reference: Option<Reference>, purpose| found.extend(reference.map(|reference| (reference, purpose)));
    let secret = |reference| object_reference(namespace, reference).filter(|reference| reference.resource == "secrets");
    let mut validations = Vec::new();
    match Kind::of(object) {
        Some(Kind::IngressClass) => add(class::default_certificate(object), Purpose::Certificate),
        Some(Kind::Ingress) => {
            for tls in spec["tls"].items() {
                add(own_secret(namespace, text(&tls["secretName"])), Purpose::Certificate);
            }
            for (name, purpose) in [
                ("auth-secret", Purpose::Passwords),
                ("auth-tls-secret", Purpose::Authorities),
                ("proxy-ssl-secret", Purpose::Authorities),
                ("proxy-ssl-secret", Purpose::ClientCertificate),
            ] {
                add(object.annotation(&[NGINX, name].concat()).and_then(|value| own_secret(namespace, value)), purpose);
            }
        }
        Some(Kind::Gateway) => {
            for reference in
                spec["listeners"].items().iter().flat_map(|listener| listener["tls"]["certificateRefs"].items())
            {
                add(secret(reference), Purpose::Certificate);
            }
            add(secret(backend_certificate(spec)), Purpose::ClientCertificate);
            let frontend = &spec["tls"]["frontend"];
            validations.extend(frontend["perPort"].items().iter().map(|entry| &entry["tls"]["validation"]));
            validations.push(&frontend["default"]["validation"]);
            validations.extend(spec["listeners"].items().iter().map(|listener| &listener["tls"]["frontendValidation"]));
        }
        Some(Kind::BackendTlsPolicy) => validations.push(&spec["validation"]),
        _ => {}
    }
    for reference in validations.iter().flat_map(|validation| validation["caCertificateRefs"].items()) {
        add(object_reference(namespace, reference), Purpose::Authorities);
    }
    found
}
