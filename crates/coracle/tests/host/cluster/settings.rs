//! The kubelet's settings on every node, and built-in parts that are turned off, replaced and turned on again.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;

use super::host::{self, Host, IMAGE};

const PARTS: &str = "dns,metrics,local-path,proxy,network-policy";
const KUBELET_CONFIG: &str = "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
allowedUnsafeSysctls: [net.core.somaxconn]
clusterDomain: example.test
evictionHard: {memory.available: 200Mi}
healthzPort: 10248
maxPods: 30
port: 10350
";
/// Prints which of the parts have a process or rules on a machine.
const ON_HOST: &str =
    "echo $(ss -Hlun 'sport = 53' | sed 's/.*/dns/'; nft list tables | grep -oE '(policy|proxy)$' | sort -u)";
/// Prints the objects of the parts.
const OBJECTS: &str = "kubectl -n kube-system get --ignore-not-found -o name service/kube-dns endpoints/kube-dns \
    endpointslice/kube-dns-first endpointslice/kube-dns-worker clusterrole/system:coredns \
    apiservice/v1beta1.metrics.k8s.io storageclass/local-path | wc -l";
const DNS_ENDPOINTS: &str = "kubectl -n kube-system get endpointslices -l kubernetes.io/service-name=kube-dns \
    -o jsonpath='{.items[*].endpoints[*].addresses[*]}'";

#[test]
fn settings_reach_every_node_and_parts_can_be_replaced() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, worker]: &mut [Host; 2]) -> Result<()> {
    for host in [&*first, &*worker] {
        std::fs::write(host.machine.dir().join("kubelet.yaml"), KUBELET_CONFIG)?;
    }
    let init =
        format!("init --foreground --kubelet-config kubelet.yaml --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)? + " --foreground";
    worker.fails(&format!("coracle {join} --data-dir data --cluster-domain other.test"), "domain is example.test")?;
    worker.start(&format!("{join} --kubelet-config kubelet.yaml --max-pods 20"), "Ready after")?;
    worker.load_image()?;
    kubelets_have_their_settings(first, worker)?;
    parts_look_like_the_usual_ones(first, worker)?;
    let container = "kubectl get pod app -o jsonpath='{.status.containerStatuses[0].containerID}'";
    let before = first.sh(container)?;

    let restart = |first: &mut Host, disabled: &str| {
        first.stop()?;
        first.start(&format!("{init} {disabled}"), "Ready after").map(drop)
    };
    restart(first, &format!("--disable {PARTS}"))?;
    first.prints(OBJECTS, "0")?;
    first.fails("kubectl get --raw /apis/metrics.k8s.io/v1beta1", "NotFound")?;
    for host in [&*first, &*worker] {
        host.prints(ON_HOST, "")?;
    }
    let replacements = replace_parts(first)?;
    for disabled in [format!("--disable {PARTS}"), String::new()] {
        restart(first, &disabled)?;
        ensure!(first.sh(REPLACEMENTS)? == replacements, "objects of others were changed with {disabled:?}");
    }
    for host in [&*first, &*worker] {
        host.prints(ON_HOST, "dns policy proxy")?;
    }
    first.prints(DNS_ENDPOINTS, &first.sh("kubectl get pod app -o jsonpath='{.status.podIP}'")?)?;
    first.sh("kubectl -n kube-system delete service kube-dns")?;
    resolves(first)?;
    ensure!(first.sh(container)? == before, "the worker's pod was restarted");
    volume_of_a_deleted_node_can_be_deleted(first, worker)
}

fn create(first: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(first.machine.dir().join("objects.json"), list.to_string())?;
    first.sh("kubectl create --validate=false -f objects.json").map(drop)
}

/// Also runs the pod `app` on the worker, with a volume and a NetworkPolicy. It is in `kube-system` to stand for CoreDNS.
fn kubelets_have_their_settings(first: &Host, worker: &Host) -> Result<()> {
    let nodes = |field: &str| format!("kubectl get nodes -o jsonpath='{{.items[*].status.{field}}}'");
    first.prints(&nodes("capacity.pods"), "30 20")?;
    first.prints(&nodes("daemonEndpoints.kubeletEndpoint.Port"), "10350 10350")?;
    let withheld = "kubectl get nodes -o jsonpath='{range .items[*]}{.status.capacity.memory} {.status.allocatable.memory}{\"\\n\"}{end}' \
                    | awk '{ print ($1 - $2) / 1024 }'";
    first.prints(withheld, "200\n200")?;
    worker.prints("curl -s 127.0.0.1:10248/healthz", "ok")?;

    first.sh("kubectl config set-context --current --namespace kube-system")?;
    first.prints("kubectl get serviceaccount default -o name", "serviceaccount/default")?;
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app", "labels": {"app": "own"}}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": "worker"}, "terminationGracePeriodSeconds": 0,
        "securityContext": {"sysctls": [{"name": "net.core.somaxconn", "value": "1234"}]},
        "containers": [{"name": "main", "image": IMAGE}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed"},
        "spec": {"podSelector": {}}});
    create(first, &[claim, pod, policy])?;
    first.prints("kubectl exec app -- cat /proc/sys/net/core/somaxconn", "1234")?;
    resolves(first)?;
    let name = "kubernetes.default.svc.example.test";
    let get = format!("curl -s --cacert data/pki/ca.crt --resolve {name}:443:10.96.0.1 https://{name}/livez");
    first.prints(&get, "ok")?;
    first.prints(
        "kubectl get --raw /.well-known/openid-configuration | grep -o 'issuer\":\"[^\"]*'",
        &format!("issuer\":\"https://{name}"),
    )
}

fn resolves(first: &Host) -> Result<()> {
    first
        .prints("kubectl exec app -- grep -o 'search [^ ]*' /etc/resolv.conf", "search kube-system.svc.example.test")?;
    first.prints(
        "kubectl exec app -- nslookup -type=a kubernetes.default.svc.example.test | grep -ow 10.96.0.1",
        "10.96.0.1",
    )
}

fn parts_look_like_the_usual_ones(first: &Host, worker: &Host) -> Result<()> {
    first.prints(OBJECTS, "7")?;
    worker.prints(ON_HOST, "dns policy proxy")?;
    first.prints(
        r"kubectl get service -l k8s-app=kube-dns -o jsonpath='{.items[*].metadata.annotations.prometheus\.io/port}'",
        "9153",
    )?;
    first.prints("kubectl get endpoints kube-dns -o jsonpath='{.subsets[*].addresses[*].nodeName}'", "first worker")?;
    // Someone's label does not make the objects theirs.
    first.sh("kubectl label service/kube-dns storageclass/local-path team=a").map(drop)
}

const REPLACEMENTS: &str = "kubectl get service/kube-dns apiservice/v1beta1.metrics.k8s.io storageclass/local-path \
    -o jsonpath='{range .items[*]}{.metadata.uid} {.metadata.labels} {.metadata.annotations} {.spec}{end}'";

/// Creates the objects of CoreDNS, metrics-server and Rancher's provisioner. Like Helm, this fails if one exists.
fn replace_parts(first: &Host) -> Result<String> {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "kube-dns", "annotations": {"owner": "me"}},
        "spec": {"clusterIP": "10.96.0.10", "selector": {"app": "own"}, "ports": [{"name": "udp-53", "port": 53, "protocol": "UDP"}]}});
    let api = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1beta1.metrics.k8s.io"},
        "spec": {"group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "insecureSkipTLSVerify": true, "service": {"namespace": "kube-system", "name": "metrics-server"}}});
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local-path"},
        "provisioner": "rancher.io/local-path"});
    create(first, &[service, api, class])?;
    first.sh(REPLACEMENTS)
}

fn volume_of_a_deleted_node_can_be_deleted(first: &Host, worker: &mut Host) -> Result<()> {
    first.sh("kubectl delete pod app")?;
    worker.stop()?;
    first.sh("kubectl delete pvc data; kubectl delete pv --all --wait=false")?;
    let finalizers = "kubectl get pv -o jsonpath='{.items[*].metadata.finalizers[*]}'";
    first.prints(finalizers, "external-provisioner.volume.kubernetes.io/finalizer")?;
    first.sh("kubectl delete node worker")?;
    first.prints("kubectl get pv -o name", "")
}
