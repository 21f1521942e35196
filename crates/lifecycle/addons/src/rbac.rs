//! What an agent may do beyond the permissions of its kubelet.

use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DeleteParams, DynamicApi};
use coracle_join::tokens::BOOTSTRAP_GROUP;
use coracle_json::json;

use crate::workers::JOIN_CONFIG_MAPS;
use crate::{LOCAL_AGENT_GROUP, RETRY_DELAY};

const RBAC: &str = "rbac.authorization.k8s.io";
const AGENT_ROLE: &str = "coracle:node-agent";
const JOIN_ROLE: &str = "coracle:join";
const CONFIG_ROLE: &str = "coracle:kubeadm-config";
const NODES: &str = "system:nodes";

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
const AGENT_CONFIG_MAPS: &[&str] =
    &[coracle_instance::cluster_network::CONFIG_MAP, "coracle-bgp", "coracle-ingress", coracle_dns::CONFIG_MAP];

/// Returns the objects that authorize the agent of this process.
pub(crate) fn local_agent() -> Vec<Value> {
    let mut objects = agent_roles();
    objects.push(cluster_role_binding("coracle:local-agent", AGENT_ROLE, LOCAL_AGENT_GROUP));
    objects
}

/// Returns the objects that authorize joining machines and workers.
pub(crate) fn workers() -> Vec<Value> {
    let mut objects = agent_roles();
    objects.push(cluster_role_binding(AGENT_ROLE, AGENT_ROLE, NODES));
    objects.extend(config_map_reader(JOIN_ROLE, &JOIN_CONFIG_MAPS, &["get"], BOOTSTRAP_GROUP));
    // `kubeadm upgrade node` reads these with the node's certificate.
    objects.extend(config_map_reader(CONFIG_ROLE, &["kubeadm-config", "kubelet-config"], &["get"], NODES));
    objects.push(cluster_role(JOIN_ROLE, vec![json!({"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]})]));
    objects.push(cluster_role_binding(JOIN_ROLE, JOIN_ROLE, BOOTSTRAP_GROUP));
    objects
}

/// Deletes the objects through which release 0.2.0 let nodes write PVs and delete their Nodes, and its role for a
/// controller that neither Coracle nor upstream has.
pub(crate) async fn revoke_former_rights(admin: Client) {
    const ADMISSION: &str = "admissionregistration.k8s.io";
    // The policy restricts what the role allows, so it goes after it.
    for (group, resource, name) in [
        (RBAC, "clusterrolebindings", "coracle:worker"),
        (RBAC, "clusterroles", "coracle:worker"),
        (ADMISSION, "validatingadmissionpolicybindings", "coracle-node-volumes"),
        (ADMISSION, "validatingadmissionpolicies", "coracle-node-volumes"),
        (RBAC, "clusterrolebindings", "system:controller:service-ca-cert-publisher"),
        (RBAC, "clusterroles", "system:controller:service-ca-cert-publisher"),
    ] {
        let api = DynamicApi::all(&admin, &Gvr::new(group, "v1", resource));
        // An admission webhook may reject this until pods are running.
        while let Some(error) =
            api.delete(name, &DeleteParams::default()).await.err().filter(|error| !error.is_not_found())
        {
            tracing::warn!(%error, "failed to delete {resource} {name}, which an earlier release created");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// The Role comes first, because the ClusterRole of release 0.2.0 included its rule.
fn agent_roles() -> Vec<Value> {
    let reads = AGENT_READS
        .iter()
        .map(|(group, resources)| json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]}));
    let [role, binding] = config_map_reader(AGENT_ROLE, AGENT_CONFIG_MAPS, &["get", "list", "watch"], NODES);
    vec![role, binding, cluster_role(AGENT_ROLE, reads.collect())]
}

/// Returns a Role and its binding in `kube-system`. A ClusterRole would open the ConfigMaps of these names everywhere.
fn config_map_reader(name: &str, config_maps: &[&str], verbs: &[&str], group: &str) -> [Value; 2] {
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": config_maps, "verbs": verbs});
    let mut role = cluster_role(name, vec![rule]);
    let mut binding = cluster_role_binding(name, name, group);
    for (object, kind) in [(&mut role, "Role"), (&mut binding, "RoleBinding")] {
        object["kind"] = kind.into();
        object["metadata"]["namespace"] = "kube-system".into();
    }
    binding["roleRef"]["kind"] = "Role".into();
    [role, binding]
}

fn cluster_role(name: &str, rules: Vec<Value>) -> Value {
    json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules})
}

fn cluster_role_binding(name: &str, role: &str, group: &str) -> Value {
    json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": group}]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_role_reaches_secrets_or_arbitrary_config_maps() {
        let objects = [workers(), local_agent()].concat();
        let rules: Vec<&Value> = objects.iter().filter_map(|object| object["rules"].as_array()).flatten().collect();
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
