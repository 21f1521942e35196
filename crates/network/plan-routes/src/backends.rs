//! Resolves references to Services, and reads their endpoints.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::compile::{Context, Unusable};
use crate::model::{Endpoint, Endpoints};
use crate::objects::{Known, words};
use crate::ownership::SHARE_ANNOTATION;
use crate::route::Backend;

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The port's name, which can be empty.
    pub name: String,
}

/// How a reference names a port.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Port<'a> {
    Number(u16),
    Name(&'a str),
}

pub(crate) struct Resolved {
    pub backend: Backend,
    pub port_name: String,
    /// Whether the port's `appProtocol` has TLS.
    pub wants_tls: bool,
}

/// Returns the ready endpoints of a port or, if there are none, those that still serve while they terminate. Endpoints on
/// `unreachable` nodes are left out, unless no other remains.
pub fn endpoints(port: &ServicePort, slices: &[Arc<EndpointSlice>], unreachable: &BTreeSet<String>) -> Endpoints {
    let mut ready = Vec::new();
    let mut serving = Vec::new();
    for slice in slices {
        let target = slice.ports.iter().flatten().find(|own| own.name.as_deref().unwrap_or_default() == port.name);
        let Some(number) = target.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|address| address.parse().ok()) else { continue };
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let endpoint = Endpoint { address: SocketAddr::new(ip, number), node: endpoint.node_name.clone() };
            if conditions.ready != Some(false) {
                ready.push(endpoint);
            } else if conditions.serving == Some(true) {
                serving.push(endpoint);
            }
        }
    }
    let mut addresses = if ready.is_empty() { serving } else { ready };
    let is_reachable = |endpoint: &Endpoint| endpoint.node.as_ref().is_none_or(|node| !unreachable.contains(node));
    if addresses.iter().any(is_reachable) {
        addresses.retain(is_reachable);
    }
    addresses.sort();
    addresses.dedup_by_key(|endpoint| endpoint.address);
    Endpoints { addresses, ..Endpoints::default() }
}

impl Context<'_> {
    pub fn service(&mut self, namespace: &str, name: &str, port: Port<'_>) -> Result<Resolved, Unusable> {
        self.resolve(namespace, name, port, true)
    }

    /// Resolves a DNS name that an object of `namespace` gives. A Service of another namespace must be shared with it.
    pub fn named_host(&mut self, namespace: &str, host: &str, port: u16) -> Result<Backend, Unusable> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let labels = Vec::from_iter(host.split('.'));
        let mut service_name = None;
        // The proxy's resolver also finds `NAME.NAMESPACE`.
        let at = labels.iter().skip(2).position(|label| *label == "svc");
        if let Some((name, other)) = at.or((labels.len() == 2).then_some(0)).map(|at| (labels[at], labels[at + 1])) {
            let is_shared = |list: &str| {
                words(list).inspect(|_| coracle_budget::spend(1)).any(|word| word == "*" || word == namespace)
            };
            let service = self.cluster.service(other, name);
            if at.is_some() || matches!(service, Known::Found(_)) {
                self.output.plan.services.entry((other.to_owned(), name.to_owned())).or_default();
            }
            let has_usual_domain = matches!(labels[..], [_, _, "svc"] | [_, _, "svc", "cluster", "local"]);
            if let Known::Found(service) = &service
                && service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() != Some("ExternalName"))
            {
                service_name = Some(labels[..at.unwrap_or(0) + 2].join("."));
            }
            match service {
                Known::Found(service)
                    if other != namespace && !service.annotation(SHARE_ANNOTATION).is_some_and(is_shared) =>
                {
                    return Err(Some(format!(
                        "Service {other}/{name} is in another namespace, and its annotation {SHARE_ANNOTATION} does not list {namespace}"
                    )));
                }
                // The proxy resolves a short name or that of one pod, and refuses the address of the API.
                _ if at != Some(0) || (other, name) == ("default", "kubernetes") => {}
                Known::Missing if !has_usual_domain => {}
                _ => return self.resolve(other, name, Port::Number(port), false).map(|resolved| resolved.backend),
            }
        }
        let key = format!("{host}:{port}");
        let endpoints = Endpoints { addresses: Vec::new(), external_name: Some((host, port)), service_name };
        self.output.external_names.insert(key.clone(), Arc::new(endpoints));
        Ok(Backend { endpoints: key, weight: 1, ..Backend::default() })
    }

    fn resolve(
        &mut self,
        namespace: &str,
        name: &str,
        port: Port<'_>,
        may_be_alias: bool,
    ) -> Result<Resolved, Unusable> {
        let used = self.output.plan.services.entry((namespace.to_owned(), name.to_owned())).or_default();
        let service = match self.cluster.service(namespace, name) {
            Known::Found(service) => service,
            Known::Missing => return Err(Some(format!("Service {name} does not exist"))),
            Known::Unknown => return Err(None),
        };
        let no_port = || Some(format!("Service {name} has no TCP port that matches the backend"));
        let spec = service.spec.as_ref().ok_or_else(no_port)?;
        let mut ports =
            spec.ports.iter().flatten().filter(|own| own.protocol.as_deref().is_none_or(|name| name == "TCP"));
        coracle_budget::spend(spec.ports.as_ref().map_or(0, Vec::len));
        let own = ports.find(|own| match port {
            Port::Number(number) => own.port == i32::from(number),
            Port::Name(name) => own.name.as_deref() == Some(name),
        });
        used.extend(own.and_then(|own| u16::try_from(own.port).ok()));
        let port_name = own.and_then(|own| own.name.clone()).unwrap_or_default();
        let mut backend = match spec.external_name.as_ref().filter(|_| spec.type_.as_deref() == Some("ExternalName")) {
            Some(_) if !may_be_alias => {
                return Err(Some(format!("Service {name} is an ExternalName of an ExternalName")));
            }
            Some(host) => {
                let number = match (own, port) {
                    (Some(own), _) => u16::try_from(if let Some(IntOrString::Int(target)) = own.target_port {
                        target
                    } else {
                        own.port
                    })
                    .ok(),
                    (None, Port::Number(number)) => Some(number),
                    (None, Port::Name(_)) => None,
                };
                self.named_host(namespace, host, number.ok_or_else(no_port)?)?
            }
            None => {
                own.ok_or_else(no_port)?;
                let key = format!("{namespace}/{name}:{port_name}");
                let port = || ServicePort {
                    namespace: namespace.to_owned(),
                    service: name.to_owned(),
                    name: port_name.clone(),
                };
                self.output.service_ports.entry(key.clone()).or_insert_with(port);
                Backend { endpoints: key, weight: 1, ..Backend::default() }
            }
        };
        let protocol = own.and_then(|own| own.app_protocol.as_deref()).unwrap_or_default().to_ascii_lowercase();
        backend.http2 = matches!(&*protocol, "kubernetes.io/h2c" | "h2c" | "grpc");
        Ok(Resolved { backend, port_name, wants_tls: matches!(&*protocol, "https" | "kubernetes.io/wss") })
    }
}

/// Returns a backend that answers with a status. It keeps its route, so that its requests do not reach another one.
pub(crate) fn closed(status: u16) -> Backend {
    Backend { weight: 1, closed: Some(status), ..Backend::default() }
}
