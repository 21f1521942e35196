//! Tests of kube-apiserver flags that change behavior, with the real binary and stock kubectl, without a node.

mod alone;

use std::path::Path;
use std::process::Command;

use alone::Folder;

fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("run");
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a name without surprises")
}

/// Creates a self-signed certificate for `api.example.test`.
fn certificate(folder: &Folder) -> (std::path::PathBuf, std::path::PathBuf) {
    let (certificate, key) = (folder.path("tls.crt"), folder.path("tls.key"));
    let made = run(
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
    assert!(certificate.exists(), "{made}");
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
fn plugins_versions_certificates_and_origins() {
    let folder = Folder::new();
    let (certificate, key) = certificate(&folder);
    let config = folder.path("admission.yaml");
    std::fs::write(&config, ADMISSION).expect("write");
    std::fs::write(folder.path("quota.yaml"), QUOTA).expect("write");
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
    let _running = folder.started_with(&folder.path("data"), &flags.concat());
    let kubeconfig = format!("--kubeconfig={}", folder.path("kubeconfig").display());
    let kubectl = |arguments: &[&str]| run("kubectl", &[&[kubeconfig.as_str()], arguments].concat());

    let made = kubectl(&[
        "run",
        "a",
        "--image=b",
        "--image-pull-policy=Never",
        "-o",
        "jsonpath={.spec.containers[0].imagePullPolicy} {.spec.tolerations[0].tolerationSeconds}",
    ]);
    assert_eq!(made, "Always 7");
    let host = r#"{"spec":{"hostPID":true}}"#;
    let refused = kubectl(&["run", "c", "--image=b", "--overrides", host]);
    assert!(refused.contains(r#"violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#), "{refused}");
    assert_eq!(kubectl(&["run", "c", "--image=b", "--overrides", host, "-n", "kube-system"]), "pod/c created\n");
    let manifest = folder.path("claim.yaml");
    let claim = r#"{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}"#;
    std::fs::write(&manifest, claim).expect("write");
    let refused = kubectl(&["create", "-f", text(&manifest)]);
    assert!(refused.contains("insufficient quota to consume:") && refused.contains("requests.storage"), "{refused}");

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
    let answer = curl(&["-H", "Origin: https://console.example.test"]);
    assert!(
        answer.contains("200") && answer.contains("access-control-allow-origin: https://console.example.test"),
        "{answer}"
    );
    let answer = curl(&["-X", "OPTIONS", "-H", "Origin: https://console.example.test"]);
    assert!(answer.contains("204") && answer.contains("access-control-allow-methods"), "{answer}");
    let answer = curl(&["-H", "Origin: https://other.example.test"]);
    assert!(answer.contains("200") && !answer.contains("access-control"), "{answer}");
    assert!(run("curl", &["-sS", "--tls-max", "1.2", "-k", &server]).contains("alert protocol version"));
}

#[test]
fn audit_limits_of_zero_are_none() {
    let folder = Folder::new();
    let logs = folder.path("logs");
    std::fs::create_dir(&logs).expect("a folder");
    for year in 2001..2005 {
        std::fs::write(logs.join(format!("audit-{year}-01-01T00-00-00.000.log")), "old").expect("written");
    }
    let log = logs.join("audit.log");
    std::fs::write(&log, "first\n").expect("written");
    let flags = ["--audit-log-path", text(&log), "--audit-log-maxsize=0", "--audit-log-maxbackup=0"];
    let mut running = folder.started_with(&folder.path("data"), &flags);
    folder.kubectl(&["get", "namespace", "last"]);
    // The server flushes the log before it exits.
    run("kill", &[&running.0.id().to_string()]);
    running.0.wait().expect("ended");
    let lines = std::fs::read_to_string(&log).expect("the log");
    assert!(lines.starts_with("first\n") && lines.contains("/namespaces/last"), "{lines}");
    assert_eq!(std::fs::read_dir(&logs).expect("the folder").count(), 5);
}
