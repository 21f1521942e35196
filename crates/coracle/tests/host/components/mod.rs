//! A cluster of separate processes, from certificates that cfssl issues.

mod deployment;

use anyhow::{Result, ensure};
use coracle_testkit::coracle_binary;

use deployment::{Deployment, REPOSITORY};

const LEADERS: [&str; 2] = ["controller-manager", "scheduler"];
const NODE_COMPONENTS: [&str; 3] = ["kubelet", "network", "proxy"];
const CALL_SERVICE: &str =
    "kubectl exec deployment/web-b -- timeout 5 wget -qO- http://web-c.default.svc.cluster.local";

#[test]
fn separate_components_make_a_cluster() -> Result<()> {
    let mut cluster = Deployment::new()?;
    cluster.start("a", "apiserver")?;
    start_and_run_pods(&mut cluster)?;
    serves_health_and_metrics(&mut cluster)?;
    survives_restarts_and_dead_leaders(&mut cluster)?;
    reset_removes_the_node(&mut cluster)
}

#[test]
fn a_separate_scheduler_joins_the_election_of_init() -> Result<()> {
    let mut cluster = Deployment::new()?;
    cluster.spawn("a", "init", coracle_binary(), "init --foreground --no-node --data-dir DATA")?;
    let holder = |lease: &str| {
        format!(
            "kubectl --kubeconfig DATA/admin.kubeconfig -n kube-system get lease {lease} -o 'jsonpath=[{{.spec.holderIdentity}}]'"
        )
    };
    cluster.wait("a", &holder("kube-controller-manager"), "[a_coracle-")?;
    cluster.wait("a", &holder("kube-scheduler"), "[a_coracle-")?;
    cluster.spawn("a", "scheduler", coracle_binary(), "scheduler --kubeconfig DATA/admin.kubeconfig")?;
    cluster.wait("a", "cat scheduler.log", "the leader").map(drop)
}

#[test]
fn static_pods_need_neither_an_api_server_nor_a_certificate() -> Result<()> {
    let mut cluster = Deployment::new()?;
    let manifest = |name: &str| {
        let container = "{name: c, image: 'localhost/busybox:1.0', command: [sh, -c, 'echo running; exec sleep 3600']}";
        let spec = format!("{{hostNetwork: true, terminationGracePeriodSeconds: 1, containers: [{container}]}}");
        format!("mkdir -p manifests; echo \"{{metadata: {{name: {name}}}, spec: {spec}}}\" >manifests/pod.yaml")
    };
    let start = |cluster: &mut Deployment, flags: &str| {
        let line = format!("kubelet --data-dir DATA --pod-manifest-path manifests {flags}");
        cluster.spawn("c", "kubelet", coracle_binary(), &line)
    };

    cluster.load_image("c")?;
    cluster.sh("c", &manifest("alone"))?;
    start(&mut cluster, "")?;
    cluster.wait("c", "cat /var/log/pods/default_alone-c_*/c/0.log", "running")?;
    cluster.wait("c", "curl -sk -w 'status %{http_code}' https://127.0.0.1:10250/pods", "status 401")?;

    // A manifest that changes while the kubelet is stopped leaves nothing of its former pod.
    cluster.stop("c/kubelet", "TERM")?;
    cluster.sh("c", &manifest("second"))?;
    cluster.sh("c", "cp FILES/b.pem client-ca.pem")?;
    start(&mut cluster, "--tls-min-version VersionTLS13 --client-ca-file client-ca.pem")?;
    cluster.wait("c", "echo pods $(ls /var/log/pods | cut -d _ -f 2) end", "pods second-c end")?;
    cluster.wait("c", "curl -sk --tls-max 1.2 https://127.0.0.1:10250/pods || echo exit $?", "exit 35")?;

    let list_pods = "curl -fsk --cert FILES/admin.pem --key FILES/admin-key.pem https://127.0.0.1:10250/pods";
    ensure!(cluster.sh("c", list_pods).is_err(), "the administrator's certificate is from another CA");
    cluster.sh("c", "cp FILES/ca.pem client-ca.pem")?;
    cluster.wait("c", list_pods, "second-c")?;

    cluster.stop("c/kubelet", "TERM")?;
    cluster.sh("c", &manifest("early"))?;
    start(&mut cluster, "--kubeconfig kubelet.conf --bootstrap-kubeconfig FILES/bootstrap.conf")?;
    cluster.wait("c", "cat /var/log/pods/default_early-c_*/c/0.log", "running").map(drop)
}

#[test]
#[ignore = "slow: CI runs the separate API server on the embedded store"]
fn the_separate_api_server_runs_on_etcd() -> Result<()> {
    let mut cluster = Deployment::new()?;
    cluster.start_api_server_on_etcd(false)?;
    cluster.wait("a", "kubectl get service kubernetes", "10.32.0.1")?;
    // etcd omits a count of zero.
    let count_keys =
        r#"curl -fsS http://127.0.0.1:2379/v3/kv/range -d '{"key": "AA==", "range_end": "AA==", "count_only": true}'"#;
    cluster.wait("a", count_keys, r#""count""#)?;
    cluster.wait("a", "kubectl create secret generic shared --from-literal key=value", "created")?;
    cluster.start_second_api_server()?;
    cluster.wait("a", "kubectl --server https://192.0.2.11:6444 get secret shared -o yaml", "dmFsdWU=")?;
    cluster.stop("a/apiserver", "TERM")
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn components_work_with_upstreams_api_server() -> Result<()> {
    let mut cluster = Deployment::new()?;
    cluster.start_api_server_on_etcd(true)?;
    start_and_run_pods(&mut cluster)?;
    serves_health_and_metrics(&mut cluster)?;
    cluster.sh("a", "kubectl delete deployment web-c")?;
    cluster.wait("a", "kubectl get pods,replicasets -l app=web-c 2>&1", "No resources found").map(drop)
}

fn start_and_run_pods(cluster: &mut Deployment) -> Result<()> {
    cluster.wait("a", "kubectl get --raw /readyz", "ok")?;
    let objects = format!(
        "-f {REPOSITORY}/docs/components-rbac.yaml -f {REPOSITORY}/crates/coracle/tests/host/components/objects.yaml"
    );
    cluster.wait("a", &format!("kubectl apply {objects}"), "")?;
    for component in ["controller-manager", "scheduler", "dns"] {
        cluster.start("a", component)?;
    }
    for node in ["b", "c"] {
        NODE_COMPONENTS.iter().try_for_each(|component| cluster.start(node, component))?;
    }
    for node in ["b", "c"] {
        cluster.load_image(node)?;
        cluster.deploy(node, 1)?;
    }
    cluster.wait_for_replicas("b", 1)?;
    cluster.wait_for_replicas("c", 1)?;
    cluster.wait("a", CALL_SERVICE, "from c")?;
    cluster.wait("b", &format!("{} net status --data-dir DATA", coracle_binary()), "yes, ")?;
    // The API server verifies the kubelet's certificate, which needs approval.
    let serving = r#"jsonpath={.items[?(@.spec.signerName=="kubernetes.io/kubelet-serving")].metadata.name}"#;
    let approve = format!("kubectl certificate approve $(kubectl get csr -o '{serving}') >/dev/null");
    cluster.wait("a", &format!("{approve}; kubectl logs deployment/web-c"), "serving")?;
    // The certificate of b was near its end.
    cluster.wait("b", "openssl x509 -in DATA/pki/kubelet-client-current.pem -noout -checkend 864000", "not expire")?;
    ensure!(cluster.log("b/kubelet").contains("cgroupDriver has no effect"), "{}", cluster.log("b/kubelet"));
    Ok(())
}

fn serves_health_and_metrics(cluster: &mut Deployment) -> Result<()> {
    let admin = "--cert FILES/admin.pem --key FILES/admin-key.pem";
    for (machine, health, metrics, expected) in [
        ("a", "https://127.0.0.1:6443", "https://127.0.0.1:6443", "apiserver_request_total"),
        ("a", "https://127.0.0.1:10257", "https://127.0.0.1:10257", "workqueue_adds_total{"),
        ("a", "http://127.0.0.1:9153", "http://127.0.0.1:9153", "coredns_dns_requests_total{"),
        ("b", "http://127.0.0.1:10248", "https://127.0.0.1:10250", "kubelet_running_pods"),
        ("b", "http://127.0.0.1:10256", "http://127.0.0.1:10249", "kubeproxy_sync_proxy_rules_duration_seconds_count"),
        ("b", "http://127.0.0.1:10262", "http://127.0.0.1:10262", "rest_client_requests_total{"),
    ] {
        cluster.wait(
            machine,
            &format!("curl -fsSk {health}/healthz; curl -fsSk {admin} {metrics}/metrics"),
            expected,
        )?;
    }
    let metrics = "curl -fsSk https://127.0.0.1:10259/healthz
        curl -sk -w 'status %{http_code}' --oauth2-bearer \"$(kubectl create token default)\" https://127.0.0.1:10259/metrics";
    cluster.wait("a", "curl -sk -w 'status %{http_code}' https://127.0.0.1:10259/metrics", "status 403")?;
    cluster.wait("a", metrics, "status 403")?;
    cluster.sh(
        "a",
        "kubectl create clusterrolebinding metrics --clusterrole system:monitoring --serviceaccount default:default",
    )?;
    cluster.wait("a", metrics, r#"leader_election_master_status{name="kube-scheduler"} 1"#).map(drop)
}

fn survives_restarts_and_dead_leaders(cluster: &mut Deployment) -> Result<()> {
    let first_pod = "kubectl get pods -l app=web-c --sort-by .metadata.creationTimestamp \
        -o 'jsonpath={.items[0].status.podIP} {.items[0].status.containerStatuses[0].containerID}'";
    let before = cluster.sh("a", first_pod)?;
    for component in LEADERS {
        cluster.start("b", component)?;
    }
    for component in LEADERS {
        cluster.wait("b", &format!("cat {component}.log"), "the leader")?;
        cluster.stop(&format!("a/{component}"), "KILL")?;
    }
    for (machine, component, signal) in [("a", "apiserver", "TERM"), ("c", "network", "KILL"), ("c", "kubelet", "TERM")]
    {
        cluster.stop(&format!("{machine}/{component}"), signal)?;
        cluster.start(machine, component)?;
    }
    cluster.deploy("c", 2)?;
    cluster.wait_for_replicas("c", 2)?;
    for component in LEADERS {
        let holder =
            format!("kubectl -n kube-system get lease kube-{component} -o 'jsonpath=[{{.spec.holderIdentity}}]'");
        cluster.wait("a", &holder, "[b_")?;
    }
    let addresses =
        "kubectl get pods -l app=web-c -o 'jsonpath={.items[*].status.podIP}' | xargs -n1 | sort -u | wc -l";
    cluster.wait("a", addresses, "2")?;
    cluster.wait("a", first_pod, &before)?;
    cluster.wait("a", CALL_SERVICE, "from c").map(drop)
}

fn reset_removes_the_node(cluster: &mut Deployment) -> Result<()> {
    NODE_COMPONENTS.iter().try_for_each(|component| cluster.stop(&format!("c/{component}"), "TERM"))?;
    cluster.sh("c", &format!("{} reset --keep-engine=false --yes --data-dir DATA", coracle_binary()))?;
    let leftovers = "ip -o link | grep -v -e ' lo:' -e ' eth0' || true; nft list tables; pgrep -a httpd || true
        if [ -e DATA ]; then find DATA; fi";
    let leftovers = cluster.sh("c", leftovers)?;
    ensure!(leftovers.is_empty(), "left behind:\n{leftovers}");
    Ok(())
}
