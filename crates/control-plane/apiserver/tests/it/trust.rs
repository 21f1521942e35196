//! Who may write ClusterTrustBundles and PodCertificateRequests, and what they may hold.

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, UserInfo};
use coracle_json::{Value, json};
use coracle_pki::workload::PodKey;
use http::Method;

use crate::common::Cluster;
use crate::versions::{send, start};

const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";

async fn grant(cluster: &Cluster, name: &str, rule: Value) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    cluster
        .post(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": name}, "rules": [rule]}))
        .await
        .expect("a role");
    let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "User", "name": "signer"}],
        "roleRef": {"kind": "ClusterRole", "name": name}});
    cluster.post(&format!("{rbac}/clusterrolebindings"), binding).await.expect("a binding");
}

fn rule(verb: &str, resource: &str, names: &[&str]) -> Value {
    json!({"apiGroups": ["certificates.k8s.io"], "verbs": [verb], "resources": [resource], "resourceNames": names})
}

#[track_caller]
fn assert_refused(result: Result<Value, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{reason}: {result:?}");
}

#[tokio::test]
async fn a_signers_bundle_needs_its_name_and_the_right_to_attest() {
    let cluster = start("1.37").await;
    let signer = cluster.client(UserInfo::authenticated("signer", &[]));
    let create = async |name: &str, pem: &str| {
        send(
            &signer,
            Method::POST,
            BUNDLES,
            json!({"metadata": {"name": name}, "spec": {"signerName": "example.test/a", "trustBundle": pem}}),
        )
        .await
    };
    let ca = &cluster.config.cluster_ca_pem;

    grant(&cluster, "create", rule("create", "clustertrustbundles", &[])).await;
    assert_refused(create("example.test:a:1", ca).await, "not permitted to attest");
    grant(&cluster, "attest", rule("attest", "signers", &["example.test/*"])).await;
    assert_refused(create("other.test:a:1", ca).await, "must be named with prefix example.test:a:");
    assert_refused(create("example.test:a:1", &cluster.config.serving.certificate_pem).await, "CA bit");
    create("example.test:a:1", ca).await.expect("a bundle");

    let found = cluster.admin().get_json(&format!("{BUNDLES}?fieldSelector=spec.signerName=example.test/a")).await;
    assert_eq!(found.expect("a list")["items"][0].name(), "example.test:a:1");
}

/// Returns a truthful request for a new pod on the node `a`.
async fn request_of_a_pod(cluster: &Cluster) -> Value {
    let node = cluster.post("/api/v1/nodes", json!({"metadata": {"name": "a"}})).await.expect("a node");
    let account = cluster
        .post("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "web"}}))
        .await
        .expect("an account");
    let source = json!({"podCertificate": {"signerName": "example.test/a", "keyType": "ED25519", "keyPath": "key"}});
    let pod = json!({"metadata": {"name": "web"}, "spec": {"nodeName": "a", "serviceAccountName": "web",
        "containers": [{"name": "a", "image": "a"}], "volumes": [{"name": "a", "projected": {"sources": [source]}}]}});
    let pod = cluster.post("/api/v1/namespaces/default/pods", pod).await.expect("a pod");

    let stub = base64::engine::general_purpose::STANDARD.encode(PodKey::generate("ED25519").expect("a key").request);
    json!({"metadata": {"name": "a"}, "spec": {"signerName": "example.test/a", "podName": "web", "podUID": pod.uid(), "nodeName": "a",
        "nodeUID": node.uid(), "serviceAccountName": "web", "serviceAccountUID": account.uid(), "stubPKCS10Request": stub}})
}

#[tokio::test]
async fn a_node_requests_certificates_only_for_its_own_pods() {
    let cluster = start("1.37").await;
    let request = request_of_a_pod(&cluster).await;
    let [own, other] = ["a", "b"]
        .map(|name| cluster.client(UserInfo::authenticated(&format!("system:node:{name}"), &["system:nodes"])));

    assert_refused(send(&other, Method::POST, REQUESTS, request.clone()).await, "not the requesting node");
    for (field, value, reason) in [
        ("podUID", "old", "name no existing object"),
        ("nodeUID", "old", "name no existing object"),
        ("serviceAccountUID", "old", "name no existing object"),
        ("serviceAccountName", "default", "does not run as"),
        ("signerName", "example.test/b", "no podCertificate volume"),
        ("stubPKCS10Request", "AAAA", "valid PKCS#10"),
    ] {
        let mut changed = request.clone();
        changed["spec"][field] = value.into();
        assert_refused(send(&own, Method::POST, REQUESTS, changed).await, reason);
    }

    send(&own, Method::POST, REQUESTS, request).await.expect("a request");
    let path = format!("{REQUESTS}/a");
    assert!(own.get(&path).await.is_ok() && other.get(&path).await.is_err());
    assert_refused(send(&own, Method::PATCH, &format!("{path}/status"), json!({})).await, "forbidden");
}

#[tokio::test]
async fn a_signer_decides_once_and_for_the_requested_key() {
    let cluster = start("1.37").await;
    cluster.post(REQUESTS, request_of_a_pod(&cluster).await).await.expect("a request");
    let signer = cluster.client(UserInfo::authenticated("signer", &[]));
    let decide = async |kind: &str, mut status: Value| {
        status["conditions"] = json!([{"type": kind, "status": "True", "reason": "R", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        send(&signer, Method::PATCH, &format!("{REQUESTS}/a/status"), json!({"status": status})).await
    };

    grant(&cluster, "status", rule("patch", "podcertificaterequests/status", &[])).await;
    assert_refused(decide("Denied", json!({})).await, r#"not permitted to "sign""#);
    grant(&cluster, "sign", rule("sign", "signers", &["example.test/a"])).await;
    let chain = json!({"certificateChain": cluster.config.serving.certificate_pem});
    assert_refused(decide("Issued", chain.clone()).await, "not issued to the requested public key");
    assert_refused(decide("Denied", chain).await, "must be empty when denying");
    decide("Denied", json!({})).await.expect("denied");
    assert_refused(decide("Failed", json!({})).await, "immutable after");
}
