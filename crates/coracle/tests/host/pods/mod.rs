//! End-to-end tests of what the kubelet does for pods: logs, probes, restarts, resizing, streams, volumes and metrics.
//!
//! The scenarios share one cluster and run in parallel, each in its own namespace.

mod clients;
mod lifecycle;
mod metrics;
mod pressure;
mod volumes;

use std::time::Duration;

use coracle_json::{Value, json};
use coracle_testkit::{Cluster, Kubectl, Options, busybox_files, coracle_binary, write_layout};

const IMAGE: &str = "example.test/busybox:1.0";
const TIMEOUT: Duration = Duration::from_secs(180);

type Scenario = fn(&Kubectl);

const SCENARIOS: &[(&str, Scenario)] = &[
    ("client-go", clients::client_go),
    ("fabric8", clients::fabric8),
    ("run", clients::run_prints_once_and_returns_the_exit_code),
    ("previous-logs", lifecycle::previous_logs_follow_last_state),
    ("restart-all", lifecycle::restart_all_sets_last_state),
    ("resize", lifecycle::pod_level_resize_updates_the_cgroup),
    ("sub-path", volumes::sub_path_inherits_the_mode),
    ("secrets", volumes::secrets_stay_exact_and_in_memory),
    ("propagation", volumes::a_sub_path_receives_mounts),
    ("nested", volumes::mounts_below_read_only_volumes_survive_updates),
    ("unsupported", volumes::unsupported_types_are_named),
    ("metrics", metrics::endpoints_report_measured_values),
    ("node-logs", metrics::node_logs_are_served),
];

#[test]
fn kubelet_runs_pods_as_upstream_does() {
    let mut cluster = Cluster::start(Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.217.0.0/24".to_owned(),
        service_cidr: "10.87.0.0/16".to_owned(),
        ..Options::default()
    })
    .expect("start the cluster");
    let layout = cluster.scratch().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files().expect("read busybox")).expect("write the image");
    cluster.load_image(&layout).expect("load the image");
    let failed: Vec<&str> = std::thread::scope(|scope| {
        let threads: Vec<_> = SCENARIOS
            .iter()
            .map(|(name, scenario)| {
                let kubectl = cluster.kubectl(name);
                let thread = scope.spawn(move || {
                    let _ = kubectl.ok(&["create", "namespace", name]);
                    kubectl.wait("serviceaccount/default", ".metadata.name", "default", TIMEOUT);
                    scenario(&kubectl);
                });
                (*name, thread)
            })
            .collect();
        threads.into_iter().filter_map(|(name, thread)| thread.join().err().map(|_| name)).collect()
    });
    volumes::block_device_from_format_to_reset(&mut cluster);
    assert!(failed.is_empty(), "failed: {failed:?}");
}

/// Returns a container that runs `script`, with `fields` added.
fn container(name: &str, script: &str, fields: &Value) -> Value {
    let mut container = fields.clone();
    container["name"] = json!(name);
    container["image"] = json!(IMAGE);
    container["command"] = json!(["sh", "-c", script]);
    container
}

fn create_pod(kubectl: &Kubectl, name: &str, mut spec: Value) {
    spec["terminationGracePeriodSeconds"] = json!(1);
    kubectl.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
}

fn wait_ready(kubectl: &Kubectl, pod: &str) {
    kubectl.wait(&format!("pod/{pod}"), r#".status.conditions[?(@.type=="Ready")].status"#, "True", TIMEOUT);
}

/// Fetches a path of the kubelet's API through the API server.
fn kubelet_get(kubectl: &Kubectl, path: &str) -> String {
    kubectl.ok(&["get", "--raw", &format!("/api/v1/nodes/node-1/proxy/{path}")])
}
