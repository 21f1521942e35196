//! The cluster's CA is replaced under a stream of requests, with two control planes, a worker and a pod.

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, etcd_program};

use super::host::{self, Host, TIMEOUT};
use super::workloads;

const ROTATE: &str = "coracle certs rotate-ca --data-dir data";
const POD: &str = "kubectl get pod worker -o jsonpath='{.metadata.uid} {.status.containerStatuses[0].containerID}'";
/// One client has only the first CA and a token, like a pod that never reads its files again. The other has a kubeconfig
/// that Coracle wrote, and reaches the worker's kubelet. Neither retries.
const CLIENTS: &str = r#"for _ in $(seq 3000); do
    [ -e stop ] && break
    { curl -sSf -m 100 -o /dev/null --cacert old.crt -H @token https://127.0.0.1:6443/api &&
        kubectl get --raw /api/v1/nodes/worker/proxy/healthz >/dev/null && echo >>served; } 2>>failed || echo failed >>failed
    sleep 0.5
done"#;
const AS_JANE: &str =
    "curl -s -o /dev/null -w '%{http_code}' --cacert old.crt --cert jane.crt --key jane.key https://127.0.0.1:6443/api";

#[test]
fn the_ca_is_rotated_without_a_restarted_pod_or_a_failed_request() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?, Host::new(&lab, "worker")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, second, worker]: &mut [Host; 3]) -> Result<()> {
    // With an etcd of its own, the first control plane keeps serving while the second is down.
    let mut etcd = first.machine.command(etcd_program("etcd"));
    let url = format!("http://{}:2379", first.machine.address());
    let _etcd =
        first.machine.spawn("etcd", etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]))?;
    let init = format!(
        "init --foreground --etcd-servers {url} --upload-certs --control-plane-endpoint {}",
        first.machine.address()
    );
    first.start(&init, "Ctrl-C stops")?;
    let join_control_plane =
        host::join_arguments(&first.sh("coracle token create --print-join-command --control-plane")?)?;
    let join = host::join_arguments(&first.sh("coracle token create --print-join-command")?)?
        + " --foreground --kubeconfig node.conf";
    second.start(&format!("{join_control_plane} --foreground"), "Ready after")?;
    worker.start(&join, "Ready after")?;
    workloads::run_server(first, worker)?;
    let pod = first.sh(POD)?;
    first.sh(r#"cp data/pki/ca.crt old.crt; echo "Authorization: Bearer $(kubectl create token default)" >token
        openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout jane.key -subj /CN=jane |
            openssl x509 -req -CA old.crt -CAkey data/pki/ca.key -out jane.crt; touch failed served"#)?;
    first.prints(AS_JANE, "200")?;
    worker.fails(ROTATE, "run the command on a control plane")?;
    a_service_cannot_take_etcd(first)?;

    second.process()?.stop("KILL")?;
    first.fails(&format!("{ROTATE} --timeout 1s"), "control plane second")?;
    second.start(&format!("{join_control_plane} --foreground"), "Ready after")?;
    first.prints(&format!("{ROTATE} --until trust --timeout 3m | grep -c '^1/3'"), "1")?;
    worker.process()?.stop("KILL")?;
    second.prints(&format!("({ROTATE} --timeout 3s || true) | grep -c 'node worker'"), "1")?;
    first.prints(&format!("{ROTATE} --status | grep -c 'node worker'"), "1")?;
    worker.start(&join, "Ready after")?;
    first.prints(&format!("{ROTATE} --status | grep -o '^  [a-z]* [a-z]*'"), "client jane")?;
    first.prints(AS_JANE, "200")?;
    first.prints(&format!("{ROTATE} --force --timeout 3m | grep -c 'The CA is rotated'"), "1")?;
    first.prints(AS_JANE, "401")?;
    holds_only_the_new_ca(first, second, worker)?;

    // A second rotation, from the other control plane and in one go.
    let mut clients = first.machine.spawn("clients", first.machine.command("bash").args(["-c", CLIENTS]))?;
    first.prints("test -s served", "")?;
    second.sh(&format!("{ROTATE} --timeout 3m"))?;
    let served = first.sh("wc -l <served")?;
    first.prints(&format!("test $(wc -l <served) -gt $(({served} + 1)) && touch stop"), "")?;
    clients.wait(TIMEOUT)?;
    ensure!(first.sh("cat failed")?.is_empty(), "requests failed: {}", first.sh("cat failed")?);
    holds_only_the_new_ca(first, second, worker)?;
    ensure!(first.sh(POD)? == pod, "the pod was restarted");
    worker.stop()?;
    worker.start(&join, "Ready after").map(drop)
}

fn holds_only_the_new_ca(first: &Host, second: &Host, worker: &Host) -> Result<()> {
    let ca = first.sh("! cmp -s old.crt data/pki/ca.crt && cat data/pki/ca.crt")?;
    ensure!(ca.matches("BEGIN").count() == 1, "{ca}");
    let encoded = "| grep -o 'certificate-authority-data[\": ]*[A-Za-z0-9+/=]*' | grep -o 'LS0t.*' | base64 -d";
    for script in [
        "kubectl get configmap kube-root-ca.crt -o jsonpath='{.data.ca\\.crt}'",
        "kubectl -n kube-system get configmap extension-apiserver-authentication -o jsonpath='{.data.client-ca-file}'",
        &format!("kubectl -n kube-public get configmap cluster-info -o jsonpath='{{.data.kubeconfig}}' {encoded}"),
        &format!("cat .kube/config {encoded}"),
        "kubectl exec worker -- cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt",
    ] {
        first.prints(script, &ca)?;
    }
    [second, worker].iter().try_for_each(|host| host.prints("cat data/pki/ca.crt", &ca))?;
    worker.prints("kubectl --kubeconfig node.conf get node worker -o name", "node/worker")?;
    let scheduler = "curl -sk -o /dev/null -w '%{http_code}' --cert data/pki/admin.crt --key data/pki/admin.key https://127.0.0.1:10259/metrics";
    second.prints(scheduler, "200")
}

#[test]
#[ignore = "slow: CI rotates the CA without --force"]
fn a_worker_that_a_forced_rotation_left_behind_joins_again() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let result = left_behind(&mut hosts);
    host::with_logs(result, &hosts)
}

fn left_behind([first, worker]: &mut [Host; 2]) -> Result<()> {
    let init = "init --foreground --node-monitor-grace-period 20s";
    let join = host::join_arguments(&first.start(init, "--discovery-token-ca-cert-hash")?)?;
    worker.start(&format!("{join} --foreground"), "Ready after")?;
    security_report_follows_the_cluster(first, worker)?;
    worker.stop()?;
    first.fails(&format!("{ROTATE} --timeout 1s"), "waits for")?;
    first.process()?.stop("KILL")?;
    first.start(init, "Ready after")?;
    first.prints(&format!("({ROTATE} --timeout 3s || true) | grep -c 'node worker: it is not Ready'"), "1")?;
    first.prints(&format!("{ROTATE} --force --timeout 3m | grep -c 'The CA is rotated'"), "1")?;
    let join = host::join_arguments(&first.sh("coracle token create --print-join-command")?)?;
    worker.start(&format!("{join} --foreground"), "Ready after")?;
    first.prints("kubectl get --raw /api/v1/nodes/worker/proxy/healthz", "ok")
}

fn security_report_follows_the_cluster(first: &Host, worker: &Host) -> Result<()> {
    let verdicts = |ids: &str| {
        format!("coracle doctor --security --data-dir data | awk '$2 ~ /^({ids})$/ {{ print $1 }}' | xargs")
    };
    first.prints(
        &verdicts("1.1.21|1.2.1|1.2.6|1.2.7|1.2.8|4.2.1|4.2.2|5.2.2"),
        "pass fail pass pass pass pass pass fail",
    )?;
    first
        .sh("chmod 644 data/pki/sa.key; kubectl label namespace default pod-security.kubernetes.io/enforce=baseline")?;
    first.prints(&verdicts("1.1.21|5.2.2|5.2.7"), "fail pass fail")?;
    worker.prints(&verdicts("1.2.1|4.1.5|4.2.1|4.2.3|4.3.1"), "pass pass pass pass")
}

/// The Service stays, so the second control plane later has to start despite it.
fn a_service_cannot_take_etcd(first: &Host) -> Result<()> {
    let address = first.machine.address();
    first
        .sh(&format!("kubectl expose pod worker --name greedy --port 2379 --target-port 80 --external-ip {address}"))?;
    let events = "kubectl get events --field-selector reason=AddressWithheld";
    // The second control plane has no flag that names etcd. The worker leaves another node's address alone without an Event.
    let nodes = format!("{events} | grep '{address}:2379/tcp may carry' | grep -o 'node [a-z]*:' | sort -u");
    first.prints(&nodes, "node first:\nnode second:")
}
