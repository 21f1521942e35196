//! What an agent may do beyond the permissions of its kubelet.

use coracle_api_meta::Value;
use coracle_join::tokens::BOOTSTRAP_GROUP;
use coracle_json::json;

use crate::LOCAL_AGENT_GROUP;
use crate::workers::JOIN_CONFIG_MAPS;

const RBAC: &str = "rbac.authorization.k8s.io";
const AGENT_ROLE: &str = "coracle:node-agent";

/// API group and resources that every agent, a worker's included, may list and watch in the whole cluster.
const AGENT_READS: &[(&str, &[&str])] = &[
    ("", &["namespaces", "nodes", "pods", "services"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("networking.k8s.io", &["ingressclasses", "ingresses", "networkpolicies", "servicecidrs"]),
];

/// The ConfigMaps in `kube-system` that every agent may read.
const AGENT_CONFIG_MAPS: &[&str] =
    &[coracle_instance::cluster_network::CONFIG_MAP, "coracle-bgp", coracle_dns::CONFIG_MAP];

/// Returns the agents' role and its binding to the agent of this process.
pub(crate) fn local_agent() -> [Value; 2] {
    [agent_role(), cluster_role_binding("coracle:local-agent", AGENT_ROLE, LOCAL_AGENT_GROUP)]
}

/// Returns the objects that authorize joining machines and workers, restrictions first.
pub fn workers() -> Vec<Value> {
    const NODES: &str = "system:nodes";
    let rule = |group: &str, resources: &[&str], verbs: &[&str]| json!({"apiGroups": [group], "resources": resources, "verbs": verbs});
    let worker = vec![
        rule("", &["persistentvolumeclaims"], &["get", "list", "watch"]),
        rule("storage.k8s.io", &["storageclasses"], &["list", "watch"]),
        // The admission policy limits these to the node's own volumes.
        rule("", &["persistentvolumes"], &["create", "delete", "list", "patch", "watch"]),
        rule("", &["persistentvolumes/status"], &["patch"]),
        // NodeRestriction limits this to the node itself, which leaves on `coracle reset`.
        rule("", &["nodes"], &["delete"]),
    ];
    let settings =
        json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": JOIN_CONFIG_MAPS, "verbs": ["get"]});
    let mut objects = Vec::from(own_volumes_policy());
    objects.extend([
        agent_role(),
        cluster_role_binding(AGENT_ROLE, AGENT_ROLE, NODES),
        cluster_role("coracle:worker", worker),
        cluster_role_binding("coracle:worker", "coracle:worker", NODES),
        cluster_role("coracle:join", vec![settings, rule("", &["nodes"], &["get"])]),
        cluster_role_binding("coracle:join", "coracle:join", BOOTSTRAP_GROUP),
    ]);
    objects
}

/// Lets a node write only `local` PVs that are bound to itself. Others could expose any path or Secret to it.
fn own_volumes_policy() -> [Value; 2] {
    const NAME: &str = "coracle-node-volumes";
    const API_VERSION: &str = "admissionregistration.k8s.io/v1";
    let is_own = |volume: &str| {
        format!(
            "{volume} == null || (has({volume}.spec.local) && {volume}.spec.nodeAffinity.required.nodeSelectorTerms.all(term, \
             has(term.matchExpressions) && term.matchExpressions.exists(e, e.key == 'kubernetes.io/hostname' && \
             e.operator == 'In' && e.values.all(name, 'system:node:' + name == request.userInfo.username))))"
        )
    };
    let validations = ["object", "oldObject"]
        .map(|volume| json!({"expression": is_own(volume), "reason": "Forbidden", "message": "a node may only write its own local volumes"}));
    let policy = json!({"apiVersion": API_VERSION, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": NAME}, "spec": {
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"],
            "resources": ["persistentvolumes", "persistentvolumes/status"], "operations": ["CREATE", "UPDATE", "DELETE"]}]},
        "matchConditions": [{"name": "nodes", "expression": "'system:nodes' in request.userInfo.groups"}],
        "validations": validations,
    }});
    let binding = json!({"apiVersion": API_VERSION, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": NAME},
        "spec": {"policyName": NAME, "validationActions": ["Deny"]}});
    [policy, binding]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_are_restricted_before_they_get_any_right() {
        let objects = workers();
        let kinds: Vec<&str> = objects.iter().filter_map(|object| object["kind"].as_str()).collect();
        assert_eq!(kinds[..2], ["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"]);
    }

    #[test]
    fn no_role_reaches_secrets_or_arbitrary_config_maps() {
        let objects = [workers(), local_agent().to_vec()].concat();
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
