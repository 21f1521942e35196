//! Which Services the service controller serves, when other controllers may run too.
//!
//! A served Service has the condition [`CONDITION`], whose message repeats its addresses. Any other address in a
//! Service's status is therefore another controller's.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use coracle_well_known::names;

/// The type of the condition that marks a Service as served by this controller.
pub const CONDITION: &str = names::LOAD_BALANCER_READY;

/// What to do with a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Serve,
    /// Delete its load balancer, and remove the addresses, the condition and the finalizer.
    Release,
    /// Remove the condition and the finalizer, because another controller has replaced the addresses.
    HandOver,
    /// Leave it pending for the other controller, and say so.
    Yield,
    Ignore,
}

/// Returns the Service's [`CONDITION`], if this controller has set it.
#[must_use]
pub fn condition(service: &Service) -> Option<&Condition> {
    conditions(service).iter().find(|condition| condition.type_ == CONDITION)
}

/// Returns the addresses in the status, from any controller.
#[must_use]
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

/// Returns whether the status has addresses that this controller did not write.
#[must_use]
pub fn has_foreign_address(service: &Service) -> bool {
    let ingress = ingress(service);
    !ingress.is_empty() && condition(service).is_none_or(|condition| condition.message != message(ingress))
}

pub(crate) fn conditions(service: &Service) -> &[Condition] {
    service.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

pub(crate) fn message(ingress: &[LoadBalancerIngress]) -> String {
    let addresses = ingress.iter().filter_map(|entry| entry.ip.as_deref().or(entry.hostname.as_deref()));
    format!("Serving at {}", addresses.collect::<Vec<_>>().join(", "))
}

pub(crate) fn wants_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer") && !service.is_deleting()
}

fn class_of(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

/// Whether the Service shows that another controller serves Services without a class.
pub(crate) fn reveals_other_controller(service: &Service) -> bool {
    class_of(service).is_none() && has_foreign_address(service)
}

pub(crate) fn decide(service: &Service, class: &str, yields: bool) -> Action {
    let is_marked = condition(service).is_some();
    let if_marked = |action| if is_marked { action } else { Action::Ignore };
    match class_of(service) {
        own if own != Some(class) && has_foreign_address(service) => if_marked(Action::HandOver),
        _ if !wants_load_balancer(service) => if_marked(Action::Release),
        Some(other) if other != class => if_marked(Action::Release),
        None if yields && !is_marked => Action::Yield,
        _ => Action::Serve,
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    fn action(spec: &Value, address: Option<&str>, recorded: Option<&str>, yields: bool) -> Action {
        let ingress = Vec::from_iter(address.map(|ip| json!({"ip": ip})));
        let conditions = Vec::from_iter(recorded.map(|ip| {
            json!({"type": CONDITION, "status": "True", "reason": "R", "message": format!("Serving at {ip}"),
                "lastTransitionTime": "2020-01-01T00:00:00Z"})
        }));
        let service = json!({"apiVersion": "v1", "kind": "Service", "spec": spec,
            "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions}});
        decide(&Service::from_value(&service).expect("a Service"), "own", yields)
    }

    #[test]
    fn other_controllers_keep_their_services() {
        let of_class = |class: Option<&str>| json!({"type": "LoadBalancer", "loadBalancerClass": class});
        let plain = of_class(None);
        let own = of_class(Some("own"));
        let other = of_class(Some("other"));
        let a = Some("192.0.2.1");
        let b = Some("192.0.2.2");
        let cluster_ip = json!({"type": "ClusterIP"});
        for (spec, address, recorded, yields, expected) in [
            (&plain, None, None, false, Action::Serve),
            (&plain, None, None, true, Action::Yield),
            (&plain, a, a, true, Action::Serve),
            (&plain, a, None, false, Action::Ignore),
            (&plain, b, a, false, Action::HandOver),
            (&own, b, None, true, Action::Serve),
            (&other, None, None, false, Action::Ignore),
            (&other, None, a, false, Action::Release),
            (&cluster_ip, None, a, false, Action::Release),
            (&cluster_ip, None, None, false, Action::Ignore),
        ] {
            assert_eq!(action(spec, address, recorded, yields), expected, "{spec} {address:?} {recorded:?} {yields}");
        }
    }
}
