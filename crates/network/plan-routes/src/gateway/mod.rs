//! Attaches routes to the listeners of Gateways, and turns both into sites and statuses.
//! Source: the Gateway API's `apis/v1`, release 1.6.

pub(crate) mod address;
pub(crate) mod distinct;
mod filters;
mod keys;
mod listener;
mod policy;
pub(crate) mod ports;
mod rules;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};

use self::listener::{Gateway, Listener, Mode};
use self::policy::Policies;
use self::rules::Rules;
use self::status::{Condition, Fault, Status, Verdict};
use crate::closing::closed_route;
use crate::compile::{Context, OVER_LIMIT, Plan, RULE_BYTES};
use crate::hosts::{Site, guest_bytes};
use crate::model::{Scope, Tls};
use crate::objects::{GATEWAY_GROUP, Item, Kind, Origin, port, text};
use crate::route::Route;
use crate::table::covers;

/// The Gateways of this controller, and the policies of their backends.
#[derive(Clone, Default)]
pub(crate) struct Gateways {
    /// By namespace and name.
    gateways: BTreeMap<(String, String), Gateway>,
    policies: Policies,
}

/// What the status of a route is made from.
pub(crate) struct Attached {
    origin: Arc<Origin>,
    parents: Vec<Parent>,
    rules: Rules,
    is_closed: bool,
}

struct Parent {
    reference: Value,
    gateway: (String, String),
    /// The positions of a listener and of a site on it.
    sites: Result<Vec<(usize, usize)>, Fault>,
}

impl Gateways {
    pub fn new<'a>(context: &mut Context<'a>, oldest_first: &[&'a Item]) -> Self {
        let mut this = Self::default();
        let equals = distinct::Equals::new(context, oldest_first);
        for &item in oldest_first {
            if item.kind == Kind::Gateway && context.classes.serves(item) {
                let gateway = context.within_budget(item, |context| Gateway::read(context, item, &equals));
                let key = (item.value.namespace().to_owned(), item.value.name().to_owned());
                this.gateways.extend(gateway.map(|gateway| (key, gateway)));
            } else if item.kind == Kind::Gateway {
                address::release(context, item);
            } else if item.kind == Kind::GatewayClass && context.classes.serves(item) {
                let has_parameters = !item.value["spec"]["parametersRef"].is_null();
                let fault =
                    has_parameters.then(|| ("InvalidParameters", "a parametersRef is not supported".to_owned()));
                let verdict = Verdict::Class(Condition::unless("Accepted", fault.as_ref()));
                context.output.plan.statuses.push(Status { item: item.clone(), verdict });
            }
        }
        for &item in oldest_first.iter().filter(|item| item.kind == Kind::BackendTlsPolicy) {
            if this.gateways.is_empty() {
                context.output.plan.statuses.push(Status { item: item.clone(), verdict: Verdict::Parents(Vec::new()) });
            } else {
                this.policies.add(context, item);
            }
        }
        this
    }

    /// A route that `is_closed` has no rules, and its hosts answer 503.
    pub fn add_route<'a>(&self, context: &mut Context<'a>, item: &'a Item, is_closed: bool) -> Attached {
        let mut route = Attached {
            origin: item.origin(),
            parents: Vec::new(),
            rules: Rules { bytes: RULE_BYTES, ..Rules::default() },
            is_closed,
        };
        for reference in item.value["spec"]["parentRefs"].items() {
            let namespace = reference["namespace"].as_str().unwrap_or(item.value.namespace());
            let key = (namespace.to_owned(), text(&reference["name"]).to_owned());
            let is_gateway = reference["group"].as_str().is_none_or(|group| group == GATEWAY_GROUP)
                && reference["kind"].as_str().is_none_or(|kind| kind == "Gateway");
            let Some(gateway) = self.gateways.get(&key).filter(|_| is_gateway) else { continue };
            if route.parents.is_empty() && !is_closed {
                route.rules = rules::read(context, &self.policies, item);
            }
            let sites = route.attach(context, item, gateway, reference);
            route.parents.push(Parent { reference: reference.clone(), gateway: key, sites });
        }
        // The sites have them now.
        route.rules.rules = Vec::new();
        route
    }

    /// Computes the status of a route, and counts it for its listeners. `refusals` has one entry for each of its sites.
    pub fn finish_route(&mut self, plan: &mut Plan, item: &Item, route: &Attached, refusals: &[Option<String>]) {
        let Attached { parents, rules, .. } = route;
        let mut counted = BTreeSet::new();
        let invalid = (!rules.invalid.is_empty()).then(|| ("UnsupportedValue", rules.invalid.join("; ")));
        let mut entries = Vec::new();
        for Parent { reference, gateway, sites } in parents {
            if sites.is_ok() {
                rules.services.iter().for_each(|service| self.policies.add_ancestor(service, gateway));
            }

            let refusal = |&(_, site): &(usize, usize)| refusals.get(site).cloned().flatten();
            let lost = sites.iter().flatten().find_map(refusal).map(|why| ("HostNotOwned", why));
            let admitted = Vec::from_iter(sites.iter().flatten().filter(|site| refusal(site).is_none()));
            let refused = match sites {
                Err(fault) => Some(fault),
                Ok(_) if admitted.is_empty() => lost.as_ref(),
                Ok(_) => invalid.as_ref().filter(|_| !rules.has_valid),
            };
            let mut conditions = vec![
                Condition::unless("Accepted", refused),
                Condition::unless("ResolvedRefs", rules.unresolved.as_ref()),
            ];
            if let Some(parent) = self.gateways.get_mut(gateway).filter(|_| refused.is_none()) {
                for (listener, _) in admitted {
                    parent.listeners[*listener].attached += usize::from(counted.insert((gateway, *listener)));
                }
                let partly = invalid
                    .as_ref()
                    .or(lost.as_ref())
                    .map(|(reason, why)| (*reason, format!("Dropped Rule(s): {why}")));
                conditions.extend(partly.map(|fault| Condition::because("PartiallyInvalid", &fault)));
            }
            for (reason, message) in [refused, invalid.as_ref(), rules.unresolved.as_ref()].into_iter().flatten() {
                plan.report(item, reason, message);
            }
            entries.push((reference.clone(), conditions));
        }
        plan.statuses.push(Status { item: item.clone(), verdict: Verdict::Parents(entries) });
    }

    /// Computes the other statuses, after those of all routes. `refusals` has one entry for each site of the Gateways.
    pub fn finish(self, plan: &mut Plan, refusals: &[Option<String>]) {
        for gateway in self.gateways.into_values() {
            let status = gateway.status(plan, refusals);
            plan.statuses.push(status);
        }
        self.policies.finish(plan);
    }
}

impl Attached {
    fn attach(
        &self,
        context: &mut Context<'_>,
        item: &Item,
        gateway: &Gateway,
        reference: &Value,
    ) -> Result<Vec<(usize, usize)>, Fault> {
        let fault =
            |reason: &'static str, what: &str| (reason, format!("{} has no listener {what}", gateway.item.title()));
        coracle_budget::spend(gateway.listeners.len());
        let mut listeners = Vec::from_iter(gateway.listeners.iter().enumerate());
        listeners.retain(|(_, listener)| {
            reference["sectionName"].as_str().is_none_or(|name| name == listener.name)
                && port(&reference["port"]).is_none_or(|port| port == listener.port)
        });
        if listeners.is_empty() {
            return Err(fault("NoMatchingParent", "with that name and port"));
        }
        listeners.retain(|(_, listener)| listener.admits(context, item));
        if listeners.is_empty() {
            return Err(fault("NotAllowedByListeners", "that allows this kind of route from this namespace"));
        }
        let mut sites = Vec::new();
        for (position, listener) in listeners {
            for host in hosts(&listener.hostname, item.value["spec"]["hostnames"].items()) {
                let ca_bytes = listener.clients.as_ref().map_or(0, |clients| clients.ca.len());
                let claimant = if host == listener.hostname { &gateway.item } else { item };
                // In the proxy, each rule has its own copy of the scope.
                let scope_bytes =
                    listener.scope.except.iter().map(|name| size_of::<String>() + name.len()).sum::<usize>();
                let rules_bytes = self.rules.bytes + scope_bytes * (self.rules.rules.len() + 1);
                if !context.charge(item, host.len() + rules_bytes + ca_bytes + guest_bytes(claimant)) {
                    return Err(("LimitExceeded", OVER_LIMIT.to_owned()));
                }
                sites.push((position, context.sites.len()));
                context.sites.push(self.site(gateway, listener, host));
            }
        }
        if sites.is_empty() {
            Err(fault("NoMatchingListenerHostname", "for the host names of this route"))
        } else if self.is_closed {
            Err(("LimitExceeded", OVER_LIMIT.to_owned()))
        } else {
            Ok(sites)
        }
    }

    /// A listener that cannot serve still keeps the names of its routes claimed.
    fn site(&self, gateway: &Gateway, listener: &Listener, host: &str) -> Site {
        let scope = Scope { namespace: self.origin.namespace.clone(), ..listener.scope.clone() };
        let mut site = Site::new(&self.origin, host, &Arc::new(scope));
        if host == listener.hostname {
            site.claimant = gateway.origin.clone();
        } else {
            site.via = Some(gateway.origin.namespace.clone());
        }
        if !(listener.serves || listener.closes_routes) || listener.scope.except.iter().any(|taken| covers(taken, host))
        {
            return site;
        }
        site.closes_host = self.is_closed;
        if self.is_closed && self.origin.kind == Kind::TlsRoute {
            return Site { tls: Some(Tls::Passthrough(closed_route(&self.origin.title))), ..site };
        }

        let mut rules = self
            .rules
            .rules
            .iter()
            .map(|(length, matches, route)| (*length, matches.clone(), adapt(route, gateway, listener)));
        match listener.mode {
            Some(Mode::Passthrough) => site.tls = rules.next().map(|(_, _, route)| Tls::Passthrough(route)),
            Some(Mode::Terminate) => {
                site.tls = rules
                    .next()
                    .map(|(_, _, route)| Tls::Stream { certificates: listener.certificates.clone(), route });
            }
            _ => {
                site.rules = rules.collect();
                // Another namespace can hold the rules without a host.
                site.tls = listener.terminates().filter(|_| listener.hostname.is_empty() && !host.is_empty());
            }
        }
        site
    }
}

/// Adds to a route what its Gateway and listener ask for.
fn adapt(route: &Arc<Route>, gateway: &Gateway, listener: &Listener) -> Arc<Route> {
    if !listener.serves {
        return closed_route(&route.source);
    }

    let mut route = route.clone();
    if let Some(clients) = listener.clients.as_ref().filter(|_| listener.requires_clients) {
        Arc::make_mut(&mut route).client_ca = Some(clients.name.clone());
    }
    let passes = listener.mode == Some(Mode::Passthrough);
    if (passes || gateway.client_certificate != Ok(None)) && route.backends.iter().any(|backend| backend.tls.is_some())
    {
        for backend in &mut Arc::make_mut(&mut route).backends {
            match (&mut backend.tls, &gateway.client_certificate) {
                (tls, _) if passes => *tls = None,
                (Some(tls), Ok(key)) => Arc::make_mut(tls).client_certificate.clone_from(key),
                (Some(_), Err(())) => backend.closed = Some(500),
                (None, _) => {}
            }
        }
    }
    route
}

/// Returns the names that both a listener and a route cover.
fn hosts<'a>(listener: &'a str, route: &'a [Value]) -> BTreeSet<&'a str> {
    let narrower =
        |name: &'a str| if covers(listener, name) { Some(name) } else { covers(name, listener).then_some(listener) };
    if route.is_empty() { BTreeSet::from([listener]) } else { route.iter().map(text).filter_map(narrower).collect() }
}
