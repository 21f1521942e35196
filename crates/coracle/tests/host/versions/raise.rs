//! Takes a running cluster from Kubernetes 1.36 to 1.37, and uses what a node then has.

use std::time::Duration;

use coracle_testkit::{Cluster, Options, busybox_files, coracle_binary, isolated_command, wait_for, write_layout};

const IMAGE: &str = "example.test/busybox:1.0";
const TIMEOUT: Duration = Duration::from_secs(180);
/// From `notBefore` to `beginRefreshAt`.
const RENEWAL: Duration = Duration::from_secs(600);

const SET: &str = r#"---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: old}, spec: {selector: {matchLabels: {a: old}}, template: {
  metadata: {labels: {a: old}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: a, image: IMAGE, command: [sleep, "9999"]}]}}}}"#;
const POD: &str = r#"---
{apiVersion: v1, kind: Pod, metadata: {name: new}, spec: {terminationGracePeriodSeconds: 1,
  securityContext: {sysctls: [{name: net.ipv4.tcp_notsent_lowat, value: "4096"}]},
  containers: [{name: a, image: IMAGE, command: [sleep, "9999"], volumeMounts: [{name: tls, mountPath: /tls}]}],
  volumes: [{name: tls, projected: {sources: [{clusterTrustBundle: {name: roots, path: ca.crt}},
    {podCertificate: {signerName: example.test/pods, keyType: ECDSAP256, keyPath: tls.key, certificateChainPath: tls.crt}}]}}]}}"#;

/// Makes a CA, and publishes it in the bundle `roots`.
const PUBLISH: &str = r#"
openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.crt
printf 'apiVersion: certificates.k8s.io/v1\nkind: ClusterTrustBundle\nmetadata: {name: roots}\nspec:\n  trustBundle: |\n%s\n' \
  "$(sed 's/^/    /' ca.crt)" | k apply -f -
"#;

/// Issues a certificate for the request that has none, into `tls.crt`. Fails if there is none.
/// It is due for renewal as early as the API server allows.
const SIGN: &str = r#"
name=$(k get podcertificaterequests | awk '$NF == "Pending" { print $1 }' | grep .)
k get podcertificaterequest "$name" -o 'jsonpath={.spec.stubPKCS10Request}' | base64 -d |
  openssl req -inform DER | openssl x509 -req -subj /CN=new -CA ca.crt -CAkey ca.key -days 1 -out tls.crt
from=$(openssl x509 -in tls.crt -noout -startdate | cut -d = -f 2)
at() { date -u -d "$from + $1" +%FT%TZ; }
k patch podcertificaterequest "$name" --subresource status --type merge --patch "
status:
  conditions: [{type: Issued, status: 'True', reason: Signed, message: '', lastTransitionTime: '$(at '0 hours')'}]
  notBefore: '$(at '0 hours')'
  beginRefreshAt: '$(at '10 minutes')'
  notAfter: '$(at '1 day')'
  certificateChain: |
$(sed 's/^/    /' tls.crt)"
"#;

/// Succeeds if the pod has the last bundle and certificate, and the key for it.
const COMPARE: &str = r#"
for file in ca.crt tls.crt; do k exec new -- cat "/tls/$file" | cmp - "$file"; done
[ "$(k exec new -- cat /tls/tls.key | openssl pkey -pubout)" = "$(openssl x509 -in tls.crt -noout -pubkey)" ]
"#;

fn script(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    let text = format!("set -euo pipefail; k() {{ \"$0\" kubectl \"$@\"; }}\n{text}");
    let mut bash = isolated_command("bash");
    let output = bash
        .args(["-c", &text, coracle_binary()])
        .env("KUBECONFIG", cluster.kubeconfig())
        .current_dir(cluster.scratch())
        .output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn upgrade(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.coracle(&[&["upgrade", "--kubernetes-version"], arguments].concat()).expect("run");
    [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat()
}

fn start(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.187.0.0/24".to_owned(),
        service_cidr: "10.57.0.0/16".to_owned(),
        arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
        ..Options::default()
    })
    .expect("start the cluster");
    let layout = cluster.scratch().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files().expect("read busybox")).expect("write the image");
    cluster.load_image(&layout).expect("load the image");
    cluster
}

#[test]
#[ignore = "slow: waits ten minutes for the renewal"]
fn a_pod_certificate_is_renewed_when_its_signer_says() {
    let cluster = start(&[]);
    let kubectl = cluster.kubectl("default");
    script(&cluster, PUBLISH).expect("publish a bundle");
    kubectl.apply(&POD.replace("IMAGE", IMAGE));
    wait_for("a request to sign", TIMEOUT, || script(&cluster, SIGN));
    wait_for("the pod's files", TIMEOUT, || script(&cluster, COMPARE));

    std::thread::sleep(RENEWAL.saturating_sub(TIMEOUT));
    wait_for("a request for the renewal", RENEWAL, || script(&cluster, SIGN));
    wait_for("the pod's new files", TIMEOUT, || script(&cluster, COMPARE));
    assert_eq!(kubectl.value("pod/new", ".status.containerStatuses[0].restartCount"), "0");
}

#[test]
fn raises_a_running_cluster_and_restarts_no_pod() {
    let mut cluster = start(&["--kubernetes-version", "1.36"]);
    let kubectl = cluster.kubectl("default");
    kubectl.apply(&SET.replace("IMAGE", IMAGE));
    kubectl.wait("statefulset/old", ".status.readyReplicas", "1", TIMEOUT);
    let container = || kubectl.value("pod/old-0", ".status.containerStatuses[0].containerID");
    let before = container();

    assert!(upgrade(&cluster, &["1.37", "--dry-run"]).contains("Nothing was changed"));
    assert!(kubectl.fails(&["get", "--raw", "/apis/certificates.k8s.io/v1/clustertrustbundles"]).contains("NotFound"));
    let output = upgrade(&cluster, &["1.37"]);
    assert!(output.contains("Wrote the backup") && output.contains("now has Kubernetes 1.37"), "{output}");
    assert!(upgrade(&cluster, &["1.36"]).contains("cannot be lowered"));
    kubectl.wait(
        "nodes",
        ".items[0].status.nodeInfo['kubeletVersion','runningInUserNamespace']",
        "v1.37.3 false",
        TIMEOUT,
    );

    // client-go asks for a compressed watch list.
    let _ = kubectl.ok(&["wait", "--for=condition=Ready", "pod/old-0", "--timeout=3m"]);
    script(&cluster, PUBLISH).expect("publish a bundle");
    kubectl.apply(&POD.replace("IMAGE", IMAGE));
    wait_for("a request to sign", TIMEOUT, || script(&cluster, SIGN));
    wait_for("the pod's files", TIMEOUT, || script(&cluster, COMPARE));

    // The next start keeps the version. Its kubelet has lost the key, and the pod keeps its files until a new one is signed.
    cluster.interrupt().expect("stop");
    cluster.up().expect("start again");
    script(&cluster, PUBLISH).expect("replace the bundle");
    wait_for("the new bundle beside the old certificate", TIMEOUT, || script(&cluster, COMPARE));
    wait_for("another request", TIMEOUT, || script(&cluster, SIGN));
    wait_for("the pod's new files", TIMEOUT, || script(&cluster, COMPARE));

    assert_eq!(container(), before);
    assert_eq!(kubectl.value("pods", ".items[*].status.containerStatuses[0].restartCount"), "0 0");
}
