//! Keeps the users of a namespace from taking the Services through which all pods reach the API and DNS.
//!
//! Upstream lets a user who may edit Services in `default` give the Service `kubernetes` a selector, or delete it and take its
//! address. Here that needs the same right in all namespaces.

use std::net::IpAddr;

use coracle_api_access::Attributes;
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Status, Value};
use coracle_api_rules::formats::parse_ip_sloppy;
use ipnet::IpNet;

use super::Attempt;
use crate::storage::service_ranges::first_address;

/// The position of cluster DNS among the addresses of the Service network, counted from 0.
const DNS_INDEX: u8 = 9;

/// Rejects such a write. It runs before addresses are allocated, so that it sees only those that the client chose.
pub(super) fn check(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    if !attempt.is("", "services") || super::is_internal(attempt) {
        return Ok(());
    }
    let ctx = attempt.ctx;
    let chain = &attempt.chain;
    let Some(what) = taken(&attempt.target.namespace, object, attempt.old, &chain.config.service_cidr) else {
        return Ok(());
    };
    let everywhere = Attributes { version: "v1", ..Attributes::resource(&ctx.user, &ctx.info.verb, "", "services") };
    if chain.authorizer.allows(&*chain.store, &everywhere).is_some() {
        return Ok(());
    }
    Err(attempt.forbidden(&format!("{what}, so this needs the right to {} Services in all namespaces", ctx.info.verb)))
}

/// Says what of the cluster's a write would change or take. `service` is null for a deletion.
fn taken(namespace: &str, service: &Value, old: Option<&Value>, network: &IpNet) -> Option<String> {
    if namespace == "default" && old.unwrap_or(service).name() == "kubernetes" {
        return Some("all pods reach the API through this Service".to_owned());
    }
    let api = first_address(network);
    let dns = match api {
        IpAddr::V4(api) => IpAddr::V4(api.to_bits().saturating_add(DNS_INDEX.into()).into()),
        IpAddr::V6(api) => IpAddr::V6(api.to_bits().saturating_add(DNS_INDEX.into()).into()),
    };
    let is_new = |ip: IpAddr| has_cluster_ip(service, ip) && !old.is_some_and(|old| has_cluster_ip(old, ip));
    if is_new(api) {
        return Some(format!("{api} is the address of the API"));
    }
    (namespace != "kube-system" && is_new(dns)).then(|| format!("{dns} is the address of cluster DNS"))
}

/// Returns whether `ip` is one of the Service's cluster IPs, in any notation.
pub(crate) fn has_cluster_ip(service: &Value, ip: IpAddr) -> bool {
    let all = service.at(&["spec", "clusterIPs"]).and_then(Value::as_array).into_iter().flatten();
    let mut texts = all.filter_map(Value::as_str).chain([service.str_at(&["spec", "clusterIP"])]);
    texts.any(|text| parse_ip_sloppy(text).is_some_and(|parsed| parsed.to_canonical() == ip))
}
