//! Stock kubectl against the server.

use std::process::Stdio;

use crate::common::Cluster;

async fn kubectl(cluster: &Cluster, arguments: &[&str]) -> String {
    let child = tokio::process::Command::new("kubectl")
        .args(arguments)
        .env("KUBECONFIG", &cluster.kubeconfig)
        .env("HOME", cluster.dir.path())
        .stdin(Stdio::null())
        .output();
    let output = child.await.expect("kubectl is installed");
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn stock_kubectl_works() {
    let cluster = Cluster::start().await;
    let manifest = cluster.dir.path().join("map.yaml");
    let write = |value: &str| {
        let text = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {{k: {value}}}\n");
        std::fs::write(&manifest, text).expect("manifest");
    };
    let path = manifest.to_str().expect("path");
    write("one");
    assert_eq!(kubectl(&cluster, &["apply", "-f", path]).await, "configmap/a created\n");
    assert_eq!(kubectl(&cluster, &["apply", "-f", path]).await, "configmap/a unchanged\n");
    write("two");
    assert_eq!(kubectl(&cluster, &["apply", "-f", path]).await, "configmap/a configured\n");
    assert_eq!(kubectl(&cluster, &["get", "cm", "a", "-o", "jsonpath={.data.k}"]).await, "two");
    let table = kubectl(&cluster, &["get", "cm", "-A"]).await;
    assert!(table.starts_with("NAMESPACE") && table.contains("DATA   AGE"), "{table}");
    assert_eq!(kubectl(&cluster, &["create", "deployment", "web", "--image=x"]).await, "deployment.apps/web created\n");
    assert_eq!(kubectl(&cluster, &["scale", "deploy/web", "--replicas=3"]).await, "deployment.apps/web scaled\n");
    let explained = kubectl(&cluster, &["explain", "deployment.spec.replicas"]).await;
    assert!(explained.contains("FIELD: replicas <integer>"), "{explained}");
    assert!(
        kubectl(&cluster, &["get", "nothing"]).await.contains("the server doesn't have a resource type \"nothing\"")
    );
    let deleted = kubectl(&cluster, &["delete", "deploy,cm", "--all"]).await;
    assert_eq!(deleted.lines().count(), 2, "{deleted}");
}
