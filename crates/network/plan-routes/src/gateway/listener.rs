//! Reads a Gateway and its listeners.

use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_keys::{GATEWAY_TLS, LISTENER};
use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};

use super::address;
use super::distinct::{Equals, Rival};
use super::keys::{protective_option, unsupported_field};
use super::status::{Condition, Fault, ListenerStatus, Status, Verdict};
use crate::access::{self, Purpose};
use crate::class::EXTRA_PORTS;
use crate::compile::{Context, HTTP_PORT, HTTPS_PORT, Plan, RULE_BYTES, Unusable};
use crate::hosts::{Site, guest_bytes};
use crate::model::{ClientCertificates, Scope, Tls};
use crate::objects::{GATEWAY_GROUP, Item, Kind, Known, Origin, Reference, port, text};
use crate::table::covers;

/// Others need an administrator's consent: a listener takes its port on every node.
const USUAL_PORTS: [u16; 4] = [HTTP_PORT, HTTPS_PORT, 8080, 8443];

#[derive(Clone)]
pub(super) struct Gateway {
    pub item: Item,
    pub origin: Arc<Origin>,
    pub listeners: Vec<Listener>,
    /// The key of the certificate for backends, or that the one named is not usable.
    pub client_certificate: Result<Option<String>, ()>,
    addresses: Vec<IpAddr>,
    /// Why it is not accepted.
    refused: Option<Fault>,
    unusable_address: Option<Fault>,
    unresolved: Option<Fault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Http,
    Https,
    Passthrough,
    Terminate,
}

#[derive(Clone)]
pub(super) struct Listener {
    spec: Value,
    pub name: String,
    pub port: u16,
    pub hostname: String,
    pub mode: Option<Mode>,
    pub kinds: Vec<Kind>,
    pub certificates: Vec<String>,
    pub clients: Option<Arc<ClientCertificates>>,
    pub requires_clients: bool,
    pub scope: Scope,
    /// Whether it gets connections.
    pub serves: bool,
    /// Whether it lacks only a certificate. The requests of its routes must not fall to other rules of the port meanwhile.
    pub closes_routes: bool,
    /// The number of its routes.
    pub attached: usize,
    site: Option<usize>,
    refused: Option<Fault>,
    unresolved: Option<Fault>,
    conflict: Option<Fault>,
}

impl Gateway {
    pub fn read<'a>(context: &mut Context<'a>, item: &'a Item, equals: &Equals<'a>) -> Self {
        let spec = &item.value["spec"];
        let (listeners, addresses, refused, unusable_address, unresolved) = Default::default();
        let mut gateway = Gateway {
            item: item.clone(),
            origin: item.origin(),
            listeners,
            client_certificate: Ok(None),
            addresses,
            refused,
            unusable_address,
            unresolved,
        };
        let class = context.classes.gateway_class(text(&spec["gatewayClassName"]));
        if !spec["infrastructure"]["parametersRef"].is_null()
            || class.is_some_and(|class| !class["spec"]["parametersRef"].is_null())
        {
            gateway.refused =
                Some(("InvalidParameters", "neither a Gateway nor its class can have a parametersRef".to_owned()));
        }
        if matches!(text(&spec["allowedListeners"]["namespaces"]["from"]), "All" | "Same" | "Selector") {
            context.report(item, "NoEffect", "spec.allowedListeners has no effect: ListenerSets are not served");
        }
        if !spec["infrastructure"]["labels"].is_null() || !spec["infrastructure"]["annotations"].is_null() {
            context.report(item, "NoEffect", "spec.infrastructure has no effect");
        }
        gateway.read_addresses();
        let reference = access::backend_certificate(spec);
        if !reference.is_null() {
            let key = certificate(context, item, reference, "InvalidClientCertificateRef");
            gateway.client_certificate = key.map(Some).map_err(|fault| gateway.unresolved = fault);
        }
        let listeners = Vec::from_iter(spec["listeners"].items().iter().map(|own| Listener::read(context, item, own)));
        gateway.assign_address(context, &listeners);
        for (mut listener, written) in listeners.into_iter().zip(spec["listeners"].items()) {
            if let Some(rival @ (Rival::Wins(other) | Rival::Shares(other))) = equals.rival(context, item, written) {
                let mut why = format!("{} has the same address, port and host name", other.title());
                match rival {
                    Rival::Wins(_) => listener.conflict = Some(("HostnameConflict", why.clone())),
                    Rival::Shares(_) => why.push_str("; the one that is edited next stops serving there"),
                }
                context.report(item, "Conflict", &format!("listener {}: {why}", listener.name));
            }
            listener.serves &= gateway.refused.is_none() && gateway.unusable_address.is_none();
            listener.compare(spec["listeners"].items());
            listener.scope.addresses.clone_from(&gateway.addresses);
            listener.open(context, item, &gateway.origin);
            listener.closes_routes &=
                listener.conflict.is_none() && gateway.refused.is_none() && gateway.unusable_address.is_none();
            gateway.listeners.push(listener);
        }
        gateway
    }

    fn read_addresses(&mut self) {
        for address in self.item.value["spec"]["addresses"].items() {
            let kind = address["type"].as_str().unwrap_or("IPAddress");
            let value = text(&address["value"]);
            match value.parse::<IpAddr>() {
                _ if kind != "IPAddress" => {
                    self.refused = Some(("UnsupportedAddress", format!("addresses of type {kind} are not supported")))
                }
                _ if value.is_empty() => {}
                Ok(ip) if !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast()) => self.addresses.push(ip),
                _ => {
                    self.unusable_address =
                        Some(("AddressNotUsable", format!("{value} cannot be the address of a Gateway")))
                }
            }
        }
    }

    fn assign_address(&mut self, context: &mut Context<'_>, listeners: &[Listener]) {
        let is_wanted = self.addresses.is_empty()
            && self.refused.is_none()
            && self.unusable_address.is_none()
            && address::is_offered(context, &self.item);
        let accepted = listeners.iter().filter(|listener| is_wanted && listener.refused.is_none());
        match address::assign(context, &self.item, &accepted.map(|listener| listener.port).collect()) {
            Ok(addresses) => self.addresses.extend(addresses),
            Err(fault) => self.unusable_address = Some(fault),
        }
    }

    pub fn status(mut self, plan: &mut Plan, refusals: &[Option<String>]) -> Status {
        for listener in &mut self.listeners {
            if let Some(why) =
                listener.site.and_then(|site| refusals.get(site)?.clone()).filter(|_| !listener.hostname.is_empty())
            {
                (listener.serves, listener.conflict) = (false, Some(("HostnameConflict", why)));
            }
            for (reason, message) in [&listener.refused, &listener.unresolved, &listener.conflict].into_iter().flatten()
            {
                if *reason != "HostnameConflict" {
                    plan.report(&self.item, reason, &format!("listener {}: {message}", listener.name));
                }
            }
        }
        for (reason, message) in [&self.refused, &self.unusable_address, &self.unresolved].into_iter().flatten() {
            plan.report(&self.item, reason, message);
        }
        let invalid =
            self.listeners.iter().filter(|listener| listener.refused.is_some() || listener.conflict.is_some());
        let invalid = Vec::from_iter(invalid.map(|listener| listener.name.as_str()));
        let fault = ("ListenersNotValid", format!("these listeners are not valid: {}", invalid.join(", ")));
        let accepted = match (&self.refused, invalid.len()) {
            (None, count) if count == self.listeners.len() => Condition::unless("Accepted", Some(&fault)),
            (None, 1..) => Condition::because("Accepted", &fault),
            (refused, _) => Condition::unless("Accepted", refused.as_ref()),
        };
        let mut conditions = vec![accepted];
        let is_programmed = self.listeners.iter().any(|listener| listener.serves);
        if !is_programmed {
            let fault = self.unusable_address.unwrap_or(("Invalid", "no listener can serve".to_owned()));
            conditions.push(Condition::unless("Programmed", Some(&fault)));
        }
        if self.client_certificate != Ok(None) {
            conditions.push(Condition::unless("ResolvedRefs", self.unresolved.as_ref()));
        }
        let listeners = self.listeners.into_iter().map(Listener::status).collect();
        Status {
            item: self.item.clone(),
            verdict: Verdict::Gateway { conditions, listeners, addresses: self.addresses, is_programmed },
        }
    }
}

impl Listener {
    fn read(context: &mut Context<'_>, gateway: &Item, spec: &Value) -> Self {
        let port = port(&spec["port"]).unwrap_or_default();
        let mode = mode(spec);
        let scope = Scope { namespace: gateway.value.namespace().to_owned(), ports: vec![port], ..Scope::default() };
        let (certificates, clients, attached, site, refused, unresolved, conflict) = Default::default();
        let mut listener = Listener {
            spec: spec.clone(),
            name: text(&spec["name"]).to_owned(),
            port,
            hostname: text(&spec["hostname"]).to_owned(),
            mode,
            kinds: Vec::new(),
            certificates,
            clients,
            requires_clients: false,
            scope,
            serves: true,
            closes_routes: false,
            attached,
            site,
            refused,
            unresolved,
            conflict,
        };
        listener.read_kinds();
        if mode.is_none() {
            listener.refused =
                Some(("UnsupportedProtocol", format!("the protocol {} is not supported", text(&spec["protocol"]))));
        } else if !USUAL_PORTS.contains(&port) && !context.settings.extra_ports.contains(&port) {
            let message = format!(
                "an administrator must list port {port} in the annotation {EXTRA_PORTS} of the IngressClass coracle"
            );
            listener.refused = Some(("PortUnavailable", message));
        }
        if matches!(mode, Some(Mode::Https | Mode::Terminate)) {
            listener.read_certificates(context, gateway);
        }
        if mode == Some(Mode::Https) {
            listener.read_clients(context, gateway);
        }
        listener.check_protections(context, gateway);
        listener.closes_routes = !listener.serves;
        listener.serves &= listener.refused.is_none();
        listener
    }

    /// Refuses a listener that asks for a protection which it would not get.
    fn check_protections(&mut self, context: &mut Context<'_>, gateway: &Item) {
        let tls = &self.spec["tls"];
        let mut fault = unsupported_field(&LISTENER, &self.spec)
            .or_else(|| unsupported_field(&GATEWAY_TLS, &gateway.value["spec"]["tls"]))
            .or_else(|| protective_option(&tls["options"]));

        // The Gateway's default is defined only for HTTPS listeners.
        let of_port = tls_of_port(gateway, self.port).is_some_and(|tls| !tls["validation"].is_null());
        let asks_for_clients = !tls["frontendValidation"].is_null() || (of_port && self.mode == Some(Mode::Terminate));
        if asks_for_clients && self.mode != Some(Mode::Https) {
            fault = Some(("UnsupportedValue", "only an HTTPS listener can validate client certificates".to_owned()));
        }

        if fault.is_some() {
            self.refused = self.refused.take().or(fault);
            self.serves = false;
            return;
        }
        if tls["options"].as_object().is_some_and(|options| !options.is_empty()) {
            context.report(gateway, "NoEffect", &format!("listener {}: tls.options has no effect", self.name));
        }
        if self.mode == Some(Mode::Terminate)
            && !gateway.value["spec"]["tls"]["frontend"]["default"]["validation"].is_null()
        {
            context.report(
                gateway,
                "NoEffect",
                &format!("listener {}: spec.tls.frontend applies only to HTTPS", self.name),
            );
        }
    }

    fn read_kinds(&mut self) {
        let possible: &[Kind] = match self.mode {
            Some(Mode::Http | Mode::Https) => &[Kind::HttpRoute, Kind::GrpcRoute],
            Some(Mode::Passthrough | Mode::Terminate) => &[Kind::TlsRoute],
            None => return,
        };
        let wanted = self.spec["allowedRoutes"]["kinds"].items();
        let is = |entry: &Value, kind: Kind| {
            entry["group"].as_str().is_none_or(|group| group == GATEWAY_GROUP) && text(&entry["kind"]) == kind.name()
        };
        self.kinds
            .extend(possible.iter().filter(|kind| wanted.is_empty() || wanted.iter().any(|entry| is(entry, **kind))));
        if let Some(entry) = wanted.iter().find(|entry| !possible.iter().any(|kind| is(entry, *kind))) {
            self.unresolved =
                Some(("InvalidRouteKinds", format!("the kind {} is not supported here", text(&entry["kind"]))));
        }
    }

    fn read_certificates(&mut self, context: &mut Context<'_>, gateway: &Item) {
        let references = self.spec["tls"]["certificateRefs"].items();
        let mut is_pending = false;
        for reference in references {
            match certificate(context, gateway, reference, "InvalidCertificateRef") {
                Ok(key) => self.certificates.push(key),
                Err(None) => is_pending = true,
                Err(fault) => self.unresolved = fault,
            }
        }
        if references.is_empty() {
            self.unresolved = Some(("InvalidCertificateRef", "there is no certificateRef".to_owned()));
        }
        self.serves &= is_pending || !self.certificates.is_empty();
    }

    fn read_clients(&mut self, context: &mut Context<'_>, gateway: &Item) {
        let default = &gateway.value["spec"]["tls"]["frontend"]["default"];
        let mut validation = &tls_of_port(gateway, self.port).unwrap_or(default)["validation"];
        let mut name = format!("{}:{}", gateway.title(), self.port);

        // Gateway API 1.1 to 1.3 has the field in the listener, so the listeners of one port can differ.
        let own = &self.spec["tls"]["frontendValidation"];
        if !own.is_null() {
            validation = own;
            name = format!("{name}/{}", self.name);
        }
        if validation.is_null() {
            return;
        }
        let (ca, fault) = authorities(context, gateway, &validation["caCertificateRefs"], "InvalidCACertificateKind");
        if let Some((_, message)) = fault.as_ref().filter(|_| ca.is_empty()) {
            self.refused = Some(("NoValidCACertificate", message.clone()));
        }
        self.serves &= !ca.is_empty();
        self.unresolved = self.unresolved.take().or(fault);
        self.requires_clients = text(&validation["mode"]) != "AllowInsecureFallback";
        self.clients = Some(Arc::new(ClientCertificates { name, ca, intermediates_max: None }));
    }

    /// Leaves their names to the more specific listeners of its port, and finds those that it cannot be told from.
    fn compare(&mut self, all: &[Value]) {
        coracle_budget::spend(all.len());
        for other in
            all.iter().filter(|other| port(&other["port"]) == Some(self.port) && text(&other["name"]) != self.name)
        {
            let (hostname, Some(other_mode)) = (text(&other["hostname"]), mode(other)) else { continue };
            if hostname == self.hostname && (other_mode == Mode::Http) == (self.mode == Some(Mode::Http)) {
                self.conflict = Some((
                    "ProtocolConflict",
                    format!("listener {} has the same port and host name", text(&other["name"])),
                ));
            } else if hostname != self.hostname && covers(&self.hostname, hostname) {
                self.scope.except.push(hostname.to_owned());
            }
        }
    }

    /// Takes the port, and claims the host name.
    fn open<'a>(&mut self, context: &mut Context<'a>, gateway: &'a Item, origin: &Arc<Origin>) {
        let tls = self.mode != Some(Mode::Http);
        let taken = context.ports.has_tls(self.port);
        if self.mode.is_some() && taken.is_some_and(|taken| taken != tls) {
            let message = format!("port {} is for connections {} TLS", self.port, if tls { "without" } else { "with" });
            self.conflict = Some(("ProtocolConflict", message));
        }
        self.serves &= self.conflict.is_none();
        if self.serves {
            context.ports.take(gateway, self.port, tls);
            context.listen(gateway, self.port, tls);
        }
        let site = Site {
            takes: !self.hostname.is_empty(),
            tls: self.terminates(),
            ..Site::new(origin, &self.hostname, &Arc::new(self.scope.clone()))
        };
        if (site.takes || site.tls.is_some())
            && context.charge(
                gateway,
                RULE_BYTES + guest_bytes(gateway) + self.clients.as_ref().map_or(0, |clients| clients.ca.len()),
            )
        {
            self.site = Some(context.sites.len());
            context.sites.push(site);
        }
    }

    pub fn terminates(&self) -> Option<Tls> {
        (self.serves && self.mode == Some(Mode::Https))
            .then(|| Tls::Terminate { certificates: self.certificates.clone(), clients: self.clients.clone() })
    }

    /// Returns whether `allowedRoutes` admits the route. A namespace that has not been read is given the benefit of the
    /// doubt: only diagnoses run without them.
    pub fn admits(&self, context: &Context<'_>, route: &Item) -> bool {
        let namespaces = &self.spec["allowedRoutes"]["namespaces"];
        let namespace = route.value.namespace();
        self.kinds.contains(&route.kind)
            && match text(&namespaces["from"]) {
                "All" => true,
                "Selector" => match context.cluster.namespace_labels(namespace) {
                    Known::Found(labels) => LabelSelector::from_value(&namespaces["selector"])
                        .is_ok_and(|selector| selector.matches_with(|key| labels.get(key).map(String::as_str))),
                    known => known == Known::Unknown,
                },
                _ => namespace == self.scope.namespace,
            }
    }

    fn status(self) -> ListenerStatus {
        let invalid =
            (!self.serves).then(|| ("Invalid", "the listener cannot serve; see the other conditions".to_owned()));
        let mut conditions = vec![
            Condition::unless("Accepted", self.refused.as_ref().or(self.conflict.as_ref())),
            Condition::unless("Programmed", invalid.as_ref()),
            Condition::unless("ResolvedRefs", self.unresolved.as_ref()),
        ];
        conditions.extend(self.conflict.iter().map(|fault| Condition::because("Conflicted", fault)));
        ListenerStatus {
            name: self.name,
            kinds: self.kinds,
            attached: self.attached,
            port: self.serves.then_some(self.port),
            conditions,
        }
    }
}

/// Returns what a Gateway sets for one port, in place of its default for client certificates.
fn tls_of_port(gateway: &Item, number: u16) -> Option<&Value> {
    let entries = gateway.value["spec"]["tls"]["frontend"]["perPort"].items();
    entries.iter().find(|entry| port(&entry["port"]) == Some(number)).map(|entry| &entry["tls"])
}

pub(super) fn mode(listener: &Value) -> Option<Mode> {
    match (text(&listener["protocol"]), text(&listener["tls"]["mode"])) {
        ("HTTP", _) => Some(Mode::Http),
        ("HTTPS", "" | "Terminate") => Some(Mode::Https),
        ("TLS", "Passthrough") => Some(Mode::Passthrough),
        ("TLS", _) => Some(Mode::Terminate),
        _ => None,
    }
}

pub(super) fn not_permitted(kind: &str, namespace: &str, name: &str) -> Fault {
    ("RefNotPermitted", format!("no ReferenceGrant in namespace {namespace} allows the reference to {kind} {name}"))
}

fn permitted(context: &Context<'_>, from: &Item, to: Reference) -> Result<Reference, Option<Fault>> {
    match context.may_refer(from, to.kind(), &to.namespace, &to.name) {
        true => Ok(to),
        false => Err(Some(not_permitted(to.kind(), &to.namespace, &to.name))),
    }
}

fn with_reason(reason: &'static str) -> impl Fn(Unusable) -> Option<Fault> {
    move |why| why.map(|why| (reason, why))
}

/// The error is `None` if the Secret has not been read.
fn certificate(
    context: &mut Context<'_>,
    gateway: &Item,
    reference: &Value,
    invalid: &'static str,
) -> Result<String, Option<Fault>> {
    let secret =
        access::object_reference(gateway.value.namespace(), reference).filter(|secret| secret.resource == "secrets");
    let secret = permitted(
        context,
        gateway,
        secret.ok_or_else(|| Some((invalid, "a certificate must be in a Secret".to_owned())))?,
    )?;
    context.certificate(gateway, &secret).map_err(with_reason(invalid))
}

/// Returns the usable authorities in PEM, and what is wrong with the others.
pub(super) fn authorities(
    context: &mut Context<'_>,
    from: &Item,
    references: &Value,
    wrong_kind: &'static str,
) -> (String, Option<Fault>) {
    let mut pem = String::new();
    let mut first_fault = None;
    for reference in references.items() {
        let found = access::object_reference(from.value.namespace(), reference)
            .ok_or_else(|| Some((wrong_kind, "authorities must be in a ConfigMap or a Secret".to_owned())))
            .and_then(|found| permitted(context, from, found))
            .and_then(|found| {
                context.content(&found, Purpose::Authorities).map_err(with_reason("InvalidCACertificateRef"))
            });
        match found {
            Ok(content) => pem.extend([content.data.get("ca.crt").map_or("", String::as_str), "\n"]),
            Err(fault) => first_fault = first_fault.or(fault),
        }
    }
    (pem, first_fault)
}
