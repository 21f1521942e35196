//! Holds a worker whose Node a user has deleted. Its certificate stays valid, so it can register again, but it is then
//! cordoned and gets no credentials until a user uncordons it.
//!
//! Only the [`record`] decides, which no node can write. The cordon and the annotation of the Node follow from it.

use std::net::IpAddr;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_json::json;
use coracle_well_known::names;

use super::departure::{RECORD_LABEL, UID_KEY, has_joined_since};
use super::{Owners, Policy, RECORDS_NAMESPACE, SIMULATED_LABEL, is_cordoned};
use crate::node::node_name;

/// The annotation of a held Node. Its value is the time of the deletion.
pub const ANNOTATION: &str = names::DEPARTED_NODE;
/// What the names of the records start with.
pub const RECORD_PREFIX: &str = "coracle-deleted";
/// Most machines never come back. Beyond this number, the oldest record without a Node is deleted.
pub const RECORDS_MAX: usize = 1000;
const RECORD_LABEL_VALUE: &str = "deleted";
/// Not the key of a departure's record, which release 0.3.0 deletes once its node is back.
const NODE_KEY: &str = "node";
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The client that writes or deletes a Node.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    /// Its identity.
    pub user: &'a UserInfo,
    /// `None` for a component in the API server's process.
    pub address: Option<IpAddr>,
}

/// Returns the name of a node's record in [`RECORDS_NAMESPACE`].
#[must_use]
pub fn record_name(node: &str) -> String {
    super::record_name(RECORD_PREFIX, node)
}

/// Returns the ConfigMap to store with the deletion of a Node, or `None` if the node may simply come back.
#[must_use]
pub fn record(caller: Caller<'_>, node: &Value, earlier: Option<&Value>, policy: &Policy) -> Option<Value> {
    let is_by_user = caller.address.is_some() && node_name(caller.user).is_none() && !is_cloud_controller(caller.user);
    // A node can set neither label.
    let is_worker = [CONTROL_PLANE_LABEL, SIMULATED_LABEL].iter().all(|key| node.label(key).is_none())
        && policy.local_node.as_deref() != Some(node.name());
    if !is_by_user || !is_worker {
        return None;
    }

    // A held Node stays held while it waits for its finalizers.
    let uid = earlier.map_or(node.uid(), |earlier| earlier.str_at(&["data", UID_KEY]));
    Some(json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": record_name(node.name()), "namespace": RECORDS_NAMESPACE,
            "labels": {RECORD_LABEL: RECORD_LABEL_VALUE}},
        "data": {NODE_KEY: node.name(), UID_KEY: uid}}))
}

/// Returns the name of the node, if the ConfigMap is a record.
#[must_use]
pub fn node_of(record: &Value) -> Option<&str> {
    (record.label(RECORD_LABEL) == Some(RECORD_LABEL_VALUE)).then(|| record.str_at(&["data", NODE_KEY]))
}

/// Returns whether the record holds this Node. The deleted one keeps its credentials while a finalizer drains it.
#[must_use]
pub fn holds(record: &Value, node: &Value) -> bool {
    node_of(record).is_some() && record.str_at(&["data", UID_KEY]) != node.uid()
}

/// Returns whether the hold ends because of who creates the Node.
#[must_use]
pub fn ends_with_create(caller: Caller<'_>, record: &Value, policy: &Policy, owners: &dyn Owners) -> bool {
    let Some((name, address)) = node_name(caller.user).zip(caller.address) else { return true };
    let is_local = policy.local_nodes_cidr.is_some_and(|cidr| cidr.contains(&address.to_canonical()));
    is_local || (node_of(record) == Some(name) && has_joined_since(name, record, owners))
}

/// Returns whether the hold ends with an update of the Node.
#[must_use]
pub fn ends_with_update(caller: Caller<'_>, node: &Value, old: &Value) -> bool {
    node_name(caller.user).is_none() && is_cordoned(old) && !is_cordoned(node)
}

/// Cordons and annotates a Node that `record` holds. Without a record, removes the annotation.
pub fn mark(node: &mut Value, record: Option<&Value>) {
    if let Some(record) = record {
        node["spec"]["unschedulable"] = true.into();
        node["metadata"]["annotations"][ANNOTATION] = record.meta_str("creationTimestamp").into();
    } else if node.annotation(ANNOTATION).is_some()
        && let Some(annotations) = node["metadata"]["annotations"].as_object_mut()
    {
        annotations.shift_remove(ANNOTATION);
        if annotations.is_empty() {
            node.remove_meta("annotations");
        }
    }
}

/// Recognizes the usual identities of cloud controller managers, which delete the Nodes of machines that are gone.
fn is_cloud_controller(user: &UserInfo) -> bool {
    match user.username.strip_prefix("system:serviceaccount:kube-system:") {
        Some(account) => account == "node-controller" || account.ends_with("cloud-controller-manager"),
        None => matches!(&*user.username, "coracle:cloud-controller-manager" | "system:cloud-controller-manager"),
    }
}
