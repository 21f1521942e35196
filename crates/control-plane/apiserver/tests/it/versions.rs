//! The API of each Kubernetes version, and how a cluster keeps and raises its own.

use coracle_api_meta::{KubeVersion, ObjectExt as _, UserInfo};
use coracle_apiserver::{Server, VersionChoice};
use coracle_client::Client;
use coracle_json::{Value, json};
use http::Method;

use crate::common::{Cluster, until};

const SYSTEM: &str = "/api/v1/namespaces/kube-system";
const RECORD: &str = "coracle.local/kubernetes-version";

fn version(text: &str) -> KubeVersion {
    text.parse().expect("a version")
}

pub async fn start(text: &str) -> Cluster {
    Cluster::start_with("127.0.0.1:0", |config| config.options.version = VersionChoice::ForNewCluster(version(text)))
        .await
}

pub async fn send(client: &Client, method: Method, path: &str, body: Value) -> Result<Value, String> {
    let media = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let response = client.call(method, path, media, body.to_string().into_bytes()).await;
    response.map(|bytes| coracle_json::from_slice(&bytes).expect("JSON")).map_err(|error| error.to_string())
}

async fn record(client: &Client, path: &str, value: Value) -> Result<Value, String> {
    send(client, Method::PATCH, path, json!({"metadata": {"annotations": {(RECORD): value}}})).await
}

async fn serves(cluster: &Cluster, path: &str) -> bool {
    cluster.admin().get(&format!("/apis/{path}")).await.is_ok()
}

#[tokio::test]
async fn each_version_serves_its_resources_and_fields() {
    let mut seen = Vec::new();
    for text in ["1.34", "1.35", "1.36", "1.37"] {
        let cluster = start(text).await;
        let admin = cluster.admin();
        assert_eq!(admin.kubernetes_version().await.expect("a version"), version(text));
        admin.get("/openapi/v3/api/v1").await.expect("a document");

        let spec = json!({"hostnameOverride": "a", "containers": [{"name": "a", "image": "a"}],
            "volumes": [{"name": "a", "emptyDir": {"mode": 448}}]});
        let template = json!({"metadata": {"name": "a"}, "template": {"spec": spec}});
        let create = async |query: &str| {
            send(
                &admin,
                Method::POST,
                &format!("/api/v1/namespaces/default/podtemplates?dryRun=All{query}"),
                template.clone(),
            )
            .await
        };
        let created = create("").await.expect("created");
        assert_eq!(
            created["template"]["spec"]["volumes"][0]["emptyDir"],
            json!({}),
            "unknown, or behind a gate that is off"
        );
        seen.push([
            created["template"]["spec"]["hostnameOverride"] == "a",
            serves(&cluster, "admissionregistration.k8s.io/v1/mutatingadmissionpolicies").await,
            serves(&cluster, "certificates.k8s.io/v1/clustertrustbundles").await,
            serves(&cluster, "metrics.k8s.io/v1/nodes").await,
            create("&fieldValidation=Strict").await.is_ok(),
        ]);
    }
    let first_with = |feature: usize| seen.iter().position(|row| row[feature]).map(|index| 34 + index);
    assert_eq!([0, 1, 2, 3, 4].map(first_with), [35, 36, 37, 37, 37].map(Some));
}

#[tokio::test]
async fn a_cluster_keeps_its_version_whatever_the_flags_say() {
    for (first, later) in [("1.34", VersionChoice::Keep), ("1.36", VersionChoice::ForNewCluster(version("1.37")))] {
        let mut cluster = start(first).await;
        cluster.config.options.version = later;
        assert_eq!(cluster.restart().await.server.version(), version(first));
    }
}

#[tokio::test]
async fn an_emulated_version_raises_and_never_lowers() {
    let mut cluster = start("1.34").await;
    cluster.config.options.version = VersionChoice::Exactly(version("1.35"));
    let mut cluster = cluster.restart().await;
    assert_eq!(cluster.server.version(), version("1.35"));

    cluster.config.options.version = VersionChoice::Exactly(version("1.34"));
    let error = Server::new(cluster.config.clone(), cluster.store.clone()).await.err().expect("a refusal");
    assert_eq!(error.to_string(), "the cluster has Kubernetes 1.35, which cannot be lowered to 1.34");
}

#[tokio::test]
async fn only_an_administrator_raises_the_version_of_a_running_server() {
    let cluster = start("1.36").await;
    let admin = cluster.admin();
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let binding = json!({"metadata": {"name": "a"}, "subjects": [{"kind": "User", "name": "owner"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    cluster.post(&format!("{rbac}/namespaces/kube-system/rolebindings"), binding).await.expect("a binding");
    let owner = cluster.client(UserInfo::authenticated("owner", &[]));
    for path in [SYSTEM.to_owned(), format!("{SYSTEM}/status")] {
        let refused = record(&owner, &path, "1.37".into()).await.expect_err("refused");
        assert!(refused.contains("only a cluster administrator"), "{refused}");
    }
    assert!(!serves(&cluster, "storagemigration.k8s.io/v1").await);

    record(&admin, SYSTEM, "1.37".into()).await.expect("raised");
    for path in ["storagemigration.k8s.io/v1", "resource.k8s.io/v1/devicetaintrules"] {
        assert!(serves(&cluster, path).await, "{path}");
    }
    let role = format!("{rbac}/clusterroles/system:cluster-trust-bundle-discovery");
    until("the roles of 1.37", async || admin.get(&role).await.is_ok()).await;
    until("its APIServices", async || {
        serves(&cluster, "apiregistration.k8s.io/v1/apiservices/v1.storagemigration.k8s.io").await
    })
    .await;

    assert!(record(&admin, SYSTEM, "1.36".into()).await.is_err_and(|error| error.contains("never lowered")));
    assert!(record(&admin, SYSTEM, "1.99".into()).await.is_err_and(|error| error.contains("serves Kubernetes")));
    let kept = record(&admin, SYSTEM, Value::Null).await.expect("a manifest without the record");
    assert_eq!(kept.str_at(&["metadata", "annotations", RECORD]), "1.37");
}
