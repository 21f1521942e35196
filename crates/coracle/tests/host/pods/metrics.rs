//! The kubelet's metrics endpoints and `/logs/`.

use std::collections::BTreeSet;
use std::io::Write;

use coracle_json::json;
use coracle_testkit::{Kubectl, wait_for};

use crate::pods::{IMAGE, TIMEOUT, container, create_pod, kubelet_get, wait_ready};

/// Returns the value of the first sample of `name` whose labels contain all of `labels`.
pub fn sample(text: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(name)).filter(|rest| rest.starts_with(['{', ' ']));
    let line = lines.find(|line| labels.iter().all(|label| line.contains(label)))?;
    line.rsplit('}').next()?.split_whitespace().next()?.parse().ok()
}

/// Scrapes an endpoint and checks that it repeats no series and no family.
fn scrape(kubectl: &Kubectl, path: &str) -> String {
    let text = kubelet_get(kubectl, path);
    let mut seen = BTreeSet::new();
    for line in text.lines() {
        let series = if line.starts_with('#') { line } else { line.rsplit_once(' ').expect("a value").0 };
        assert!(seen.insert(series), "{path} repeats {series}");
    }
    text
}

/// Waits until each family has a positive sample with the labels.
fn wait_positive(kubectl: &Kubectl, path: &str, labels: &[&str], families: &[&str]) {
    let mut text = scrape(kubectl, path);
    for family in families {
        wait_for(&format!("a positive {family} with {labels:?} in {path}"), TIMEOUT, || {
            if sample(&text, family, labels).is_some_and(|value| value > 0.0) {
                return Some(());
            }
            text = scrape(kubectl, path);
            None
        });
    }
}

pub fn endpoints_report_measured_values(kubectl: &Kubectl) {
    let fields = json!({
        "env": [{"name": "FILE", "value": "/tmp/file"}],
        "resources": {"limits": {"cpu": "50m", "memory": "64Mi"}},
        // No shell: only the kubelet can expand the variable.
        "readinessProbe": {"exec": {"command": ["test", "-f", "$(FILE)"]}, "periodSeconds": 1, "timeoutSeconds": 30},
    });
    // The kernel may reclaim the file's pages at any time. Those in /dev/shm count as page cache too, and stay.
    let script = "for d in /dev/shm /tmp; do dd if=/dev/zero of=$d/file bs=1M count=2; done
                  httpd -p 8080; while :; do :; done";
    create_pod(kubectl, "busy", json!({"containers": [container("main", script, &fields)]}));
    wait_ready(kubectl, "busy");
    let address = format!("{}:8080", kubectl.value("pod/busy", ".status.podIP")).parse().expect("the pod's address");
    wait_for("a connection to the pod", TIMEOUT, || std::net::TcpStream::connect_timeout(&address, TIMEOUT).ok());
    check_cadvisor(kubectl);
    let pod = r#"namespace="metrics",pod="busy""#;
    let probe = [pod, r#"probe_type="Readiness",result="successful""#];
    wait_positive(kubectl, "metrics/probes", &probe, &["prober_probe_total"]);
    let resource =
        ["pod_cpu_usage_seconds_total", "container_memory_working_set_bytes", "container_start_time_seconds"];
    wait_positive(kubectl, "metrics/resource", &[pod], &resource);
    wait_positive(kubectl, "metrics", &[r#""run_podsandbox""#], &["kubelet_runtime_operations_total"]);
    let kubelet = [
        "kubelet_node_name",
        "kubelet_running_pods",
        "kubelet_pod_start_duration_seconds_count",
        "kubelet_pod_worker_duration_seconds_count",
        "kubelet_cgroup_manager_duration_seconds_count",
        "kubelet_runtime_operations_duration_seconds_sum",
        "kubernetes_build_info",
        "rest_client_requests_total",
        "storage_operation_duration_seconds_count",
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
    ];
    wait_positive(kubectl, "metrics", &[], &kubelet);
    wait_positive(kubectl, "metrics", &["kubernetes.io/projected", "actual"], &["volume_manager_total_volumes"]);
    let _ = kubectl.ok(&["delete", "pod", "busy"]);
    assert!(!scrape(kubectl, "metrics/probes").contains(pod), "a deleted pod has no series");
}

fn check_cadvisor(kubectl: &Kubectl) {
    let path = "metrics/cadvisor";
    let pod = r#"namespace="metrics",pod="busy""#;
    let image = format!("image=\"{IMAGE}\"");
    let container = [r#"container="main""#, image.as_str(), pod];
    let usage = ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes", "container_memory_rss"];
    wait_positive(kubectl, path, &container, &usage);
    wait_positive(kubectl, path, &[r#"container="""#, r#"image="""#, pod], &usage);
    wait_positive(kubectl, path, &[r#"id="/""#], &usage);
    let details = [
        "container_cpu_cfs_periods_total",
        "container_cpu_cfs_throttled_periods_total",
        "container_cpu_cfs_throttled_seconds_total",
        "container_memory_cache",
        "container_fs_usage_bytes",
        "container_fs_limit_bytes",
        "container_processes",
    ];
    wait_positive(kubectl, path, &container, &details);
    let network = ["container_network_receive_bytes_total", "container_network_transmit_packets_total"];
    wait_positive(kubectl, path, &[pod, r#"image="pause""#, r#"interface="eth0""#], &network);
    wait_positive(kubectl, path, &[], &["machine_cpu_cores", "machine_memory_bytes"]);
    let text = scrape(kubectl, path);
    let limits = ["container_spec_cpu_quota", "container_spec_cpu_period", "container_spec_memory_limit_bytes"];
    assert_eq!(limits.map(|name| sample(&text, name, &container)), [5e3, 1e5, 67_108_864.0].map(Some));
}

pub fn node_logs_are_served(kubectl: &Kubectl) {
    let mut file = tempfile::Builder::new().prefix("coracle-test-").tempfile_in("/var/log").expect("create a log");
    file.write_all(b"a line\n").expect("write the log");
    let name = file.path().file_name().expect("a name").to_string_lossy();
    assert!(kubelet_get(kubectl, "logs/").contains(&*name));
    assert_eq!(kubelet_get(kubectl, &format!("logs/{name}")), "a line\n");
}
