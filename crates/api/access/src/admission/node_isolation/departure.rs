//! What a Node that has asked to leave gets back if it registers again.
//!
//! Its certificate stays valid, so leaving would otherwise rid it of its taints. The control plane stores a [`record`]
//! before it deletes the Node. Only a new certificate that the node did not request itself, as in a join with a token,
//! makes it a new node.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Value};
use coracle_json::json;
use coracle_well_known::names;

use super::{Owners, RECORDS_NAMESPACE, is_cordoned};
use crate::admission::{Request, STEPS_PER_ITEM, is_restricted_node_label, list};
use crate::node::node_name;

/// The label of the records.
pub const RECORD_LABEL: &str = names::DEPARTED_NODE;
/// The key of the Node's name in a record.
pub const NAME_KEY: &str = "name";
/// The key of the Node's UID in a record.
pub const UID_KEY: &str = "uid";
/// The key of the taints, the cordon and the labels, as a JSON object.
const KEPT_KEY: &str = "kept";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The controllers derive these from the Node itself.
const DERIVED_TAINTS: [&str; 7] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/unreachable",
    "node.kubernetes.io/unschedulable",
    "node.kubernetes.io/memory-pressure",
    "node.kubernetes.io/disk-pressure",
    "node.kubernetes.io/pid-pressure",
    "node.kubernetes.io/network-unavailable",
];

/// Returns the name of a node's record in [`RECORDS_NAMESPACE`].
#[must_use]
pub fn record_name(node: &str) -> String {
    super::record_name("coracle-departed", node)
}

/// Returns a ConfigMap with what the node could not remove from its Node, or `None` if there is nothing of the kind.
#[must_use]
pub fn record(node: &Value) -> Option<Value> {
    let taints = list(node, &["spec", "taints"]).filter(|taint| !DERIVED_TAINTS.contains(&taint.str_at(&["key"])));
    let taints: Vec<Value> = taints.cloned().collect();
    let mut labels = Map::new();
    for (key, value) in node.labels().into_iter().flatten().filter(|(key, _)| is_restricted_node_label(key)) {
        labels.insert(key.clone(), value.clone());
    }
    if taints.is_empty() && labels.is_empty() && !is_cordoned(node) {
        return None;
    }
    let kept = json!({"metadata": {"labels": Value::Object(labels)},
        "spec": {"taints": taints, "unschedulable": is_cordoned(node)}});
    Some(json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": record_name(node.name()), "namespace": RECORDS_NAMESPACE, "labels": {RECORD_LABEL: "true"}},
        "data": {NAME_KEY: node.name(), UID_KEY: node.uid(), KEPT_KEY: kept.to_string()}}))
}

/// Puts the content of its record into the Node that a node registers.
pub fn restore(request: &Request<'_>, node: &mut Value, owners: &dyn Owners) {
    let Some(name) = node_name(request.user).filter(|_| request.is_create("", "nodes")) else { return };
    let record = owners.get("configmaps", RECORDS_NAMESPACE, &record_name(name));
    let Some(record) = record.filter(|record| !has_joined_since(name, record, owners)) else { return };
    let kept: Value = coracle_json::from_slice(record.str_at(&["data", KEPT_KEY]).as_bytes()).unwrap_or_default();
    let is_replaced = |taint: &Value| {
        list(&kept, &["spec", "taints"]).any(|other| other["key"] == taint["key"] && other["effect"] == taint["effect"])
    };
    let count = |object: &Value| list(object, &["spec", "taints"]).count();
    coracle_budget::spend(count(node) * count(&kept) * STEPS_PER_ITEM);
    let own = list(node, &["spec", "taints"]).filter(|taint| !is_replaced(taint));
    let taints: Vec<Value> = own.chain(list(&kept, &["spec", "taints"])).cloned().collect();
    if !taints.is_empty() {
        node["spec"]["taints"] = taints.into();
    }
    if is_cordoned(&kept) {
        node["spec"]["unschedulable"] = true.into();
    }
    for (key, value) in kept.labels().into_iter().flatten() {
        node["metadata"]["labels"][key.as_str()] = value.clone();
    }
}

/// Nodes cannot update requests, so the version of an issued one tells when it was signed.
pub(super) fn has_joined_since(name: &str, record: &Value, owners: &dyn Owners) -> bool {
    let version = |object: &Value| object.resource_version().parse::<u64>().ok();
    let user = format!("system:node:{name}");
    owners.mentioning("certificates.k8s.io", "certificatesigningrequests", "", CLIENT_SIGNER).iter().any(|request| {
        version(request) > version(record)
            && request.str_at(&["spec", "signerName"]) == CLIENT_SIGNER
            && request.str_at(&["spec", "username"]) != user
            && !request.str_at(&["status", "certificate"]).is_empty()
            && owners.common_name(request).as_ref() == Some(&user)
    })
}
