//! Tests of kube-apiserver flags that change behavior, with the real binary and stock kubectl, without a node.

use std::path::Path;
use std::process::Command;

use crate::no_node::TestDir;

fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("run");
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Creates a self-signed certificate for `api.example.test`.
fn certificate(dir: &TestDir) -> (std::path::PathBuf, std::path::PathBuf) {
    let certificate = dir.path("tls.crt");
    let key = dir.path("tls.key");
    let created = run(
        "openssl",
        &[
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-days",
            "2",
            "-subj",
            "/CN=api.example.test",
            "-addext",
            "subjectAltName=DNS:api.example.test",
            "-keyout",
            text(&key),
            "-out",
            text(&certificate),
        ],
    );
    assert!(certificate.exists(), "{created}");
    (certificate, key)
}

const ADMISSION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline}
    exemptions: {namespaces: [kube-system]}
- name: ResourceQuota
  path: quota.yaml
";
const QUOTA: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: ResourceQuotaConfiguration
limitedResources: [{resource: persistentvolumeclaims, matchContains: [requests.storage]}]
";

#[test]
fn applies_admission_runtime_config_tls_and_cors_flags() {
    let dir = TestDir::new();
    let (certificate, key) = certificate(&dir);
    let config = dir.path("admission.yaml");
    std::fs::write(&config, ADMISSION).expect("write");
    std::fs::write(dir.path("quota.yaml"), QUOTA).expect("write");
    let flags = [
        ["--enable-admission-plugins", "AlwaysPullImages,DenyServiceExternalIPs"],
        ["--disable-admission-plugins", "ServiceAccount"],
        ["--admission-control-config-file", text(&config)],
        ["--default-not-ready-toleration-seconds", "7"],
        ["--runtime-config", "internal.apiserver.k8s.io/v1alpha1=true,batch/v1/cronjobs=false"],
        ["--tls-cert-file", text(&certificate)],
        ["--tls-private-key-file", text(&key)],
        ["--tls-min-version", "VersionTLS13"],
        ["--cors-allowed-origins", "^https://console\\.example\\.test$"],
        ["--feature-gates", "AllAlpha=false"],
    ];
    let _running = dir.start_with(&dir.path("data"), &flags.concat());
    let kubeconfig = format!("--kubeconfig={}", dir.path("kubeconfig").display());
    let kubectl = |arguments: &[&str]| run("kubectl", &[&[kubeconfig.as_str()], arguments].concat());

    let created = kubectl(&[
        "run",
        "a",
        "--image=b",
        "--image-pull-policy=Never",
        "-o",
        "jsonpath={.spec.containers[0].imagePullPolicy} {.spec.tolerations[0].tolerationSeconds}",
    ]);
    assert_eq!(created, "Always 7");
    let host = r#"{"spec":{"hostPID":true}}"#;
    let rejected = kubectl(&["run", "c", "--image=b", "--overrides", host]);
    assert!(
        rejected.contains(r#"violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#),
        "{rejected}"
    );
    assert_eq!(kubectl(&["run", "c", "--image=b", "--overrides", host, "-n", "kube-system"]), "pod/c created\n");
    let manifest = dir.path("claim.yaml");
    let claim = r#"{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}"#;
    std::fs::write(&manifest, claim).expect("write");
    let rejected = kubectl(&["create", "-f", text(&manifest)]);
    assert!(rejected.contains("insufficient quota to consume:") && rejected.contains("requests.storage"), "{rejected}");

    let resources = kubectl(&["api-resources", "-o", "name"]);
    assert!(resources.contains("storageversions.internal.apiserver.k8s.io"), "{resources}");
    assert!(resources.contains("jobs.batch") && !resources.contains("cronjobs.batch"), "{resources}");

    // Other clients are served the configured certificate.
    let server = kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
    let port = server.rsplit(':').next().expect("a port");
    let resolve = format!("api.example.test:{port}:127.0.0.1");
    let url = format!("https://api.example.test:{port}/version");
    let curl = |more: &[&str]| {
        run("curl", &[&["-s", "-i", "--cacert", text(&certificate), "--resolve", &resolve, &url], more].concat())
    };
    let response = curl(&["-H", "Origin: https://console.example.test"]);
    assert!(
        response.contains("200") && response.contains("access-control-allow-origin: https://console.example.test"),
        "{response}"
    );
    let response = curl(&["-X", "OPTIONS", "-H", "Origin: https://console.example.test"]);
    assert!(response.contains("204") && response.contains("access-control-allow-methods"), "{response}");
    let response = curl(&["-H", "Origin: https://other.example.test"]);
    assert!(response.contains("200") && !response.contains("access-control"), "{response}");
    assert!(run("curl", &["-sS", "--tls-max", "1.2", "-k", &server]).contains("alert protocol version"));
}

#[test]
fn zero_audit_limits_mean_unlimited() {
    let dir = TestDir::new();
    let logs = dir.path("logs");
    std::fs::create_dir(&logs).expect("a directory");
    for year in 2001..2005 {
        std::fs::write(logs.join(format!("audit-{year}-01-01T00-00-00.000.log")), "old").expect("written");
    }
    let log = logs.join("audit.log");
    let first = "{\"auditID\":\"first\"}\n";
    std::fs::write(&log, first).expect("written");
    let flags =
        ["--audit-log-path", text(&log), "--audit-log-maxsize=0", "--audit-log-maxbackup=0", "--audit-log-maxage=0"];
    let mut running = dir.start_with(&dir.path("data"), &flags);
    dir.kubectl(&["get", "namespace", "last"]);
    // The server flushes the log before it exits.
    run("kill", &[&running.0.id().to_string()]);
    running.0.wait().expect("ended");
    let lines = std::fs::read_to_string(&log).expect("the log");
    assert!(lines.starts_with(first) && lines.contains("/namespaces/last"), "{lines}");
    assert_eq!(std::fs::read_dir(&logs).expect("the directory").count(), 5);
}
