//! Keeps what a node writes from affecting other nodes, where upstream's NodeRestriction allows it.
//!
//! Upstream leaves the pod network, volumes and serving certificates to add-ons. Here they are built in, and act on
//! Nodes and pod statuses. [`admit`] runs before the mutating plugins, and [`departure::restore`] after them.

pub mod addresses;
pub mod departure;
pub mod hold;
#[cfg(test)]
mod tests;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_well_known::names;
use ipnet::IpNet;

use super::{Operation, Request, list};
use crate::node::node_name;

/// The annotation in which the provisioner asks a node to create or remove the directories of volumes.
pub const VOLUME_REQUESTS: &str = names::VOLUME_REQUESTS;
const PROVISIONER_USER: &str = "system:serviceaccount:kube-system:local-path-provisioner";
/// The namespace of the ConfigMaps that record control planes and departed nodes.
pub const RECORDS_NAMESPACE: &str = "kube-system";
/// The pod CIDR of a Node with this label counts as free.
const SIMULATED_LABEL: &str = names::SIMULATED;
/// The API server verifies the kubelets of Nodes with this annotation, and their pods' addresses.
const AGENT_ANNOTATION: &str = names::AGENT;
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// Leaves room for a prefix in the name of a ConfigMap.
const RECORD_NAME_BYTES_MAX: usize = 200;

/// What the checks know of the cluster's configuration.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// The node in the API server's process, which is trusted.
    pub local_node: Option<String>,
    /// The network of the nodes of `up --nodes`, which run on the same machine.
    pub local_nodes_cidr: Option<IpNet>,
    /// Whether nodes are separate machines, so that each address has one owner.
    pub has_exclusive_addresses: bool,
    /// The ranges from which nodes get their pod CIDRs.
    pub cluster_cidrs: Vec<IpNet>,
    /// Whether pods get their addresses from their Node's pod CIDRs. CNI plugins may ignore those.
    pub uses_pod_cidrs: bool,
}

/// Access to the objects that may own what a node claims.
pub trait Owners {
    /// Returns an object of the core group.
    fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value>;
    /// Returns the objects whose JSON contains `text`. An empty namespace stands for all.
    fn mentioning(&self, group: &str, resource: &str, namespace: &str, text: &str) -> Vec<Value>;
    /// Returns the common name in a CertificateSigningRequest.
    fn common_name(&self, request: &Value) -> Option<String>;
}

/// Rejects a write that would affect other nodes. Addresses of others are instead removed from a Node, so that its
/// heartbeats go on and two nodes can swap addresses. Returns a warning for each of those.
pub fn admit(
    request: &Request<'_>,
    object: &mut Value,
    policy: &Policy,
    owners: &dyn Owners,
) -> Result<Vec<String>, Status> {
    let old = request.old.unwrap_or(&Value::Null);
    let is_node = request.is_write() && request.is_or_subresource_of("", "nodes");
    if is_node {
        check_volume_requests(request, object, old)?;
    }
    let Some(name) = node_name(request.user).filter(|name| policy.local_node.as_deref() != Some(*name)) else {
        return Ok(Vec::new());
    };
    let forbidden = |reason: String| request.forbidden(&format!("node {name:?} is not allowed to {reason}"));
    let claims = addresses::Claims { name, policy, owners };
    let is_status = request.subresource == "status";
    let mut warnings = Vec::new();
    // NodeRestriction rejects writes to the objects of other nodes.
    if is_node && request.name == name {
        if !is_status {
            check_spec(object, old).map_err(forbidden)?;
        }
        check_metadata(name, object, old, owners).map_err(forbidden)?;
        if policy.has_exclusive_addresses {
            let sets_status = is_status || request.operation == Operation::Create;
            if sets_status {
                warnings = claims.remove_foreign(object, old);
            }
            claims.check_tunnel(object, old, if sets_status { &*object } else { old }).map_err(forbidden)?;
        }
    } else if policy.has_exclusive_addresses
        && is_status
        && request.is_or_subresource_of("", "pods")
        && old.str_at(&["spec", "nodeName"]) == name
    {
        claims.check_pod(object, old).map_err(forbidden)?;
    }
    Ok(warnings)
}

/// A request can delete a volume's data, which the right to annotate Nodes must not include. Network plugins have it.
fn check_volume_requests(request: &Request<'_>, node: &Value, old: &Value) -> Result<(), Status> {
    let requests = node.annotation(VOLUME_REQUESTS);
    let is_trusted = request.user.username == PROVISIONER_USER || request.user.in_group("system:masters");
    if is_trusted || requests.is_none() || requests == old.annotation(VOLUME_REQUESTS) {
        return Ok(());
    }
    Err(request.forbidden(&format!("only the local-path provisioner may set the annotation {VOLUME_REQUESTS}")))
}

fn check_spec(node: &Value, old: &Value) -> Result<(), String> {
    fn pod_cidrs(node: &Value) -> impl Iterator<Item = &str> {
        let all = list(node, &["spec", "podCIDRs"]).filter_map(Value::as_str);
        all.chain([node.str_at(&["spec", "podCIDR"])]).filter(|cidr| !cidr.is_empty())
    }
    if pod_cidrs(node).any(|cidr| pod_cidrs(old).all(|assigned| assigned != cidr)) {
        return Err("choose its pod CIDR".to_owned());
    }
    if is_cordoned(old) && !is_cordoned(node) {
        return Err("uncordon itself".to_owned());
    }
    Ok(())
}

fn check_metadata(name: &str, node: &Value, old: &Value, owners: &dyn Owners) -> Result<(), String> {
    // It could delete the owner later, such as its CSINode, and have the garbage collector delete the Node.
    if old.is_null() && list(node, &["metadata", "ownerReferences"]).next().is_some() {
        return Err("set ownerReferences".to_owned());
    }
    // They would let it choose the moment at which a Node that has asked to leave disappears.
    if !list(node, &["metadata", "finalizers"]).eq(list(old, &["metadata", "finalizers"])) {
        return Err("modify finalizers".to_owned());
    }
    if node.label(SIMULATED_LABEL) != old.label(SIMULATED_LABEL) {
        return Err(format!("modify the label {SIMULATED_LABEL}"));
    }
    if old.annotation(AGENT_ANNOTATION).is_some() && node.annotation(AGENT_ANNOTATION).is_none() {
        return Err(format!("remove the annotation {AGENT_ANNOTATION}"));
    }
    let changed = node.label(HOSTNAME_LABEL).filter(|new| *new != name && Some(*new) != old.label(HOSTNAME_LABEL));
    match changed.and_then(|hostname| hostname_owner(hostname, owners)) {
        Some(owner) => Err(format!("take the label {HOSTNAME_LABEL} of {owner}")),
        None => Ok(()),
    }
}

/// Pods follow their local volumes to any node with the volume's host name, also after the volume's own Node is gone.
fn hostname_owner(hostname: &str, owners: &dyn Owners) -> Option<String> {
    let quoted = format!("\"{hostname}\"");
    let has_name = |node: &&Value| node.name() == hostname || node.label(HOSTNAME_LABEL) == Some(hostname);
    if let Some(node) = owners.mentioning("", "nodes", "", &quoted).iter().find(has_name) {
        return Some(format!("node {}", node.name()));
    }
    let selects = |volume: &&Value| {
        let terms = list(volume, &["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
        terms.flat_map(|term| list(term, &["matchExpressions"])).any(|expression| {
            expression.str_at(&["key"]) == HOSTNAME_LABEL
                && list(expression, &["values"]).any(|value| value.as_str() == Some(hostname))
        })
    };
    let volumes = owners.mentioning("", "persistentvolumes", "", &quoted);
    volumes.iter().find(selects).map(|volume| format!("PersistentVolume {}", volume.name()))
}

fn is_cordoned(node: &Value) -> bool {
    node.at(&["spec", "unschedulable"]) == Some(&Value::Bool(true))
}

/// Returns the name of a ConfigMap about a node.
fn record_name(prefix: &str, node: &str) -> String {
    if node.len() <= RECORD_NAME_BYTES_MAX {
        return format!("{prefix}-{node}");
    }
    format!("{prefix}-{:016x}", coracle_api_meta::fnv::hash64(&[node.as_bytes()]))
}
