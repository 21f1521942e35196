//! Objects that let nodes join with a bootstrap token: the `cluster-info` ConfigMap and the RBAC to request a
//! certificate.
//! Source: `kubeadm init phase bootstrap-token`, KEP-130.

use base64::Engine as _;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use coracle_pki::key_hashes;

use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, Registry, update};

const MANAGER: &str = "coracle";
const RBAC: &str = "rbac.authorization.k8s.io";
/// The group of tokens created by `kubeadm token create`.
const BOOTSTRAP_GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
const NODES: &str = "system:nodes";
/// Name, role and group of the bindings.
const BINDINGS: [(&str, &str, &str); 3] = [
    ("kubelet-bootstrap", "system:node-bootstrapper", BOOTSTRAP_GROUP),
    ("node-autoapprove-bootstrap", "system:certificates.k8s.io:certificatesigningrequests:nodeclient", BOOTSTRAP_GROUP),
    (
        "node-autoapprove-certificate-rotation",
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        NODES,
    ),
];

pub(super) fn objects(registry: &Registry) -> Vec<Value> {
    const INFO: &str = "coracle:cluster-info";
    let api_version = format!("{RBAC}/v1");
    let mut objects = vec![
        cluster_info(registry),
        json!({"apiVersion": api_version, "kind": "Role", "metadata": {"name": INFO, "namespace": "kube-public"},
            "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["cluster-info"], "verbs": ["get"]}]}),
        json!({"apiVersion": api_version, "kind": "RoleBinding", "metadata": {"name": INFO, "namespace": "kube-public"},
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": INFO},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": "system:anonymous"}]}),
    ];
    // The server authenticates as this user to kubelets on other machines, which authorize it.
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

fn cluster_info(registry: &Registry) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cluster-info", "namespace": "kube-public"},
        "data": {"kubeconfig": kubeconfig(registry)}})
}

/// Updates `cluster-info`, because the address or CA may have changed since the last start. A kubeconfig owned by
/// another field manager is kept: it may point to a load balancer.
pub(super) async fn update_cluster_info(ctx: &Ctx) -> Result<(), Status> {
    let desired = cluster_info(&ctx.registry);
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let owners = current["metadata"]["managedFields"].as_array().into_iter().flatten();
        let mut others = owners.filter(|owner| owner["manager"] != MANAGER);
        if !others.any(|owner| !owner["fieldsV1"]["f:data"]["f:kubeconfig"].is_null()) {
            next["data"]["kubeconfig"] = desired["data"]["kubeconfig"].clone();
        }
        Ok(next)
    };
    update::apply(ctx, &target_of(&ctx.registry, &desired)?, "", &options(MANAGER), &mut change).await.map(|_| ())
}

/// Replaces one of the cluster's CAs in a kubeconfig that another manager owns. The owner stays another than [`MANAGER`].
pub(super) async fn update_foreign_ca(ctx: &Ctx) -> Result<(), Status> {
    let base64 = base64::engine::general_purpose::STANDARD;
    let authorities = ctx.registry.authorities.borrow().clone();
    let own = key_hashes(&format!("{}\n{}", authorities.cluster_pem, authorities.retired_pem));
    let replaced = |text: &str| {
        let kubeconfig = coracle_api_meta::yaml::first(text).ok()?.value;
        let encoded = kubeconfig.pointer("/clusters/0/cluster/certificate-authority-data")?.as_str()?;
        let published = key_hashes(&String::from_utf8(base64.decode(encoded).ok()?).ok()?);
        let is_own = published.first().is_some_and(|hash| own.contains(hash));
        is_own.then(|| text.replace(encoded, &base64.encode(&authorities.cluster_pem)))
    };
    let mut change = |current: &Value| {
        let mut next = current.clone();
        if let Some(text) = current["data"]["kubeconfig"].as_str().and_then(replaced) {
            next["data"]["kubeconfig"] = text.into();
        }
        Ok(next)
    };
    let target = target_of(&ctx.registry, &cluster_info(&ctx.registry))?;
    update::apply(ctx, &target, "", &options("coracle-ca-rotation"), &mut change).await.map(|_| ())
}

/// Returns a kubeconfig without credentials.
fn kubeconfig(registry: &Registry) -> String {
    let authority = base64::engine::general_purpose::STANDARD.encode(&registry.authorities.borrow().cluster_pem);
    let address = registry.addresses.external();
    format!(
        "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: {authority}\n    server: https://{address}\n  name: \"\"\ncontexts: null\ncurrent-context: \"\"\nkind: Config\nusers: null\n"
    )
}
