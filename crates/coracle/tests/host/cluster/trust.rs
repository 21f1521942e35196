//! What a worker writes with its certificate affects no other node.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host};

const AS_WORKER: &str = "kubectl --kubeconfig node.conf";
/// The address of a control plane that is down, and of one that is down and has no Node.
const STOPPED: [&str; 2] = ["192.0.2.103", "192.0.2.104"];
const VIRTUAL_IP: &str = "192.0.2.100";

#[test]
fn a_worker_affects_only_itself() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let [first, worker] = &mut hosts;
    let result = scenario(first, worker);
    host::with_logs(result, &hosts)
}

fn scenario(first: &mut Host, worker: &mut Host) -> Result<()> {
    let init = format!("init --foreground --apiserver-cert-extra-sans {VIRTUAL_IP}");
    first.start(&init, "--discovery-token-ca-cert-hash")?;
    former_rights_are_revoked(first, &init)?;
    let join = host::join_arguments(&first.sh("coracle token create --print-join-command")?)?;
    let join = format!("{join} --foreground --kubeconfig node.conf");
    worker.start(&join, "Ready after")?;
    // From here on only the test writes as the node.
    worker.stop()?;
    cannot_attract_pods(worker)?;
    claims_no_address_of_others(first, worker)?;
    keeps_its_taints(first, worker)?;

    worker.sh("coracle reset --data-dir data --yes")?;
    worker.start(&join, "Ready after")?;
    first.prints("kubectl get node worker -o jsonpath='{.spec.unschedulable}{.spec.taints}'", "")?;
    first.prints("kubectl -n kube-system get configmaps -l coracle.local/departed-node=true -o name", "")?;
    is_held_after_its_deletion(first, worker, &join)
}

fn is_held_after_its_deletion(first: &Host, worker: &mut Host, join: &str) -> Result<()> {
    let cordon = "kubectl get node worker -o jsonpath='{.spec.unschedulable}'";
    worker.stop()?;
    first.sh("kubectl delete node worker")?;
    worker.start("join --foreground", "Ready after")?;

    first.prints(cordon, "true")?;
    first.prints(
        "kubectl get events --field-selector reason=DeletedNodeHeld -o jsonpath='{.items[0].involvedObject.name}'",
        "worker",
    )?;
    first.prints(
        "(coracle why node/worker || true) | grep -q 'if you trust the machine: kubectl uncordon worker'",
        "",
    )?;
    worker.fails(&format!("{AS_WORKER} get secret any"), "is held until `kubectl uncordon worker`")?;

    worker.stop()?;
    worker.sh("coracle reset --data-dir data --yes")?;
    first.sh("kubectl -n kube-system get configmap coracle-deleted-worker")?;
    worker.start(join, "Ready after")?;
    first.prints(cordon, "")?;
    worker.fails(&format!("{AS_WORKER} get secret any"), "no relationship found")
}

fn create(kubectl: &str, object: &Value) -> String {
    format!("echo '{object}' | {kubectl} create --validate=false -f -")
}

/// kubectl would first get the subresource, which a node may not.
fn patch_status(first: &Host, path: &str, patch: &Value) -> String {
    format!(
        "curl -sSi --fail-with-body --cacert data/pki/ca.crt --cert data/pki/kubelet-client-current.pem -X PATCH \
         -H 'Content-Type: application/merge-patch+json' -d '{patch}' https://{}:6443/api/v1/{path}/status",
        first.machine.address()
    )
}

fn node(name: &str, spec: Value, address: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec,
        "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
}

/// Release 0.2.0 had this role.
fn former_rights_are_revoked(first: &mut Host, init: &str) -> Result<()> {
    first.sh("kubectl create clusterrole coracle:worker --verb=create,delete --resource=nodes,persistentvolumes
              kubectl create clusterrolebinding coracle:worker --clusterrole=coracle:worker --group=system:nodes")?;
    first.stop()?;
    first.start(init, "Ready after")?;
    first.prints("kubectl get clusterrole/coracle:worker clusterrolebinding/coracle:worker --ignore-not-found", "")
}

fn cannot_attract_pods(worker: &Host) -> Result<()> {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker"]}]});
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "offered"}, "spec": {
        "storageClassName": "local-path", "capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/tmp"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    worker.fails(&create(AS_WORKER, &volume), r#"cannot create resource "persistentvolumes""#)?;
    let relabel = format!("{AS_WORKER} label node worker --overwrite kubernetes.io/hostname=first");
    worker.fails(&relabel, "take the label kubernetes.io/hostname of node first")
}

fn claims_no_address_of_others(first: &Host, worker: &Host) -> Result<()> {
    let record = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"names": STOPPED[1]},
        "metadata": {"name": "coracle-api-server-x", "namespace": "kube-system", "labels": {"coracle.local/api-server": "true"}}});
    first.sh(&create("kubectl", &record))?;
    first.sh(&create("kubectl", &node("stopped", json!({}), STOPPED[0])))?;
    let own = worker.machine.address().to_string();
    let claimed = [own.as_str(), STOPPED[0], STOPPED[1], VIRTUAL_IP, "10.96.0.10", "10.244.0.7"];
    let entries = claimed.map(|address| json!({"type": "InternalIP", "address": address}));
    let status = json!({"status": {"addresses": entries.to_vec()}});
    let response = worker.sh(&patch_status(first, "nodes/worker", &status))?;
    ensure!(response.contains("the address 192.0.2.103 is not stored: it belongs to node stopped"), "{response}");
    first.prints("kubectl get node worker -o jsonpath='{.status.addresses[*].address}'", &own)?;

    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "worker", "containers": [{"name": "c", "image": host::IMAGE}]}});
    first.sh(&create("kubectl", &pod))?;
    let set_pod_ip = |ip: &str| {
        patch_status(first, "namespaces/default/pods/p", &json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}))
    };
    worker.fails(&set_pod_ip("10.244.0.7"), "neither the node's nor in its pod CIDR")?;
    worker.sh(&set_pod_ip("10.244.1.7"))?;

    // An earlier release has stored whatever the node listed.
    first.sh(&format!(
        "kubectl delete pod p --force; kubectl patch node worker --subresource status --type merge -p '{status}'"
    ))?;
    for (address, verdict) in [(STOPPED[0], "Denied"), (STOPPED[1], "Denied"), (own.as_str(), "Approved")] {
        let (request, _) = coracle_pki::new_request("system:node:worker", &["system:nodes"], &[address.to_owned()])?;
        std::fs::write(worker.machine.dir().join("request.pem"), request)?;
        let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": {"name": address}, "spec": {"signerName": "kubernetes.io/kubelet-serving",
                "usages": ["digital signature", "server auth"], "request": "'$(base64 -w0 request.pem)'"}});
        worker.sh(&create(AS_WORKER, &request))?;
        first.prints(&format!("kubectl get csr {address} -o jsonpath='{{.status.conditions[*].type}}'"), verdict)?;
    }
    first.sh("kubectl delete node stopped").map(drop)
}

fn keeps_its_taints(first: &Host, worker: &Host) -> Result<()> {
    first.sh("kubectl taint node worker quarantine=yes:NoExecute; kubectl cordon worker")?;
    worker.fails(&format!("{AS_WORKER} delete node worker"), r#"cannot delete resource "nodes""#)?;
    worker.fails(
        &format!("{AS_WORKER} uncordon worker 2>&1 | grep forbidden; false"),
        "not allowed to uncordon itself",
    )?;
    let uid = first.sh("kubectl get node worker -o jsonpath='{.metadata.uid}'")?;
    worker.sh(&format!("{AS_WORKER} annotate node worker coracle.local/leave={uid}"))?;
    first.prints("kubectl get nodes -o name", "node/first")?;

    let own = worker.machine.address().to_string();
    worker
        .fails(&create(AS_WORKER, &node("worker", json!({"podCIDR": "10.244.0.0/24"}), &own)), "choose its pod CIDR")?;
    let shown = r#"-o jsonpath='{.spec.unschedulable} {.spec.taints[?(@.key=="quarantine")].value}'"#;
    worker.prints(&format!("{} {shown}", create(AS_WORKER, &node("worker", json!({}), &own))), "true yes")?;
    // It leaves once more, so that the next join finds a record.
    worker.sh(&format!(
        "{AS_WORKER} annotate node worker coracle.local/leave=$({AS_WORKER} get node worker -o jsonpath='{{.metadata.uid}}')"
    ))?;
    first.prints(
        "kubectl get nodes -o name; kubectl -n kube-system get configmaps -l coracle.local/departed-node=true -o name",
        "node/first\nconfigmap/coracle-departed-worker",
    )
}
