//! Control plane guarantees that need the real process: durable Leases, and warnings that reach kubectl.

use coracle_json::{Value, json};
use coracle_testkit::Kubectl;

use crate::no_node::TestDir;

fn kubectl(dir: &TestDir) -> Kubectl {
    Kubectl { kubeconfig: dir.path("kubeconfig"), namespace: "default".to_owned() }
}

#[test]
fn lease_changes_survive_sigkill() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let kubectl = kubectl(&dir);
    // Any later synced write would flush the Lease too, so nothing else may write.
    let start = || dir.start_with(&data, &["--no-controllers", "--no-scheduler"]);
    let patch = |spec: Value| {
        let _ = kubectl.ok(&["patch", "lease", "leader", "--type=merge", "-p", &json!({ "spec": spec }).to_string()]);
    };
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "leader"}, "spec": {"holderIdentity": "a"},
    });

    let server = start();
    kubectl.apply(&lease.to_string());
    drop(server);

    let server = start();
    assert_eq!(kubectl.value("lease/leader", ".spec.holderIdentity"), "a");
    patch(json!({"renewTime": "2026-01-01T00:00:00.000000Z"}));
    patch(json!({"holderIdentity": "b", "renewTime": "2026-01-01T00:00:10.000000Z"}));
    drop(server);

    let server = start();
    assert_eq!(kubectl.value("lease/leader", ".spec.holderIdentity"), "b");
    let _ = kubectl.ok(&["delete", "lease", "leader"]);
    drop(server);

    let _server = start();
    assert!(kubectl.fails(&["get", "lease", "leader"]).contains("NotFound"));
}

#[test]
fn objects_without_effect_get_a_warning() {
    let dir = TestDir::new();
    let _server = dir.start(&dir.path("data"));
    let kubectl = kubectl(&dir);
    let is_warned = |api_version: &str, kind: &str, name: &str, spec: Value| {
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec});
        let file = dir.path("object.json");
        std::fs::write(&file, object.to_string()).expect("write the manifest");
        let output = kubectl.command(&["apply", "-f"]).arg(&file).output().expect("run kubectl");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        stderr.contains("Warning:") && stderr.contains("has no effect")
    };
    let networking = "networking.k8s.io/v1";
    assert!(!is_warned(networking, "NetworkPolicy", "deny", json!({"podSelector": {}})));

    let ports = json!([{"port": 80}]);
    assert!(!is_warned("v1", "Service", "web", json!({"type": "LoadBalancer", "ports": ports})));

    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress = json!({"ingressClassName": "nginx", "defaultBackend": backend});
    assert!(is_warned(networking, "Ingress", "before", ingress.clone()));
    assert!(!is_warned(networking, "IngressClass", "nginx", json!({"controller": "example.com/nginx"})));
    assert!(!is_warned(networking, "Ingress", "after", ingress));
}

#[test]
fn utf16_manifests_are_applied() {
    let dir = TestDir::new();
    let _server = dir.start(&dir.path("data"));
    let manifest = "\u{feff}apiVersion: v1\r\nkind: ConfigMap\r\nmetadata: {name: greeting}\r\ndata: {text: 你好}\r\n";
    let file = dir.path("manifest.yaml");
    std::fs::write(&file, manifest.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).expect("write");
    assert_eq!(dir.kubectl(&["apply", "-f", &file.to_string_lossy()]), "configmap/greeting created\n");
    assert_eq!(kubectl(&dir).value("configmap/greeting", ".data.text"), "你好");
}
