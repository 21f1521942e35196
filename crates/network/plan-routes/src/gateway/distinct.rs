//! Finds listeners of different Gateways that a request cannot tell apart.
//! Source: "Distinct Listeners" in the Gateway API's `GatewaySpec`.
//!
//! Only Gateways of one namespace are compared. Between namespaces, the holders of host names decide, or else the first
//! listener without a host name would close its port to all other tenants.

use std::collections::BTreeMap;

use coracle_api_meta::{ObjectExt as _, Value};

use super::address;
use super::listener::{Mode, mode};
use crate::compile::Context;
use crate::objects::{Item, Kind, port, text};

/// The namespace, the address, the port, whether it is without TLS, and the host name.
type Key<'a> = (&'a str, &'a str, Option<u16>, bool, &'a str);

/// The Gateways of each listener: those whose status has accepted it, and then the others, each oldest first.
pub(super) struct Equals<'a>(BTreeMap<Key<'a>, Vec<(bool, &'a Item)>>);

/// Another Gateway with an equal listener.
#[derive(Clone, Copy)]
pub(super) enum Rival<'a> {
    Wins(&'a Item),
    /// Release 0.3.0 has accepted both. They keep serving until one is edited.
    Shares(&'a Item),
}

impl<'a> Equals<'a> {
    pub fn new(context: &Context<'_>, oldest_first: &[&'a Item]) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for &gateway in oldest_first.iter().filter(|item| item.kind == Kind::Gateway && context.classes.serves(item)) {
            let accepted = accepted_listeners(&gateway.value);
            for listener in gateway.value["spec"]["listeners"].items() {
                for key in keys(context, gateway, listener) {
                    all.entry(key).or_default().push((accepted.contains(&text(&listener["name"])), gateway));
                }
            }
        }
        all.values_mut().for_each(|gateways| gateways.sort_by_key(|(is_accepted, _)| !is_accepted));
        Self(all)
    }

    pub fn rival(&self, context: &Context<'_>, gateway: &'a Item, listener: &'a Value) -> Option<Rival<'a>> {
        keys(context, gateway, listener).iter().find_map(|key| {
            let all = self.0.get(key)?;
            let (position, &(is_accepted, other)) =
                all.iter().enumerate().find(|(_, (_, it))| !std::ptr::eq(*it, gateway))?;
            if accepted_listeners(&gateway.value).contains(&text(&listener["name"])) {
                is_accepted.then_some(Rival::Shares(other))
            } else {
                (position == 0).then_some(Rival::Wins(other))
            }
        })
    }
}

/// Returns the names of the listeners that the status accepts for the present generation.
pub(crate) fn accepted_listeners(gateway: &Value) -> Vec<&str> {
    let accepts = |it: &Value| {
        it["type"] == "Accepted"
            && it["status"] == "True"
            && it["observedGeneration"] == gateway["metadata"]["generation"]
    };
    let listeners =
        gateway["status"]["listeners"].items().iter().filter(|it| it["conditions"].items().iter().any(accepts));
    listeners.map(|listener| text(&listener["name"])).collect()
}

fn keys<'a>(context: &Context<'_>, gateway: &'a Item, listener: &'a Value) -> Vec<Key<'a>> {
    let Some(mode) = mode(listener) else { return Vec::new() };
    let named = gateway.value["spec"]["addresses"].items().iter().map(|address| text(&address["value"]));
    let mut addresses = Vec::from_iter(named.filter(|address| !address.is_empty()).take(super::status::ADDRESSES_MAX));
    if addresses.is_empty() && !address::is_offered(context, gateway) {
        addresses.push("");
    }

    let key = |address| {
        (gateway.value.namespace(), address, port(&listener["port"]), mode == Mode::Http, text(&listener["hostname"]))
    };
    addresses.into_iter().map(key).collect()
}
