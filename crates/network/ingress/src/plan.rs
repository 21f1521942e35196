//! Computes the routing table from API objects. In a conflict the older Ingress wins.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Service, ServicePort};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule};
use rustls::sign::CertifiedKey;

use crate::class;
use crate::table::{Backend, Limits, Route, Table};

const TIMEOUT_ANNOTATION: &str = "coracle.local/timeout-seconds";
const BODY_ANNOTATION: &str = "coracle.local/max-body-bytes";
const TIMEOUT_SECONDS_DEFAULT: u64 = 60;
const TIMEOUT_SECONDS_MAX: u64 = 86_400;
const BODY_BYTES_DEFAULT: u64 = 1 << 30;
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Namespace and name.
pub(crate) type Key = (String, String);

/// What a TLS Secret provides. Both fields are set if a valid Secret was replaced by an invalid one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Certificate {
    pub key: Option<Arc<CertifiedKey>>,
    pub error: Option<String>,
}

pub(crate) struct Inputs<'a> {
    /// Oldest first.
    pub ingresses: &'a [Arc<Ingress>],
    pub services: &'a [Arc<Service>],
    pub slices: &'a [Arc<EndpointSlice>],
    pub certificates: &'a HashMap<Key, Certificate>,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub table: Table,
    pub problems: BTreeSet<Problem>,
    /// The Services that the table depends on, including missing ones.
    pub services: BTreeSet<Key>,
}

/// A warning event about an Ingress.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    pub uid: String,
    pub reason: &'static str,
    pub message: String,
}

pub(crate) fn key(namespace: &str, name: &str) -> Key {
    (namespace.to_owned(), name.to_owned())
}

pub(crate) fn service_of(slice: &EndpointSlice) -> Key {
    key(slice.namespace(), slice.label(SERVICE_LABEL).unwrap_or_default())
}

pub(crate) fn plan(inputs: &Inputs<'_>) -> Plan {
    let mut planner = Planner {
        services: inputs
            .services
            .iter()
            .map(|service| (key(service.namespace(), service.name()), &**service))
            .collect(),
        slices: HashMap::new(),
        certificates: inputs.certificates,
        plan: Plan::default(),
    };
    for slice in inputs.slices {
        planner.slices.entry(service_of(slice)).or_default().push(slice);
    }
    for ingress in inputs.ingresses {
        planner.add_routes(ingress);
        planner.add_certificates(ingress);
    }
    for host in planner.plan.table.hosts.values_mut() {
        host.routes.sort_by_key(|route| Reverse((route.path.len(), route.exact)));
    }
    planner.plan
}

struct Planner<'a> {
    services: HashMap<Key, &'a Service>,
    slices: HashMap<Key, Vec<&'a EndpointSlice>>,
    certificates: &'a HashMap<Key, Certificate>,
    plan: Plan,
}

impl Planner<'_> {
    fn report(&mut self, ingress: &Ingress, reason: &'static str, message: String) {
        self.plan.problems.insert(Problem { uid: ingress.uid().to_owned(), reason, message });
    }

    fn add_routes(&mut self, ingress: &Ingress) {
        let limits = self.limits(ingress);
        let default = ingress.spec.as_ref().and_then(|spec| spec.default_backend.as_ref());
        let default = default.map(|backend| self.backend(ingress, backend, limits));
        for rule in rules(ingress) {
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                self.add_route(ingress, rule.host.as_deref().unwrap_or_default(), path, limits);
            }
        }
        let Some(default) = default else { return };
        self.plan.table.default_backend.get_or_insert_with(|| default.clone());
        for name in rule_hosts(ingress) {
            let host = self.plan.table.hosts.entry(name.to_owned()).or_default();
            let owner = host.default_backend.get_or_insert_with(|| default.clone()).ingress.clone();
            if owner != default.ingress {
                self.report(ingress, "Conflict", format!("Ingress {owner} has the default backend of host {name:?}"));
            }
        }
    }

    fn add_route(&mut self, ingress: &Ingress, host: &str, rule: &HTTPIngressPath, limits: Limits) {
        let (exact, written) = (rule.path_type == "Exact", rule.path.as_deref().unwrap_or("/"));
        let path = if exact { written } else { written.trim_end_matches('/') };
        let backend = self.backend(ingress, &rule.backend, limits);
        let routes = &mut self.plan.table.hosts.entry(host.to_owned()).or_default().routes;
        match routes.iter().find(|route| route.path == path && route.exact == exact) {
            Some(older) => {
                let message = format!("Ingress {} already routes {host}{written}", older.backend.ingress);
                self.report(ingress, "Conflict", message);
            }
            None => routes.push(Route { path: path.to_owned(), exact, backend }),
        }
    }

    fn limits(&mut self, ingress: &Ingress) -> Limits {
        // Such annotations may ask for authentication, so their having no effect must be visible.
        let names = ingress.metadata.annotations.iter().flat_map(|annotations| annotations.keys());
        for name in names.filter(|name| ![TIMEOUT_ANNOTATION, BODY_ANNOTATION].contains(&name.as_str())) {
            if name.contains("ingress.kubernetes.io/") {
                self.report(
                    ingress,
                    "InvalidAnnotation",
                    format!("{name} is for another controller and has no effect"),
                );
            } else if name.starts_with("coracle.local/") {
                let message = format!("{name} has no effect; there are {TIMEOUT_ANNOTATION} and {BODY_ANNOTATION}");
                self.report(ingress, "InvalidAnnotation", message);
            }
        }
        let mut number = |name: &str, default: u64, max: u64| {
            let Some(text) = ingress.annotation(name) else { return default };
            text.parse().ok().filter(|value| (1..=max).contains(value)).unwrap_or_else(|| {
                let message = format!("{name} must be a number from 1 to {max}; using {default}");
                self.report(ingress, "InvalidAnnotation", message);
                default
            })
        };
        Limits {
            timeout: Duration::from_secs(number(TIMEOUT_ANNOTATION, TIMEOUT_SECONDS_DEFAULT, TIMEOUT_SECONDS_MAX)),
            body_bytes_max: number(BODY_ANNOTATION, BODY_BYTES_DEFAULT, u64::MAX),
        }
    }

    /// An invalid backend keeps its route, so that its requests do not reach another one.
    fn backend(&mut self, ingress: &Ingress, backend: &IngressBackend, limits: Limits) -> Arc<Backend> {
        let (endpoints, http2) = self.resolve(ingress.namespace(), backend).unwrap_or_else(|message| {
            self.report(ingress, "InvalidBackend", message);
            (Vec::new(), false)
        });
        let ingress = format!("{}/{}", ingress.namespace(), ingress.name());
        Arc::new(Backend { ingress, endpoints, http2, limits, next: 0.into() })
    }

    /// Returns the endpoints and whether they speak HTTP/2, or the message of an event.
    fn resolve(&mut self, namespace: &str, backend: &IngressBackend) -> Result<(Vec<SocketAddr>, bool), String> {
        let reference = backend.service.as_ref().ok_or("only Services are supported as backends")?;
        let (name, key) = (&reference.name, key(namespace, &reference.name));
        self.plan.services.insert(key.clone());
        let spec = self.services.get(&key).and_then(|service| service.spec.as_ref());
        let spec = spec.ok_or_else(|| format!("Service {name} does not exist"))?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return Err(format!("Service {name} has the type ExternalName, which is not supported"));
        }
        let target = reference.port.clone().unwrap_or_default();
        let mut ports = spec.ports.iter().flatten().filter(|port| port.protocol.as_deref().is_none_or(|p| p == "TCP"));
        let port = ports.find(|port| target.number.map_or(port.name == target.name, |number| number == port.port));
        let port = port.ok_or_else(|| format!("Service {name} has no TCP port that matches the backend"))?;
        let http2 = match port.app_protocol.as_deref() {
            Some("https" | "kubernetes.io/wss") => return Err(format!("TLS to Service {name} is not supported")),
            protocol => matches!(protocol, Some("kubernetes.io/h2c" | "h2c" | "grpc")),
        };
        Ok((endpoints(self.slices.get(&key).map(Vec::as_slice).unwrap_or_default(), port), http2))
    }

    fn add_certificates(&mut self, ingress: &Ingress) {
        for tls in class::tls_entries(ingress) {
            let Some(name) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
                self.report(ingress, "InvalidCertificate", "a TLS entry has no secretName".to_owned());
                continue;
            };
            let certificate = self.certificates.get(&key(ingress.namespace(), name)).cloned().unwrap_or_default();
            if let Some(error) = certificate.error {
                self.report(ingress, "InvalidCertificate", format!("Secret {name}: {error}"));
            }
            let Some(certificate) = certificate.key else { continue };
            let listed: Vec<&str> = tls.hosts.iter().flatten().map(String::as_str).collect();
            for host in if listed.is_empty() { rule_hosts(ingress) } else { listed } {
                let used = self.plan.table.certificates.entry(host.to_owned()).or_insert_with(|| certificate.clone());
                if used.cert != certificate.cert {
                    self.report(ingress, "Conflict", format!("host {host:?} already has another certificate"));
                }
            }
        }
    }
}

fn rules(ingress: &Ingress) -> &[IngressRule] {
    ingress.spec.as_ref().and_then(|spec| spec.rules.as_deref()).unwrap_or_default()
}

/// An Ingress without rules covers any host.
fn rule_hosts(ingress: &Ingress) -> Vec<&str> {
    match rules(ingress) {
        [] => vec![""],
        rules => rules.iter().map(|rule| rule.host.as_deref().unwrap_or_default()).collect(),
    }
}

/// Returns the ready endpoints or, if there are none, those that still serve while they terminate.
fn endpoints(slices: &[&EndpointSlice], port: &ServicePort) -> Vec<SocketAddr> {
    let (mut ready, mut serving) = (BTreeSet::new(), BTreeSet::new());
    let name = port.name.as_deref().unwrap_or_default();
    for slice in slices {
        let target = slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == name);
        let Some(number) = target.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|address| address.parse().ok()) else { continue };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) {
                ready.insert(SocketAddr::new(ip, number));
            } else if conditions.serving == Some(true) {
                serving.insert(SocketAddr::new(ip, number));
            }
        }
    }
    Vec::from_iter(if ready.is_empty() { serving } else { ready })
}
