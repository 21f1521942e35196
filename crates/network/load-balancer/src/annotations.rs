//! The annotations of a Service: MetalLB's, and the consent to share an address with another namespace.
//!
//! Source: MetalLB's manual, "Requesting specific IPs" and "IP address sharing".

use std::collections::BTreeSet;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_cloud::Warning;
use coracle_well_known::names;

use crate::view;

/// The current prefix, then the older one.
const METALLB_PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];
const SHARING_KEY: &str = "allow-shared-ip";
const ADDRESSES: &str = "loadBalancerIPs";
/// Written by MetalLB itself, so it asks for nothing.
const ALLOCATED_FROM: &str = "ip-allocated-from-pool";
const SHARED_NAMESPACES: &str = names::SHARE_ADDRESS_WITH;
const IGNORED_REPORTED_MAX: usize = 4;
const STEPS_PER_PORT: usize = 16;

/// The addresses that the Service asks for, separated by commas.
pub(crate) fn addresses(service: &Service) -> Option<&str> {
    metallb(service, ADDRESSES)
}

/// Services may share an address only if they have the same key.
pub(crate) fn sharing_key(service: &Service) -> Option<&str> {
    metallb(service, SHARING_KEY)
}

/// Returns why the two Services cannot have one address, or `None` if they can.
pub(crate) fn sharing_obstacle(a: &Service, b: &Service) -> Option<String> {
    let selector = |service: &Service| service.spec.as_ref()?.selector.clone().filter(|labels| !labels.is_empty());
    let have_same_pods = || a.namespace() == b.namespace() && selector(a).is_some() && selector(a) == selector(b);
    if sharing_key(a).is_none() || sharing_key(a) != sharing_key(b) {
        return Some(format!("both need the same value of the annotation metallb.io/{SHARING_KEY}"));
    }
    if !admits(a, b.namespace()) || !admits(b, a.namespace()) {
        return Some(format!("each must list the other's namespace in the annotation {SHARED_NAMESPACES}"));
    }
    // Both have consented by now, so no stranger can use up the budget of a Service.
    for ports in [a, b].into_iter().filter_map(|service| service.spec.as_ref()?.ports.as_ref()) {
        coracle_budget::spend(STEPS_PER_PORT * ports.len());
    }
    let taken = BTreeSet::from_iter(view::ports(b));
    if let Some(port) = view::ports(a).find(|port| taken.contains(port)) {
        return Some(format!("they must not both have port {port}"));
    }
    // One node announces the address for both.
    let is_local = [a, b].map(view::is_local);
    (is_local != [false; 2] && !(is_local == [true; 2] && have_same_pods()))
        .then(|| "both need externalTrafficPolicy Cluster, or Local with the same selector".to_owned())
}

/// Warns about those of MetalLB's annotations that have no effect.
pub(crate) fn ignored(service: &Service) -> impl Iterator<Item = Warning> {
    let names = service.metadata.annotations.iter().flat_map(|annotations| annotations.keys());
    let warning = |name: &String| {
        let hint = match METALLB_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix))? {
            SHARING_KEY | ADDRESSES | ALLOCATED_FROM => return None,
            "address-pool" => ": there are no pools; ask for an address with metallb.io/loadBalancerIPs",
            _ => "",
        };
        Some(Warning { reason: "IgnoredAnnotation", message: format!("{name} has no effect{hint}") })
    };
    names.filter_map(warning).take(IGNORED_REPORTED_MAX)
}

fn metallb<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    let value = METALLB_PREFIXES.iter().find_map(|prefix| annotations.get(&format!("{prefix}{name}")))?;
    Some(value.as_str()).filter(|value| !value.is_empty())
}

fn admits(service: &Service, namespace: &str) -> bool {
    let mut listed = service.annotation(SHARED_NAMESPACES).unwrap_or_default().split(',');
    service.namespace() == namespace || listed.any(|name| name.trim() == namespace)
}
