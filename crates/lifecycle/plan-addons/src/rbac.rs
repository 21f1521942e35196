//! What an agent may do beyond the permissions of its kubelet.

use coracle_api_meta::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_routes::Ledger;

use crate::config_maps::{KUBEADM, KUBELET, SETTINGS};
use crate::difference::managers;
use crate::key::{BINDING, CLUSTER_BINDING, CLUSTER_ROLE, POLICY, POLICY_BINDING, RBAC, ROLE, SYSTEM};
use crate::view::{Read, View};
use crate::{Action, Cluster, FIELD_MANAGER, Key};

/// The group of an agent that runs in the API server's process.
pub const LOCAL_AGENT_GROUP: &str = "system:coracle:local-agent";
/// The ClusterRole of all agents.
pub const AGENT_ROLE: &str = "coracle:node-agent";

const JOIN_ROLE: &str = "coracle:join";
const CONFIG_ROLE: &str = "coracle:kubeadm-config";
const NODES: &str = "system:nodes";
/// Source: `AutoUpdateAnnotationKey`.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// Writes the lists that also hold a user's entries, so that the next start does not take those for its own.
const MERGING_MANAGER: &str = "coracle-addons-merge";

/// API group and resources that every agent, a worker's included, may list and watch in the whole cluster.
const AGENT_READS: &[(&str, &[&str])] = &[
    ("", &["namespaces", "nodes", "pods", "services"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("networking.k8s.io", &["ingressclasses", "ingresses", "networkpolicies", "servicecidrs"]),
    (
        "gateway.networking.k8s.io",
        &[
            "backendtlspolicies",
            "gatewayclasses",
            "gateways",
            "grpcroutes",
            "httproutes",
            "referencegrants",
            "tlsroutes",
        ],
    ),
];

/// The ConfigMaps in `kube-system` that every agent may read.
const AGENT_CONFIG_MAPS: &[&str] = &[SETTINGS, "coracle-bgp", Ledger::NAME, "kube-dns"];

pub(crate) fn roles(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let mut objects = Vec::new();
    if cluster.has_local_agent || cluster.workers.is_some() {
        objects.extend(agents());
    }
    if cluster.has_local_agent {
        objects.push(cluster_binding("coracle:local-agent", AGENT_ROLE, LOCAL_AGENT_GROUP));
    }
    if let Some(settings) = &cluster.workers {
        objects.extend(workers(settings.bootstrap_group));
    }

    for (key, desired) in objects {
        let Ok(current) = view.get(&key) else { continue };
        let is_starting = view.is_starting(&key);
        view.provide(&key, FIELD_MANAGER, current, &desired);
        if let Some(current) = current.filter(|current| current.annotation(AUTOUPDATE).unwrap_or_default() != "false") {
            repair(view, &key, current, &desired, is_starting);
        }
    }
    Ok(())
}

/// Deletes the rights that earlier releases gave.
pub(crate) fn former_roles(_: &Cluster, view: &mut View<'_>) -> Read<()> {
    let mut retire = |resources: [crate::Resource; 2], name: &str| {
        resources.map(|resource| view.retire(&resource.named("", name), |_| true)) == [true; 2]
    };

    // Nodes could read the TLS Secrets of a namespace.
    retire([BINDING, ROLE], "coracle:ingress-tls");
    // Neither Coracle nor upstream has this controller.
    retire([CLUSTER_BINDING, CLUSTER_ROLE], "system:controller:service-ca-cert-publisher");
    // Nodes could write PVs and delete their Nodes. The policy restricts what the role allows, so it goes after it.
    if retire([CLUSTER_BINDING, CLUSTER_ROLE], "coracle:worker") {
        retire([POLICY_BINDING, POLICY], "coracle-node-volumes");
    }
    Ok(())
}

/// Adds the rules or subjects that are missing, as kube-apiserver does for its default roles.
fn repair(view: &mut View<'_>, key: &Key, current: &Value, desired: &Value, is_starting: bool) {
    // The field is immutable.
    if current["roleRef"] != desired["roleRef"] {
        return view.delete(key, current);
    }

    let field = if desired["roleRef"].is_null() { "rules" } else { "subjects" };
    let is_own = managers(current, &[&format!("f:{field}")]).iter().all(|manager| *manager == FIELD_MANAGER);
    let present = current[field].items();
    let wanted = desired[field].items();

    // A start drops what only another release has granted.
    let mut entries = if is_own && is_starting { Vec::new() } else { present.to_vec() };
    for entry in wanted {
        if !entries.contains(entry) {
            entries.push(entry.clone());
        }
    }
    if entries != present {
        let manager = if is_own { FIELD_MANAGER } else { MERGING_MANAGER };
        view.write(key, manager, current, Action::Patch(json!({(field): entries})));
    }
}

fn agents() -> Vec<(Key, Value)> {
    let reads = AGENT_READS
        .iter()
        .map(|(group, resources)| json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]}));
    let [role, binding] = config_map_reader(AGENT_ROLE, AGENT_CONFIG_MAPS, &["get", "list", "watch"], NODES);
    vec![role, binding, cluster_role(AGENT_ROLE, reads.collect())]
}

/// Returns the objects that authorize joining machines and workers.
fn workers(bootstrap_group: &str) -> Vec<(Key, Value)> {
    let mut objects = vec![cluster_binding(AGENT_ROLE, AGENT_ROLE, NODES)];
    objects.extend(config_map_reader(JOIN_ROLE, &[SETTINGS, KUBEADM, KUBELET], &["get"], bootstrap_group));
    // `kubeadm upgrade node` reads these with the node's certificate.
    objects.extend(config_map_reader(CONFIG_ROLE, &[KUBEADM, KUBELET], &["get"], NODES));
    objects.push(cluster_role(JOIN_ROLE, vec![json!({"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]})]));
    objects.push(cluster_binding(JOIN_ROLE, JOIN_ROLE, bootstrap_group));
    objects
}

/// Returns a Role and its binding in `kube-system`. A ClusterRole would open the ConfigMaps of these names everywhere.
fn config_map_reader(name: &str, config_maps: &[&str], verbs: &[&str], group: &str) -> [(Key, Value); 2] {
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": config_maps, "verbs": verbs});
    [(ROLE.named(SYSTEM, name), json!({"rules": [rule]})), (BINDING.named(SYSTEM, name), binding("Role", name, group))]
}

fn cluster_role(name: &str, rules: Vec<Value>) -> (Key, Value) {
    (CLUSTER_ROLE.named("", name), json!({"rules": rules}))
}

fn cluster_binding(name: &str, role: &str, group: &str) -> (Key, Value) {
    (CLUSTER_BINDING.named("", name), binding("ClusterRole", role, group))
}

fn binding(role_kind: &str, role: &str, group: &str) -> Value {
    json!({"roleRef": {"apiGroup": RBAC, "kind": role_kind, "name": role},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": group}]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_role_reaches_secrets_or_arbitrary_config_maps() {
        let objects = [agents(), workers("tokens")].concat();
        let rules: Vec<&Value> =
            objects.iter().filter_map(|(_, object)| object["rules"].as_array()).flatten().collect();
        assert!(!rules.is_empty());
        for rule in rules {
            let has = |name: &str| {
                rule["resources"].as_array().into_iter().flatten().any(|resource| resource.as_str() == Some(name))
            };
            assert!(!has("secrets") && !has("*"), "{rule}");
            assert!(
                !has("configmaps") || rule["resourceNames"].as_array().is_some_and(|names| !names.is_empty()),
                "{rule}"
            );
        }
    }
}
