//! Debian's Prometheus discovers and scrapes every component of a cluster, as kube-prometheus and its chart do.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::{Lab, Process, wait_for_output};

use crate::cluster::host::{self, Host, TIMEOUT};

const PROMETHEUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/prometheus/usr/bin/prometheus");

/// Queries, and the value of each.
const EXPECTED: &[(&str, &str)] = &[
    (r#"sum(up{job="apiserver"})"#, "1"),
    (r#"sum(up{job=~"kube-scheduler(-slis)?", instance="192.0.2.11:10259"})"#, "2"),
    (r#"sum(up{job=~"kube-controller-manager(-slis)?"})"#, "2"),
    (r#"sum(up{job="kube-proxy"})"#, "2"),
    (r#"sum(up{job="kube-dns"})"#, "2"),
    (r#"sum(up{job="chart-coredns"})"#, "2"),
    (r#"sum(up{job=~"kubelet.*"})"#, "10"),
    // The standard alerts need these labels. Without one of the buckets, the burn rate of reads has no value.
    (r#"group(apiserver_request_sli_duration_seconds_bucket{verb="LIST", scope="cluster", le=~"30(.0)?"})"#, "1"),
    (r#"group(apiserver_request_sli_duration_seconds_bucket{verb="LIST", scope="namespace", le=~"5(.0)?"})"#, "1"),
    (r#"group(apiserver_request_sli_duration_seconds_bucket{verb="POST", le=~"1(.0)?"})"#, "1"),
    (r#"group(rest_client_requests_total{job="apiserver", code="200"})"#, "1"),
    (r#"count(kubelet_running_pods * on (instance) group_left (node) kubelet_node_name{node!=""})"#, "2"),
    ("min(up)", "1"),
    ("min(kubernetes_healthcheck)", "1"),
    (r#"scheduler_scheduling_attempt_duration_seconds_count{result="scheduled"}"#, "1"),
    (r#"scheduler_schedule_attempts_total{result="unschedulable"} > bool 0"#, "1"),
    ("sum(scheduler_pod_scheduling_sli_duration_seconds_count)", "1"),
    ("scheduler_scheduling_algorithm_duration_seconds_count >= bool 2", "1"),
    (r#"scheduler_pending_pods{queue="unschedulable"}"#, "1"),
    (r#"sum(workqueue_adds_total{job="kube-controller-manager"}) > bool 0"#, "1"),
    (r#"absent(workqueue_adds_total{job=~"kube-scheduler|kube-proxy"}) * 0"#, "0"),
    ("count(kubeproxy_network_programming_duration_seconds_count > 0)", "2"),
    (r#"count(sum by (job) (rest_client_requests_total{job=~"kube-.*"}))"#, "3"),
    ("count(sum by (job) (process_resident_memory_bytes and go_goroutines))", "6"),
];

#[test]
fn prometheus_scrapes_every_component() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?, Host::new(&lab, "b")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([a, b]: &mut [Host; 2]) -> Result<()> {
    let _other_program = a.machine.spawn("httpd", a.machine.command("busybox").args(["httpd", "-f", "-p", "10257"]))?;
    a.prints("ss -Hltn sport 10257 | wc -l", "1")?;
    let flags = "--foreground --metrics-bind-address 0.0.0.0:10249";
    let output = a.start(&format!("init {flags}"), "--discovery-token-ca-cert-hash")?;
    ensure!(output.contains("instead of 10257: Address"), "no warning about the port in:\n{output}");
    let join = host::join_arguments(&output)?;
    b.start(&format!("{join} {flags} --conntrack-tcp-timeout-established 2h"), "Ready after")?;
    for (host, seconds) in [(&*a, "86400"), (&*b, "7200")] {
        host.prints("cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established", seconds)?;
        host.load_image()?;
    }
    std::fs::write(a.machine.dir().join("objects.yaml"), include_str!("objects.yaml"))?;
    a.prints("kubectl apply -f objects.yaml >/dev/null && kubectl create token prometheus >token", "")?;
    let _prometheus = start_prometheus(a)?;

    let status = "curl -sk -o /dev/null -w '%{http_code}' https://127.0.0.1:10259/metrics";
    a.prints(status, "403")?;
    a.prints(&format!("{status} --oauth2-bearer \"$(kubectl create token default)\""), "403")?;
    // A proxy times only changes that come after its start, and a trigger time has whole seconds: by the first scrape, one has passed.
    wait_for_output("the first scrape", "1", TIMEOUT, || evaluate(a, "max(up)"))?;
    a.sh("kubectl expose deployment work --port 80")?;
    for (query, expected) in EXPECTED {
        wait_for_output(query, expected, TIMEOUT, || evaluate(a, query))?;
    }
    Ok(())
}

fn start_prometheus(host: &Host) -> Result<Process> {
    let service = |name: &str| keep("__meta_kubernetes_service_name", name);
    let labelled = |name: &str| keep("__meta_kubernetes_service_label_app_kubernetes_io_name", name);
    let port = |name: &str| keep("__meta_kubernetes_endpointslice_port_name", name);
    let mut jobs = vec![
        job("apiserver", "endpointslice", "https", "/metrics", &[service("kubernetes"), port("https")]),
        job("kube-proxy", "endpoints", "http", "/metrics", &[labelled("kube-proxy")]),
        job("kube-dns", "endpointslice", "http", "/metrics", &[service("kube-dns"), port("metrics")]),
        job("chart-coredns", "endpoints", "http", "/metrics", &[service("chart-coredns")]),
    ];
    for name in ["kube-scheduler", "kube-controller-manager"] {
        for (suffix, path) in [("", "/metrics"), ("-slis", "/metrics/slis")] {
            let selected = [labelled(name), port("https-metrics")];
            jobs.push(job(&format!("{name}{suffix}"), "endpointslice", "https", path, &selected));
        }
    }
    for path in ["", "/cadvisor", "/probes", "/resource", "/slis"] {
        jobs.push(job(&format!("kubelet{path}"), "node", "https", &format!("/metrics{path}"), &[]));
    }
    let config = json!({"global": {"scrape_interval": "5s"}, "scrape_configs": jobs});
    std::fs::write(host.machine.dir().join("prometheus.json"), config.to_string())?;
    let mut command = host.machine.command(PROMETHEUS);
    command.args([
        "--config.file=prometheus.json",
        "--storage.tsdb.path=series",
        "--web.listen-address=127.0.0.1:9090",
    ]);
    host.machine.spawn("prometheus", &mut command)
}

fn job(name: &str, role: &str, scheme: &str, path: &str, relabelings: &[Value]) -> Value {
    let token = json!({"credentials_file": "token"});
    let tls = json!({"insecure_skip_verify": true});
    let discovery = json!({"role": role, "api_server": "https://127.0.0.1:6443", "authorization": token.clone(), "tls_config": tls.clone()});
    json!({"job_name": name, "scheme": scheme, "metrics_path": path, "authorization": token, "tls_config": tls,
        "kubernetes_sd_configs": [discovery], "relabel_configs": relabelings.to_vec()})
}

fn keep(label: &str, value: &str) -> Value {
    json!({"action": "keep", "source_labels": [label], "regex": value})
}

/// Returns the values of an instant query.
fn evaluate(host: &Host, query: &str) -> Result<String> {
    let response = host.sh(&format!("curl -sS --data-urlencode 'query={query}' 127.0.0.1:9090/api/v1/query"))?;
    let response: Value = coracle_json::from_str(&response)?;
    let series = response["data"]["result"].as_array().into_iter().flatten();
    Ok(series.filter_map(|series| series["value"][1].as_str()).collect::<Vec<_>>().join(" "))
}
