//! The ranges from which Services get their cluster IPs.

use std::net::IpAddr;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_store::Store;
use ipnet::IpNet;

pub(crate) const RANGES: &str = "networking.k8s.io/servicecidrs";

/// The ServiceCIDR that has the configured ranges.
const DEFAULT_RANGE: &str = "kubernetes";
/// Smaller networks have no usable address.
const HOST_BITS_MIN: u8 = 2;

/// Larger IPv6 networks are not used.
const HOST_BITS_MAX: u8 = 64;

pub(crate) fn all(store: &dyn Store) -> Vec<Value> {
    let entries = store.local_range(RANGES, "");
    entries.iter().filter_map(|entry| coracle_json::from_slice(&entry.value).ok()).collect()
}

pub(crate) fn networks(range: &Value) -> Vec<IpNet> {
    let list = range.at(&["spec", "cidrs"]).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(|one| one.as_str()?.parse().ok()).collect()
}

pub(crate) fn is_terminating(range: &Value) -> bool {
    !range.meta_str("deletionTimestamp").is_empty()
}

pub(crate) fn conditions(range: &Value) -> &[Value] {
    range.at(&["status", "conditions"]).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

pub(crate) fn ready(range: &Value) -> Option<&Value> {
    conditions(range).iter().find(|condition| condition.str_at(&["type"]) == "Ready")
}

/// Returns the ranges to allocate from in one IP family: the configured `primary` range and any ready ServiceCIDRs.
pub(crate) fn usable_ranges(store: &dyn Store, primary: &IpNet) -> Vec<IpNet> {
    let primary = primary.trunc();
    let all = all(store);
    let primary_terminating = all.iter().any(|range| range.name() == DEFAULT_RANGE && is_terminating(range));
    let is_ready = |range: &&Value| ready(range).is_some_and(|ready| ready.str_at(&["status"]) == "True");
    let added = all.iter().filter(is_ready).filter(|range| !is_terminating(range)).flat_map(networks).filter(|range| {
        let bits = range.max_prefix_len() - range.prefix_len();
        range.addr().is_ipv4() == primary.addr().is_ipv4()
            && (HOST_BITS_MIN..=HOST_BITS_MAX).contains(&bits)
            && *range != primary
    });
    Some(primary).filter(|_| !primary_terminating).into_iter().chain(added).collect()
}

/// Returns the first address of the range, which is the `kubernetes` Service's cluster IP.
pub(crate) fn first_address(range: &IpNet) -> IpAddr {
    match range.network() {
        IpAddr::V4(network) => IpAddr::from((u32::from(network) + 1).to_be_bytes()),
        IpAddr::V6(network) => IpAddr::from((u128::from(network) + 1).to_be_bytes()),
    }
}
