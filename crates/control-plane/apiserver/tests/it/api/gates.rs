//! What a server of an older Kubernetes version lacks, beyond resources and the validation of fields.

use coracle_apiserver::VersionChoice;

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const DEVICES: &str = "/apis/resource.k8s.io/v1";

#[tokio::test]
async fn features_follow_their_gates() {
    for (version, is_on) in [("1.34", false), ("1.36", true)] {
        let choice = VersionChoice::ForNewCluster(version.parse().expect("a version"));
        let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options.version = choice).await;

        assert_eq!(accepts_new_cel(&cluster).await, [is_on; 5], "{version}");
        assert_eq!(binding_effects(&cluster).await, [is_on; 2], "{version}");
        assert_eq!(needs_rights_of_their_own(&cluster).await, [is_on; 2], "{version}");
        for path in ["/flagz", "/statusz"] {
            assert_eq!(call(&cluster.admin(), Method::GET, path, "", Value::Null).await.is_ok(), is_on, "{path}");
        }
    }
}

async fn accepts_new_cel(cluster: &Cluster) -> [bool; 5] {
    let sorted = "[2, 1].sort() == [1, 2]";
    let rules = json!([{"apiGroups": ["a.test"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["a"]}]);
    let policy = json!({"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": sorted}]});
    let schema = json!({"type": "object", "x-kubernetes-validations": [{"rule": sorted}]});
    let crd = json!({"group": "a.test", "scope": "Cluster", "names": {"plural": "as", "kind": "A"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]});
    let class = |expression: &str| json!({"selectors": [{"cel": {"expression": expression}}]});
    let classes = format!("{DEVICES}/deviceclasses");

    let accepts = async |path: &str, spec: Value| {
        let object = json!({"metadata": {"name": "as.a.test"}, "spec": spec});
        cluster.post(&format!("{path}?dryRun=All"), object).await.is_ok()
    };
    [
        accepts("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies", policy).await,
        accepts("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await,
        accepts(&classes, class(sorted)).await,
        accepts(&classes, class("[2, 1].sortBy(n, n) == [1, 2]")).await,
        accepts(&classes, class("device.allowMultipleAllocations")).await,
    ]
}

/// Returns whether a binding copies its node's zone to the pod, and whether it clears the nominated node.
async fn binding_effects(cluster: &Cluster) -> [bool; 2] {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let admin = cluster.admin();
    let path = format!("{PODS}/a");
    default_account(&admin, "default").await;
    cluster.post("/api/v1/nodes", json!({"metadata": {"name": "n", "labels": {(ZONE): "z"}}})).await.expect("a node");
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    cluster.post(PODS, pod).await.expect("a pod");
    let nominated = json!({"status": {"nominatedNodeName": "n"}});
    call(&admin, Method::PATCH, &format!("{path}/status"), MERGE, nominated).await.expect("nominated");

    let binding = json!({"metadata": {"name": "a"}, "target": {"kind": "Node", "name": "n"}});
    cluster.post(&format!("{path}/binding"), binding).await.expect("bound");

    let pod = call(&admin, Method::GET, &path, "", Value::Null).await.expect("a pod");
    [pod["metadata"]["labels"][ZONE] == "z", pod["status"]["nominatedNodeName"].is_null()]
}

/// Returns whether the verbs of constrained impersonation work, and whether an allocation needs `binding`.
async fn needs_rights_of_their_own(cluster: &Cluster) -> [bool; 2] {
    let rules = json!([
        {"apiGroups": ["authentication.k8s.io"], "resources": ["users"], "verbs": ["impersonate:user-info"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "impersonate-on:user-info:list"]},
        {"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/status"], "verbs": ["patch"]}]);
    let binding = json!({"metadata": {"name": "a"}, "roleRef": {"kind": "ClusterRole", "name": "a"},
        "subjects": [{"kind": "User", "name": "a"}, {"kind": "User", "name": "b"}]});
    cluster
        .post(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "a"}, "rules": rules}))
        .await
        .expect("role");
    cluster.post(&format!("{RBAC}/clusterrolebindings"), binding).await.expect("binding");
    let user = cluster.client(UserInfo::authenticated("a", &[]));
    common::until("the role applies", async || call(&user, Method::GET, PODS, "", Value::Null).await.is_ok()).await;

    let request = Request::get(PODS).header("Impersonate-User", "b").body(Bytes::new()).expect("a request");
    let impersonates = user.send(request).await.is_ok_and(|response| response.status().is_success());

    let claims = format!("{DEVICES}/namespaces/default/resourceclaims");
    cluster.post(&claims, json!({"metadata": {"name": "a"}, "spec": {}})).await.expect("a claim");
    let allocation = json!({"status": {"allocation": {}}});
    let allocated = call(&user, Method::PATCH, &format!("{claims}/a/status"), MERGE, allocation).await;
    [impersonates, matches!(allocated, Err((422, _)))]
}
