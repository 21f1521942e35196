//! The proxy follows the API: its transactions on the host, and its health check responses.

#![allow(clippy::disallowed_methods)]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use coracle_fake_api::FakeApi;
use coracle_host_net::{Flow, Recorder};
use coracle_json::{Value, json};
use coracle_nft::{Change, Family};
use coracle_proxy::{Config, run_on};
use coracle_testkit::wait_for_async;
use tokio_util::sync::CancellationToken;

const SERVICES: &str = "/api/v1/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const TIMEOUT: Duration = Duration::from_secs(10);

fn config() -> Config {
    Config {
        node_name: "node-1".to_owned(),
        service_cidrs: vec!["10.96.0.0/12".parse().expect("a CIDR")],
        ..Config::default()
    }
}

fn service(spec: Value) -> Value {
    let mut merged = json!({"clusterIP": "10.96.0.1", "ports": [{"name": "dns", "port": 53, "protocol": "UDP"}]});
    for (key, value) in spec.as_object().expect("an object") {
        merged[key] = value.clone();
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "dns", "namespace": "default"}, "spec": merged})
}

fn slice(addresses: &[&str]) -> Value {
    let endpoints: Vec<Value> =
        addresses.iter().map(|address| json!({"addresses": [address], "nodeName": "node-1"})).collect();
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "dns-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "dns"}},
        "addressType": "IPv4", "ports": [{"name": "dns", "port": 53, "protocol": "UDP"}], "endpoints": endpoints})
}

/// Waits for a transaction that matches `predicate`.
async fn transaction(host: &Recorder, predicate: impl Fn(&[Change]) -> bool) -> Vec<Change> {
    let poll = async {
        loop {
            for (_, changes) in host.take_changes() {
                if predicate(&changes) {
                    return changes;
                }
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect("the transaction")
}

fn adds_rule_to(changes: &[Change], address: &str) -> bool {
    changes.iter().any(|change| matches!(change, Change::AddRule { rule, .. } if format!("{rule:?}").contains(address)))
}

#[tokio::test]
async fn changes_become_transactions() {
    let api = FakeApi::default();
    let host = Arc::new(Recorder::new());
    let stop = CancellationToken::new();
    api.put(SERVICES, service(json!({})));
    api.put(SLICES, slice(&["10.244.0.5"]));
    let flow = |to: &str| Flow {
        source: "10.244.0.9:5353".parse().expect("a socket"),
        destination: "10.96.0.1:53".parse().expect("a socket"),
        translated: to.parse().expect("a socket"),
    };
    host.set_udp_flows(vec![flow("10.244.0.5:53"), flow("10.244.0.4:53")]);
    let running = tokio::spawn(run_on(config(), api.client(), host.clone(), stop.clone()));
    let first = transaction(&host, |_| true).await;
    assert_eq!(first.first(), Some(&Change::ReplaceTable));
    assert!(adds_rule_to(&first, "10.244.0.5"), "the first table is complete: {first:#?}");

    host.simulate_external_change(Family::Ip, &config().table);
    let again = transaction(&host, |changes| !changes.is_empty()).await;
    assert_eq!(again.first(), Some(&Change::ReplaceTable), "rebuilt after an external change");

    api.put(SLICES, slice(&["10.244.0.5", "10.244.0.6"]));
    let more = transaction(&host, |changes| !changes.is_empty()).await;
    assert!(more.len() < 10 && adds_rule_to(&more, "10.244.0.6"), "{more:#?}");

    api.delete(SLICES, "default", "dns-1");
    let deleted = transaction(&host, |changes| !changes.is_empty()).await;
    assert!(deleted.iter().any(|change| matches!(change, Change::DeleteChain(name) if name.contains("default/dns"))));
    api.delete(SERVICES, "default", "dns");
    transaction(&host, |changes| changes.iter().any(|c| matches!(c, Change::DeleteElements { .. }))).await;
    let lines = host.take();
    assert!(lines.contains(&"deleted 1 UDP flows".to_owned()), "{lines:?}");
    stop.cancel();
    running.await.expect("no panic").expect("no error");
}

#[tokio::test]
async fn follows_added_service_cidrs() {
    let api = FakeApi::default();
    let host = Arc::new(Recorder::new());
    let stop = CancellationToken::new();
    let running = tokio::spawn(run_on(config(), api.client(), host.clone(), stop.clone()));
    transaction(&host, |_| true).await;
    let network = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.50.0.0/24", "fd00::/112"]}});
    api.put("/apis/networking.k8s.io/v1/servicecidrs", network);
    let drops = |change: &Change| match change {
        Change::AddRule { chain, rule } => chain == "cluster-ips-check" && format!("{rule:?}").contains("10.50.0.0/24"),
        _ => false,
    };
    transaction(&host, |changes| changes.iter().any(drops)).await;
    stop.cancel();
    running.await.expect("no panic").expect("no error");
}

#[tokio::test]
async fn health_check_reports_local_endpoints() {
    let api = FakeApi::default();
    let host = Arc::new(Recorder::new());
    let stop = CancellationToken::new();
    let free = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = free.local_addr().expect("an address").port();
    drop(free);
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": port});
    api.put(SERVICES, service(spec));
    api.put(SLICES, slice(&["10.244.0.5", "10.244.0.6"]));
    let running = tokio::spawn(run_on(config(), api.client(), host.clone(), stop.clone()));
    let healthy = wait_for_status(port, "200 OK").await;
    assert!(healthy.contains("X-Load-Balancing-Endpoint-Weight: 2\r\n"), "{healthy}");
    assert!(healthy.contains("\"localEndpoints\": 2"), "{healthy}");
    api.put(SLICES, slice(&[]));
    wait_for_status(port, "503 Service Unavailable").await;
    stop.cancel();
    running.await.expect("no panic").expect("no error");
}

/// Polls until the response has the status.
async fn wait_for_status(port: u16, status: &str) -> String {
    let request = move || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    };
    let probe = async || {
        let text = tokio::task::spawn_blocking(request).await.expect("no panic").unwrap_or_default();
        if text.starts_with(&format!("HTTP/1.1 {status}\r\n")) { Ok(text) } else { Err(text) }
    };
    wait_for_async(status, TIMEOUT, probe).await
}

#[tokio::test]
async fn unanswered_flows_are_deleted_once_when_their_node_dies() {
    let host = Arc::new(Recorder::new());
    let mut rules = coracle_proxy::Rules::new(&config(), host.clone());
    let mut slice = slice(&["10.244.1.5", "10.244.0.5"]);
    slice["endpoints"][0]["nodeName"] = json!("dead");
    rules.set_slice(None, Some(&Arc::new(coracle_json::from_value(slice).expect("a slice"))));
    for unreachable in [Some("dead"), Some("dead"), None] {
        rules.set_unreachable_nodes(&unreachable.into_iter().map(str::to_owned).collect());
        rules.sync().await.expect("sync");
    }
    let mut lines = host.take();
    lines.retain(|line| line.contains("TCP"));
    assert_eq!(lines, ["deleted the unanswered TCP flows to {10.244.1.5}"]);
}
