//! What an agent may do beyond the permissions of its kubelet.

use coracle_api_meta::Value;
use coracle_json::json;

use crate::clients::LOCAL_AGENT_GROUP;

const RBAC: &str = "rbac.authorization.k8s.io";
const AGENT_ROLE: &str = "coracle:node-agent";

/// API group and resources that every agent, a worker's included, may list and watch in the whole cluster.
const AGENT_READS: &[(&str, &[&str])] = &[
    ("", &["namespaces", "nodes", "services"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("networking.k8s.io", &["servicecidrs"]),
];

/// The ConfigMaps in `kube-system` that every agent may read.
const AGENT_CONFIG_MAPS: &[&str] = &["coracle-config", "coracle-bgp"];

/// Returns the agents' role and its binding to the agent of this process.
pub(super) fn local_agent() -> [Value; 2] {
    [agent_role(), cluster_role_binding("coracle:local-agent", AGENT_ROLE, LOCAL_AGENT_GROUP)]
}

fn agent_role() -> Value {
    let reads = AGENT_READS
        .iter()
        .map(|(group, resources)| json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]}));
    let config_maps = json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": AGENT_CONFIG_MAPS,
        "verbs": ["get", "list", "watch"]});
    cluster_role(AGENT_ROLE, reads.chain([config_maps]).collect())
}

fn cluster_role(name: &str, rules: Vec<Value>) -> Value {
    json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules})
}

fn cluster_role_binding(name: &str, role: &str, group: &str) -> Value {
    json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": group}]})
}
