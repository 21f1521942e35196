//! Tests the memory use of a control plane without a node.

use std::path::Path;
use std::sync::Arc;

use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi, Kubeconfig, WriteParams};
use coracle_json::json;
use http_body_util::BodyExt as _;
use tokio::task::JoinSet;

use crate::no_node::TestDir;

/// In total half the size of 10,000 typical pods, and faster to create.
const PODS: usize = 1_000;
const POD_BYTES: usize = 10_000;
const LISTS: usize = 64;

fn pod(index: usize) -> Vec<u8> {
    let text = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("p{index}"), "annotations": {"text": "x".repeat(POD_BYTES)}},
        "spec": {"containers": [{"name": "c", "image": "registry.example/web:1.0"}]},
    });
    text.to_string().into_bytes()
}

async fn create(pods: &Arc<DynamicApi>) {
    let mut tasks = JoinSet::new();
    for first in 0..16 {
        let pods = pods.clone();
        tasks.spawn(async move {
            for index in (first..PODS).step_by(16) {
                pods.create(pod(index), &WriteParams::default()).await.expect("create");
            }
        });
    }
    tasks.join_all().await;
}

/// Streams a list response, discarding the chunks, and returns its size in bytes.
async fn drain_list(pods: &DynamicApi, accept: &str) -> usize {
    let request = http::Request::get(pods.path("", "")).header("accept", accept).body(Default::default());
    let mut body = pods.client().send(request.expect("request")).await.expect("response").into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame.expect("complete").data_ref().map_or(0, |data| data.len());
    }
    bytes
}

/// Returns the peak resident memory in bytes since [`reset_peak`].
fn peak(pid: u32) -> usize {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("line");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("number") * 1024
}

/// Resets the peak resident memory. See `man 5 proc_pid_clear_refs`.
fn reset_peak(pid: u32) {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("write");
}

#[test]
fn a_small_process_holds_no_huge_pages() {
    let dir = TestDir::new();
    let running = dir.start(&dir.path("data"));
    let text = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", running.0.id())).expect("smaps_rollup");
    assert_eq!(text.lines().find_map(|line| line.strip_prefix("AnonHugePages:")).map(str::trim), Some("0 kB"));
}

#[test]
fn concurrent_lists_use_bounded_memory() {
    let dir = TestDir::new();
    let data = dir.path("data");
    // A debug build on a busy machine needs more than the default minute for all lists.
    let flags =
        ["--no-scheduler", "--no-controllers", "--disable-admission-plugins=ServiceAccount", "--request-timeout=15m"];
    let running = dir.start_with(&data, &flags);
    let pid = running.0.id();
    let kubeconfig = Kubeconfig::load(&dir.path("kubeconfig")).expect("kubeconfig");
    let config = kubeconfig.client_config(None, Path::new("/")).expect("config");
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        let client = Client::connect(config, "test").expect("client");
        let pods = Arc::new(DynamicApi::namespaced(&client, &Gvr::new("", "v1", "pods"), "default"));
        create(&pods).await;
        for accept in ["application/json", "application/vnd.kubernetes.protobuf"] {
            reset_peak(pid);
            let before = peak(pid);
            let mut lists = JoinSet::new();
            for _ in 0..LISTS {
                let pods = pods.clone();
                lists.spawn(async move { drain_list(&pods, accept).await });
            }
            let bytes = lists.join_all().await;
            let grown = peak(pid).saturating_sub(before);
            eprintln!("{accept}: {} bytes each, grown by {grown} from {before}", bytes[0]);
            assert!(bytes.iter().all(|length| *length > PODS * POD_BYTES), "{bytes:?}");
            assert!(grown < 64 << 20, "grown by {grown} bytes for {LISTS} lists of {} bytes", bytes[0]);
        }
    });
}

#[test]
fn an_invalid_pod_uses_bounded_memory() {
    let dir = TestDir::new();
    let running = dir.start_with(&dir.path("data"), &["--no-scheduler"]);
    let kubeconfig = Kubeconfig::load(&dir.path("kubeconfig")).expect("kubeconfig");
    let config = kubeconfig.client_config(None, Path::new("/")).expect("config");
    let empty = vec![json!({}); 199_000];
    tokio::runtime::Runtime::new().expect("runtime").block_on(async {
        let client = Client::connect(config, "test").expect("client");
        let pods = DynamicApi::namespaced(&client, &Gvr::new("", "v1", "pods"), "default");
        for containers in [json!([{"name": "a", "image": "a", "volumeMounts": empty.clone()}]), json!(empty)] {
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": containers}});
            reset_peak(running.0.id());
            let before = peak(running.0.id());
            let error = pods.create(pod.to_string().into_bytes(), &WriteParams::default()).await.expect_err("invalid");
            // The kernel's counters are approximate, so the peak can fall.
            let grown = peak(running.0.id()).saturating_sub(before);
            assert_eq!(error.status().map(|status| status.code), Some(422), "{error}");
            assert!(grown < 100 << 20, "grown by {grown} bytes");
        }
    });
}

#[test]
fn the_limit_of_the_store_counts_decoded_objects() {
    let dir = TestDir::new();
    let _running =
        dir.start_with(&dir.path("data"), &["--no-scheduler", "--no-controllers", "--store-size-limit=16Mi"]);
    let kubeconfig = Kubeconfig::load(&dir.path("kubeconfig")).expect("kubeconfig");
    let config = kubeconfig.client_config(None, Path::new("/")).expect("config");
    tokio::runtime::Runtime::new().expect("runtime").block_on(async {
        let client = Client::connect(config, "test").expect("client");
        let deployments = DynamicApi::namespaced(&client, &Gvr::new("apps", "v1", "deployments"), "default");

        // Each source has three bytes of JSON.
        for (sources, refusal) in [(60_000, Some(413)), (20_000, None), (20_000, Some(507)), (3, None)] {
            let volume = json!({"name": "v", "projected": {"sources": vec![json!({}); sources]}});
            let template = json!({"metadata": {"labels": {"a": "a"}},
                "spec": {"containers": [{"name": "c", "image": "c"}], "volumes": [volume]}});
            let deployment = json!({"metadata": {"generateName": "d-"},
                "spec": {"replicas": 0, "selector": {"matchLabels": {"a": "a"}}, "template": template}});
            let created = deployments.create(deployment.to_string().into_bytes(), &WriteParams::default()).await;
            assert_eq!(created.err().map(|error| error.status().expect("a status").code), refusal, "{sources}");
        }
    });
}
