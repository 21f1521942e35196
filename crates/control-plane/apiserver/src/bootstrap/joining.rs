//! What nodes need to join with a bootstrap token: where the cluster is and whom to trust, and the right to ask for a
//! certificate. Source: `kubeadm init phase bootstrap-token`, KEP-130.

use base64::Engine as _;
use coracle_api_meta::{Status, Value};
use coracle_json::json;

use super::{options, target_of};
use crate::http::Ctx;
use crate::registry::update;
use crate::server::Server;

const MANAGER: &str = "coracle";
const RBAC: &str = "rbac.authorization.k8s.io";
/// Group of the tokens that `kubeadm token create` makes.
const JOINING: &str = "system:bootstrappers:kubeadm:default-node-token";
const NODES: &str = "system:nodes";
/// Name, role and group of the bindings.
const BINDINGS: [(&str, &str, &str); 3] = [
    ("kubelet-bootstrap", "system:node-bootstrapper", JOINING),
    ("node-autoapprove-bootstrap", "system:certificates.k8s.io:certificatesigningrequests:nodeclient", JOINING),
    (
        "node-autoapprove-certificate-rotation",
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        NODES,
    ),
];

pub(super) fn objects(server: &Server) -> Vec<Value> {
    const INFO: &str = "coracle:cluster-info";
    let api_version = format!("{RBAC}/v1");
    let mut objects = vec![
        cluster_info(server),
        json!({"apiVersion": api_version, "kind": "Role", "metadata": {"name": INFO, "namespace": "kube-public"},
            "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["cluster-info"], "verbs": ["get"]}]}),
        json!({"apiVersion": api_version, "kind": "RoleBinding", "metadata": {"name": INFO, "namespace": "kube-public"},
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": INFO},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": "system:anonymous"}]}),
    ];
    // By this user the server calls kubelets of other machines, which ask whether he may.
    objects.push(json!({"apiVersion": api_version, "kind": "ClusterRoleBinding",
        "metadata": {"name": "coracle:kubelet-client"},
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "system:kubelet-api-admin"},
        "subjects": [{"apiGroup": RBAC, "kind": "User", "name": "kube-apiserver-kubelet-client"}]}));
    objects.extend(BINDINGS.map(|(name, role, group)| {
        json!({"apiVersion": api_version, "kind": "ClusterRoleBinding", "metadata": {"name": format!("coracle:{name}")},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role},
            "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": group}]})
    }));
    objects
}

fn cluster_info(server: &Server) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cluster-info", "namespace": "kube-public"},
        "data": {"kubeconfig": kubeconfig(server)}})
}

/// The address or the authority may have changed since the last start. What somebody else wrote there stays: it may name a
/// load balancer.
pub(super) async fn follow(ctx: &Ctx) -> Result<(), Status> {
    let wanted = cluster_info(&ctx.server);
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let owners = current["metadata"]["managedFields"].as_array().into_iter().flatten();
        let mut others = owners.filter(|owner| owner["manager"] != MANAGER);
        if !others.any(|owner| !owner["fieldsV1"]["f:data"]["f:kubeconfig"].is_null()) {
            next["data"]["kubeconfig"] = wanted["data"]["kubeconfig"].clone();
        }
        Ok(next)
    };
    update::apply(ctx, &target_of(&ctx.server, &wanted)?, "", &options(MANAGER), &mut change).await.map(|_| ())
}

/// A kubeconfig without a user.
fn kubeconfig(server: &Server) -> String {
    let authority = base64::engine::general_purpose::STANDARD.encode(&server.config.cluster_ca_pem);
    let address = server.addresses.external();
    format!(
        "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: {authority}\n    server: https://{address}\n  name: \"\"\ncontexts: null\ncurrent-context: \"\"\nkind: Config\nusers: null\n"
    )
}
