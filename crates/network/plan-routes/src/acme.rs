//! Which certificates Ingresses and Gateways ask the ACME CA for, and which of them they may have.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_well_known::names;

use crate::access;
use crate::class::Classes;
use crate::objects::{Item, Kind, Reference, text};
use crate::ownership::Ledger;

/// The reason of the Event for a new certificate.
pub const ISSUED: &str = "CertificateIssued";
/// The reason of the Event for an order that has failed, or must wait.
pub const FAILED: &str = "AcmeFailed";
/// The reason of the Event for what is not ordered.
pub const REFUSED: &str = "AcmeRefused";
/// Where a CA looks for the response to an HTTP-01 challenge.
pub const CHALLENGE_PREFIX: &str = crate::ingress::ACME_PREFIX;

/// Many charts have this annotation, which cert-manager also reads.
const TLS_ACME: &str = "kubernetes.io/tls-acme";
/// The limit of Let's Encrypt.
const HOSTS_MAX: usize = 100;
const PROBLEMS_MAX: usize = 8;

/// A certificate that is asked for.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// The objects that name its Secret.
    pub items: Vec<Item>,
    /// The names that it may have.
    pub hosts: BTreeSet<String>,
    /// Why it gets no other names.
    pub problems: BTreeSet<String>,
}

/// Returns whether an Ingress or a Gateway asks for certificates.
pub fn asks(object: &Value) -> bool {
    let is_for_another = || object.annotation(TLS_ACME) != Some("true") || is_for_cert_manager(object);
    object.annotation(names::ACME).map_or_else(|| !is_for_another(), |value| value == "true")
}

/// Returns whether an object has an annotation of cert-manager.
pub fn is_for_cert_manager(object: &Value) -> bool {
    object.annotations().is_some_and(|all| all.iter().any(|(name, _)| name.starts_with("cert-manager.io/")))
}

/// Returns the certificates by their Secret. Only the holder of a name gets it, and no namespace that it is shared with.
pub fn wanted(items: &[Item], ledger: &Ledger) -> BTreeMap<Reference, Wanted> {
    let classes = Classes::new(items);
    let mut all = BTreeMap::<_, Wanted>::new();
    for item in items.iter().filter(|item| asks(&item.value) && classes.serves(item)) {
        let namespace = item.value.namespace();
        for (secret, hosts) in entries(item) {
            let is_foreign = secret.namespace != namespace;
            // What is refused must not touch the certificate of that Secret's own namespace.
            let key = if is_foreign { Reference::secret(namespace, &secret.key()) } else { secret };
            let wanted = all.entry(key).or_default();
            wanted.items.push(item.clone());

            for host in hosts {
                let problem = match host {
                    _ if is_foreign => "it is in another namespace".to_owned(),
                    _ if is_for_cert_manager(&item.value) => "the object also asks cert-manager".to_owned(),
                    "" => "a rule or listener without a host name gets no certificate".to_owned(),
                    _ if host.starts_with('*') => format!("{host} is a wildcard, which HTTP-01 cannot validate"),
                    _ if !ledger.holds(namespace, host) => format!("the namespace does not hold {host}"),
                    _ if wanted.hosts.len() == HOSTS_MAX && !wanted.hosts.contains(host) => {
                        format!("it has more than {HOSTS_MAX} host names")
                    }
                    _ => {
                        wanted.hosts.insert(host.to_owned());
                        continue;
                    }
                };
                if wanted.problems.len() < PROBLEMS_MAX {
                    wanted.problems.insert(problem);
                }
            }
        }
    }
    all
}

/// Returns the Secrets of an object, each with its hosts.
fn entries(item: &Item) -> BTreeMap<Reference, BTreeSet<&str>> {
    let namespace = item.value.namespace();
    let spec = &item.value["spec"];
    let mut entries = BTreeMap::<_, BTreeSet<_>>::new();
    for listener in spec["listeners"].items().iter().filter(|listener| listener["tls"]["mode"] != "Passthrough") {
        let first = listener["tls"]["certificateRefs"].items().first();
        if let Some(secret) =
            first.and_then(|it| access::object_reference(namespace, it)).filter(|it| it.resource == "secrets")
        {
            entries.entry(secret).or_default().insert(text(&listener["hostname"]));
        }
    }

    // Only the first entry without hosts is used for those of the rules.
    let mut of_rules = spec["rules"].items().iter().map(|rule| text(&rule["host"]));
    for entry in spec["tls"].items().iter().filter(|_| item.kind == Kind::Ingress) {
        let Some(secret) = access::own_secret(namespace, text(&entry["secretName"])) else { continue };
        match entry["hosts"].items() {
            [] => entries.entry(secret).or_default().extend(&mut of_rules),
            listed => entries.entry(secret).or_default().extend(listed.iter().map(text)),
        }
    }
    entries
}
