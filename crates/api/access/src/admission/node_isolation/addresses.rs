//! Decides whose an address is. It belongs to the Node that lists it, Ready or not, until that one gives it up.
//!
//! Routes, endpoints, load balancers and serving certificates are all derived from the addresses that pass here.

use std::net::IpAddr;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;
use coracle_well_known::names;
use ipnet::IpNet;

use super::{AGENT_ANNOTATION, Owners, Policy, RECORDS_NAMESPACE, SIMULATED_LABEL, record_name};
use crate::admission::list;

/// The label of the ConfigMaps in which control planes record the names of their API servers.
pub const SERVER_RECORD_LABEL: &str = names::API_SERVER;
/// The key of those names, which are DNS names and IP addresses, separated by commas.
pub const SERVER_NAMES_KEY: &str = "names";
/// Each new address costs a search of all Nodes and Services.
const ADDRESSES_MAX: usize = 256;
/// The annotations of a tunnel's address and data, for IPv4 and IPv6.
const TUNNEL_ANNOTATIONS: [(&str, &str); 2] = [
    ("flannel.alpha.coreos.com/public-ip", "flannel.alpha.coreos.com/backend-data"),
    ("flannel.alpha.coreos.com/public-ipv6", "flannel.alpha.coreos.com/backend-v6-data"),
];
/// The reason of a condition of Services whose addresses are from `--load-balancer-range`.
const FROM_RANGE: &str = "AddressFromRange";

/// Returns the ConfigMap that reserves the names in a control plane's serving certificate, also while it is stopped.
#[must_use]
pub fn server_record(node: &str, names: &[String]) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": record_name("coracle-api-server", node), "namespace": RECORDS_NAMESPACE,
            "labels": {SERVER_RECORD_LABEL: "true"}},
        "data": {SERVER_NAMES_KEY: names.join(",")}})
}

/// The checks of what one node claims.
pub(super) struct Claims<'a> {
    pub name: &'a str,
    pub policy: &'a Policy,
    pub owners: &'a dyn Owners,
}

impl Claims<'_> {
    /// Removes the new addresses that belong to others from the Node's status, and returns a warning for each.
    pub fn remove_foreign(&self, node: &mut Value, old: &Value) -> Vec<String> {
        let mut kept = Vec::new();
        let mut warnings = Vec::new();
        for (index, entry) in list(node, &["status", "addresses"]).enumerate() {
            if index == ADDRESSES_MAX {
                warnings.push(format!("only the first {ADDRESSES_MAX} addresses of a node are stored"));
                break;
            }
            let text = entry.str_at(&["address"]);
            let is_ip = entry.str_at(&["type"]).ends_with("IP") || text.parse::<IpAddr>().is_ok();
            let is_new = list(old, &["status", "addresses"]).all(|known| known != entry);
            match (is_ip && is_new).then(|| self.node_address_problem(text)).flatten() {
                Some(problem) => warnings.push(format!("the address {text:.64} is not stored: it {problem}")),
                None => kept.push(entry.clone()),
            }
        }
        if !warnings.is_empty() {
            node["status"]["addresses"] = kept.into();
        }
        warnings
    }

    /// A tunnel ends at an address in the status of `listing`, and has a key of its own.
    pub(super) fn check_tunnel(&self, node: &Value, old: &Value, listing: &Value) -> Result<(), String> {
        let changed = |key: &str| node.annotation(key).filter(|new| Some(*new) != old.annotation(key));
        for (address_key, data_key) in TUNNEL_ANNOTATIONS {
            if changed(address_key).is_some_and(|address| !lists(listing, address)) {
                return Err(format!("set {address_key} to an address that is not in its status"));
            }
            let Some(key) = changed(data_key).and_then(public_key) else { continue };
            let has_key = |other: &&Value| {
                let mut data = TUNNEL_ANNOTATIONS.iter().filter_map(|(_, data_key)| other.annotation(data_key));
                other.name() != self.name && data.any(|data| public_key(data).as_ref() == Some(&key))
            };
            if let Some(other) = self.owners.mentioning("", "nodes", "", &key).iter().find(has_key) {
                return Err(format!("publish the WireGuard key of node {}", other.name()));
            }
        }
        Ok(())
    }

    /// A pod's address becomes an endpoint of Services, and its identity in NetworkPolicies.
    pub(super) fn check_pod(&self, pod: &Value, old: &Value) -> Result<(), String> {
        let mut added: Vec<&str> = pod_ips(pod).filter(|ip| pod_ips(old).all(|known| known != *ip)).collect();
        added.dedup();
        if added.is_empty() {
            return Ok(());
        }
        // `podIP`, and one of each family in `podIPs`.
        if added.len() > 3 {
            return Err("give a pod more than one address of an IP family".to_owned());
        }
        let node = self.owners.get("nodes", "", self.name).unwrap_or_default();
        if node.label(SIMULATED_LABEL).is_some() {
            return Ok(());
        }
        for text in added.into_iter().filter(|text| !lists(&node, text)) {
            if let Some(problem) = self.pod_address_problem(text, &node) {
                return Err(format!("give a pod the address {text:.64}, which {problem}"));
            }
        }
        Ok(())
    }

    fn node_address_problem(&self, text: &str) -> Option<String> {
        let Some(ip) = parse_unicast(text) else { return Some(NOT_UNICAST.to_owned()) };
        match self.policy.cluster_cidrs.iter().find(|cidr| cidr.contains(&ip)) {
            Some(cidr) => Some(format!("belongs to the pod network {cidr}")),
            None => self.owner(ip),
        }
    }

    fn pod_address_problem(&self, text: &str, node: &Value) -> Option<String> {
        let Some(ip) = parse_unicast(text) else { return Some(NOT_UNICAST.to_owned()) };
        if is_in_pod_cidr(node, ip) {
            return None;
        }
        if !self.policy.uses_pod_cidrs {
            return self.owner(ip);
        }
        if node.annotation(AGENT_ANNOTATION).is_some() {
            return Some("is neither the node's nor in its pod CIDR".to_owned());
        }
        // Another kubelet has a network plugin of its own.
        let nodes = self.owners.mentioning("", "nodes", "", "\"podCIDR");
        let other = nodes.iter().find(|other| is_in_pod_cidr(other, ip));
        other.map(|other| format!("belongs to the pods of node {}", other.name())).or_else(|| self.owner(ip))
    }

    /// Names the other node, the API server or the Service that has the address.
    fn owner(&self, ip: IpAddr) -> Option<String> {
        let text = ip.to_string();
        let owners = self.owners;
        let quoted = format!("\"{text}\"");
        let is_other = |other: &&Value| other.name() != self.name && lists(other, &text);
        if let Some(other) = owners.mentioning("", "nodes", "", &quoted).iter().find(is_other) {
            return Some(format!("belongs to node {}; delete that Node if its machine is gone", other.name()));
        }
        let is_server = |record: &&Value| {
            record.label(SERVER_RECORD_LABEL).is_some()
                && record.str_at(&["data", SERVER_NAMES_KEY]).split(',').any(|name| name == text)
        };
        if let Some(record) = owners.mentioning("", "configmaps", RECORDS_NAMESPACE, &text).iter().find(is_server) {
            return Some(format!("belongs to an API server, says ConfigMap {RECORDS_NAMESPACE}/{}", record.name()));
        }
        let ranges = owners.mentioning("networking.k8s.io", "servicecidrs", "", "");
        if ranges.iter().any(|range| is_in(list(range, &["spec", "cidrs"]), ip)) {
            return Some("belongs to the Service network".to_owned());
        }
        let is_balancer = |service: &&Value| {
            list(service, &["status", "conditions"]).any(|condition| condition.str_at(&["reason"]) == FROM_RANGE)
                && list(service, &["status", "loadBalancer", "ingress"]).any(|entry| entry.str_at(&["ip"]) == text)
        };
        let services = owners.mentioning("", "services", "", &quoted);
        let service = services.iter().find(is_balancer)?;
        Some(format!("belongs to Service {}/{}", service.namespace(), service.name()))
    }
}

const NOT_UNICAST: &str = "is no global unicast address in its usual notation";

/// Other notations, such as `::ffff:192.0.2.1`, would escape the search for the owner.
fn parse_unicast(text: &str) -> Option<IpAddr> {
    let ip = text.parse::<IpAddr>().ok().filter(|ip| ip.to_canonical().to_string() == text)?;
    let is_link_scoped = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    (!is_link_scoped && !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast()).then_some(ip)
}

fn lists(node: &Value, address: &str) -> bool {
    list(node, &["status", "addresses"]).any(|entry| entry.str_at(&["address"]) == address)
}

fn pod_ips(pod: &Value) -> impl Iterator<Item = &str> {
    let all = list(pod, &["status", "podIPs"]).map(|entry| entry.str_at(&["ip"]));
    std::iter::once(pod.str_at(&["status", "podIP"])).chain(all).filter(|ip| !ip.is_empty())
}

fn is_in_pod_cidr(node: &Value, ip: IpAddr) -> bool {
    is_in(list(node, &["spec", "podCIDRs"]).chain(node.at(&["spec", "podCIDR"])), ip)
}

fn is_in<'a>(cidrs: impl Iterator<Item = &'a Value>, ip: IpAddr) -> bool {
    cidrs.filter_map(|cidr| cidr.as_str()?.parse::<IpNet>().ok()).any(|cidr| cidr.contains(&ip))
}

fn public_key(data: &str) -> Option<String> {
    let data: Value = coracle_json::from_slice(data.as_bytes()).ok()?;
    data.get("PublicKey")?.as_str().map(str::to_owned)
}
