//! Decides which addresses and node ports a Service keeps.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::Status;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_well_known::names::LOAD_BALANCER_READY;

use crate::remove;

/// Returns whether a load balancer has assigned an address to the Service. Those of nodes are found again.
#[must_use]
pub fn has_own_address(service: &Value) -> bool {
    addresses(service).next().is_some() && condition(service).is_none_or(|it| it["reason"] != "NodeAddresses")
}

/// Removes the load balancer's address unless the Service can have it beside `others`. Describes the loss of one that is taken.
pub fn yield_address(service: &mut Value, others: &[Value]) -> Option<String> {
    AddressesInUse::new(others).yield_address(service)
}

/// The load balancer addresses of a cluster's Services.
pub struct AddressesInUse<'a> {
    /// The sharing keys of the Services that have each address.
    keys: BTreeMap<&'a str, BTreeSet<Option<&'a str>>>,
    has_foreign: bool,
}

impl<'a> AddressesInUse<'a> {
    /// Indexes the addresses of `services`.
    #[must_use]
    pub fn new(services: &'a [Value]) -> Self {
        let mut keys = BTreeMap::<_, BTreeSet<_>>::new();
        for service in services {
            let key = sharing_key(service);
            for address in addresses(service) {
                keys.entry(address).or_default().insert(key);
            }
        }
        Self { keys, has_foreign: services.iter().any(is_foreign) }
    }

    /// Does the same as [`yield_address`], without reading the other Services again.
    pub fn yield_address(&self, service: &mut Value) -> Option<String> {
        if !has_own_address(service) {
            return None;
        }

        let own = sharing_key(service);
        let has_rival = |keys: &BTreeSet<Option<&str>>| own.is_none() || keys.iter().any(|key| *key != own);
        let taken = addresses(service).find(|address| self.keys.get(*address).is_some_and(has_rival));
        let loss = taken.map(|address| format!("cannot have its load balancer address {address}, which is taken"));

        // The built-in load balancer would take a foreign address as a sign of another one, and serve no new Service.
        if loss.is_some() || (is_foreign(service) && !self.has_foreign) {
            remove(service, "", &["status"]);
        }
        loss
    }
}

/// Removes the one value that `refusal` is about, so that the server chooses another, and describes the loss. Returns `None`
/// if the refusal has another cause.
pub fn release(service: &mut Value, refusal: &Status) -> Option<String> {
    let cause = refusal.details.as_ref().and_then(|details| details.causes.first());
    let field = cause.map_or("", |cause| cause.field.as_str());
    if field.starts_with("spec.clusterIP") && service["spec"]["clusterIP"] != "None" {
        let address = service["spec"]["clusterIP"].as_str()?.to_owned();
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
        return Some(format!("cannot have its address {address}, and has a new one"));
    }

    let (parent, name) = match field.strip_prefix("spec.ports[").and_then(|rest| rest.strip_suffix("].nodePort")) {
        Some(index) => (format!("/spec/ports/{index}"), "nodePort"),
        // As upstream, the server reports this port as an internal error without a field.
        None if refusal.code == 500 => ("/spec".to_owned(), "healthCheckNodePort"),
        None => return None,
    };
    let port = service.pointer(&parent)?.get(name)?.as_u64()?;
    remove(service, &parent, &[name]);
    Some(format!("cannot have its node port {port}, and has a new one"))
}

/// Removes the addresses and ports of a Service that the server may have chosen.
pub(crate) fn remove_allocations(service: &mut Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    remove(service, "/spec", &["healthCheckNodePort"]);
    for port in service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten() {
        remove(port, "", &["nodePort"]);
    }
}

/// Returns whether another load balancer has assigned the address of a Service that has no class.
fn is_foreign(service: &Value) -> bool {
    has_own_address(service) && condition(service).is_none() && service["spec"]["loadBalancerClass"].is_null()
}

fn addresses(service: &Value) -> impl Iterator<Item = &str> {
    service["status"]["loadBalancer"]["ingress"].items().iter().filter_map(|entry| entry["ip"].as_str())
}

fn condition(service: &Value) -> Option<&Value> {
    service["status"]["conditions"].items().iter().find(|condition| condition["type"] == LOAD_BALANCER_READY)
}

/// Services with the same key may have the same address.
fn sharing_key(service: &Value) -> Option<&str> {
    service.annotations()?.iter().find(|(name, _)| name.ends_with("/allow-shared-ip")).and_then(|(_, key)| key.as_str())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn only_what_is_taken_is_given_up() -> coracle_json::Result<()> {
        let ports = json!([{"nodePort": 30001}, {"nodePort": 30002}]);
        let mut service = json!({"spec": {"clusterIP": "10.96.0.5", "healthCheckNodePort": 30003, "ports": ports}});
        for (code, field, expected) in [
            (403, "", None),
            (422, "spec.ports[1].nodePort", Some("node port 30002")),
            (422, "spec.ports[1].nodePort", None),
            (422, "spec.clusterIPs", Some("address 10.96.0.5")),
            (500, "", Some("node port 30003")),
        ] {
            let refusal = json!({"code": code, "details": {"causes": [{"field": field}]}}).to_string();
            let expected = expected.map(|what| format!("cannot have its {what}, and has a new one"));
            assert_eq!(release(&mut service, &coracle_json::from_str(&refusal)?), expected, "{field}");
        }
        assert_eq!(service, json!({"spec": {"ports": [{"nodePort": 30001}, {}]}}));
        Ok(())
    }

    #[test]
    fn a_load_balancer_address_is_kept_if_it_is_free_and_served() {
        // An address, and words that say how the Service has got it.
        let service = |facts: &str| {
            let conditions = (!facts.contains("foreign")).then(|| json!([{"type": LOAD_BALANCER_READY}]));
            let annotations = facts.contains("shared").then(|| json!({"metallb.io/allow-shared-ip": "key"}));
            let balancer = json!({"ingress": [{"ip": facts.split(' ').next()}]});
            json!({"metadata": {"annotations": annotations}, "status": {"conditions": conditions, "loadBalancer": balancer}})
        };
        for (own, other, is_kept, is_reported) in [
            ("1", "2", true, false),
            ("1", "1", false, true),
            ("1 shared", "1 shared", true, false),
            ("1 shared", "1", false, true),
            ("1", "1 shared", false, true),
            ("1 foreign", "2 foreign", true, false),
            ("1 foreign", "2", false, false),
        ] {
            let mut restored = service(own);
            let loss = yield_address(&mut restored, &[service(other)]);
            assert_eq!((has_own_address(&restored), loss.is_some()), (is_kept, is_reported), "{own}, {other}");
        }
    }
}
