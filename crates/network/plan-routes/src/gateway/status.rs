//! The statuses of the Gateway API's objects.

use std::borrow::Cow;
use std::net::IpAddr;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::class::GATEWAY_CONTROLLER;
use crate::compile::shortened;
use crate::objects::{GATEWAY_GROUP, Item, Kind, text};

pub(super) const ADDRESSES_MAX: usize = 16;
const ANCESTORS_MAX: usize = 16;
const PARENTS_MAX: usize = 32;
/// Sorted, as the API asks.
const FEATURES: [&str; 36] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// The reason and the message of a condition that is not as it should be.
pub(crate) type Fault = (&'static str, String);

/// The status that an object should have.
#[derive(Debug, Clone)]
pub struct Status {
    /// The object.
    pub item: Item,
    pub(crate) verdict: Verdict,
}

#[derive(Debug, Clone)]
pub(crate) enum Verdict {
    Class(Condition),
    Gateway {
        conditions: Vec<Condition>,
        listeners: Vec<ListenerStatus>,
        addresses: Vec<IpAddr>,
        is_programmed: bool,
    },
    /// The parents of a route, or the ancestors of a policy.
    Parents(Vec<(Value, Vec<Condition>)>),
}

#[derive(Debug, Clone)]
pub(crate) struct ListenerStatus {
    pub name: String,
    pub kinds: Vec<Kind>,
    pub attached: usize,
    /// `None` unless it serves.
    pub port: Option<u16>,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Clone)]
pub(crate) struct Condition {
    pub kind: &'static str,
    pub status: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    /// True, with its type as the reason, unless there is a fault.
    pub fn unless(kind: &'static str, fault: Option<&Fault>) -> Condition {
        let (reason, message) = fault.cloned().unwrap_or((kind, String::new()));
        Condition { kind, status: fault.is_none(), reason, message }
    }

    /// True because of a fault.
    pub fn because(kind: &'static str, fault: &Fault) -> Condition {
        Condition { status: true, ..Condition::unless(kind, Some(fault)) }
    }
}

impl Status {
    /// Returns the fields of `status` to write, unless the object has them. `nodes` are the addresses of the nodes that
    /// serve, and `now` is in RFC 3339. The entries of other controllers stay.
    pub fn update(&self, nodes: &[String], now: &str) -> Option<Value> {
        let old = &self.item.value["status"];
        let new = match &self.verdict {
            Verdict::Class(accepted) => json!({
                "conditions": self.conditions(std::slice::from_ref(accepted), old, now),
                "supportedFeatures": Vec::from_iter(FEATURES.map(|name| json!({"name": name}))),
            }),
            Verdict::Gateway { conditions, listeners, addresses, is_programmed } => {
                let addresses = if addresses.is_empty() {
                    nodes.to_vec()
                } else {
                    addresses.iter().map(IpAddr::to_string).collect()
                };
                let mut conditions = conditions.clone();
                if *is_programmed {
                    let fault = nodes
                        .is_empty()
                        .then(|| ("AddressNotAssigned", "no Ready node listens on its ports".to_owned()));
                    conditions.push(Condition::unless("Programmed", fault.as_ref()));
                }
                let addresses = addresses.into_iter().take(if *is_programmed { ADDRESSES_MAX } else { 0 });
                json!({
                    "addresses": Vec::from_iter(addresses.map(|address| json!({"type": "IPAddress", "value": address}))),
                    "conditions": self.conditions(&conditions, old, now),
                    "listeners": Vec::from_iter(listeners.iter().map(|listener| self.listener(listener, now))),
                })
            }
            Verdict::Parents(parents) => self.parents(parents, now),
        };
        // Older CRDs drop the features, or have them in another form.
        let has_features = old["supportedFeatures"].items().iter().any(|feature| !feature["name"].is_null());
        let differs = |(field, value): (&String, &Value)| {
            (has_features || field != "supportedFeatures") && old[field].items() != value.items()
        };
        let is_new = new.as_object().is_some_and(|fields| fields.iter().any(differs));
        is_new.then_some(new)
    }

    /// Returns this status, in which the listeners on the `unbound` ports are not programmed.
    pub fn with_unbound(&self, unbound: &[u16]) -> Cow<'_, Self> {
        let mut status = Cow::Borrowed(self);
        if !unbound.is_empty()
            && let Verdict::Gateway { listeners, .. } = &mut status.to_mut().verdict
        {
            for listener in listeners {
                let Some(port) = listener.port.filter(|port| unbound.contains(port)) else { continue };
                let fault = ("Pending", format!("no node can listen on port {port}: see the Gateway's Events"));
                for condition in listener.conditions.iter_mut().filter(|it| it.kind == "Programmed" && it.status) {
                    *condition = Condition::unless("Programmed", Some(&fault));
                }
            }
        }
        status
    }

    /// Returns the ports on which a Gateway serves.
    pub fn ports(&self) -> Vec<u16> {
        let Verdict::Gateway { listeners, .. } = &self.verdict else { return Vec::new() };
        listeners.iter().filter_map(|listener| listener.port).collect()
    }

    pub(crate) fn has_parents(&self) -> bool {
        matches!(&self.verdict, Verdict::Parents(parents) if !parents.is_empty())
    }

    fn listener(&self, listener: &ListenerStatus, now: &str) -> Value {
        let old = self.item.value["status"]["listeners"].items().iter().find(|old| text(&old["name"]) == listener.name);
        json!({
            "name": listener.name.as_str(),
            "attachedRoutes": listener.attached,
            "supportedKinds": Vec::from_iter(listener.kinds.iter().map(|kind| json!({"group": GATEWAY_GROUP, "kind": kind.name()}))),
            "conditions": self.conditions(&listener.conditions, old.unwrap_or(&Value::Null), now),
        })
    }

    fn parents(&self, parents: &[(Value, Vec<Condition>)], now: &str) -> Value {
        let (field, reference, max) = match self.item.kind {
            Kind::BackendTlsPolicy => ("ancestors", "ancestorRef", ANCESTORS_MAX),
            _ => ("parents", "parentRef", PARENTS_MAX),
        };
        let mut entries = self.item.value["status"][field].items().to_vec();
        let is_ours = |entry: &Value| text(&entry["controllerName"]) == GATEWAY_CONTROLLER;
        entries.retain(|entry| !is_ours(entry) || parents.iter().any(|(parent, _)| entry[reference] == *parent));
        for (parent, conditions) in parents {
            let position = entries.iter().position(|entry| is_ours(entry) && entry[reference] == *parent);
            let conditions =
                self.conditions(conditions, position.map_or(&Value::Null, |position| &entries[position]), now);
            let entry =
                json!({(reference): parent.clone(), "controllerName": GATEWAY_CONTROLLER, "conditions": conditions});
            match position {
                Some(position) => entries[position] = entry,
                None if entries.len() < max => entries.push(entry),
                None => {}
            }
        }
        json!({(field): entries})
    }

    /// Keeps the times of `old`, and its conditions whose types have a domain: those are another controller's.
    fn conditions(&self, wanted: &[Condition], old: &Value, now: &str) -> Vec<Value> {
        let old = old["conditions"].items();
        let write = |condition: &Condition| {
            let status = if condition.status { "True" } else { "False" };
            let same = old.iter().find(|old| (text(&old["type"]), text(&old["status"])) == (condition.kind, status));
            json!({
                "type": condition.kind,
                "status": status,
                "reason": condition.reason,
                "message": shortened(&condition.message),
                "observedGeneration": self.item.value["metadata"]["generation"].as_i64().unwrap_or_default(),
                "lastTransitionTime": same.map_or(now, |same| text(&same["lastTransitionTime"])),
            })
        };
        wanted.iter().map(write).chain(old.iter().filter(|old| text(&old["type"]).contains('/')).cloned()).collect()
    }
}
