//! Tests of `/metrics` against the Prometheus exposition format, and of the server's introspection endpoints.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::UserInfo;
use coracle_json::{Value, json};

use crate::common::Cluster;
use crate::serving::{MAPS, Method, get, make, send};

/// Returns the violations of the exposition format in `text`.
fn problems(text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut kinds: BTreeMap<&str, &str> = BTreeMap::new();
    let mut helped = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut over = BTreeSet::new();
    let mut current = "";
    let mut histograms: BTreeMap<String, Vec<(String, f64)>> = BTreeMap::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let name = rest.split(' ').next().unwrap_or_default();
            if !helped.insert(name) {
                problems.push(format!("{name} is explained twice"));
            }
            continue;
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap_or((rest, ""));
            if kinds.insert(name, kind).is_some() || !over.insert(current) {
                problems.push(format!("{name} comes twice"));
            }
            current = name;
            continue;
        }
        let (series, value) = line.rsplit_once(' ').unwrap_or((line, ""));
        let Ok(value) = value.parse::<f64>() else {
            problems.push(format!("{line}: no number"));
            continue;
        };
        if !seen.insert(series) {
            problems.push(format!("{series} comes twice"));
        }
        let name = series.split('{').next().unwrap_or_default();
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        let is_histogram = kinds.get(current) == Some(&"histogram");
        if (if is_histogram { base.unwrap_or_default() } else { name }) != current {
            problems.push(format!("{series} stands under {current}"));
        }
        if is_histogram && !name.ends_with("_sum") {
            let labels = series.split_once('{').map_or("", |(_, labels)| labels.trim_end_matches('}'));
            let (rest, le) = match labels.rsplit_once("le=\"") {
                Some((rest, le)) => (rest.trim_end_matches(','), le.trim_end_matches('"')),
                None => (labels, "count"),
            };
            histograms.entry(format!("{current} {rest}")).or_default().push((le.to_owned(), value));
        }
    }
    for (name, buckets) in &histograms {
        let values: Vec<f64> = buckets.iter().map(|(_, value)| *value).collect();
        let ends: Vec<&str> = buckets.iter().rev().take(2).map(|(le, _)| le.as_str()).collect();
        if ends != ["count", "+Inf"] || !values.is_sorted() || values[values.len() - 1] != values[values.len() - 2] {
            problems.push(format!("{name}: {buckets:?}"));
        }
    }
    problems.extend(kinds.keys().filter(|name| !helped.contains(*name)).map(|name| format!("{name} has no help")));
    problems
}

async fn only_the_loss_of_an_available_server_is_counted(admin: &dyn coracle_client::Transport) {
    const STATUS: &str = "/apis/apiregistration.k8s.io/v1/apiservices/v1.away.example.com/status";
    let lost = "\naggregator_unavailable_apiservice_total{name=\"v1.away.example.com\",reason=\"ServiceNotFound\"} 1\n";
    let shows = async |path: &str, text: &str| get(admin, path).await.1.contains(text);
    crate::serving::until("the server is checked", || shows(STATUS, "ServiceNotFound")).await;
    assert!(!shows("/metrics", lost).await, "it has never been available");

    let available = get(admin, STATUS).await.1.replace("\"False\"", "\"True\"");
    assert_eq!(send(admin, Method::PUT, STATUS, available).await.status(), 200);
    crate::serving::until("the loss is counted", || shows("/metrics", lost)).await;
    crate::serving::until("the loss is stored", || shows(STATUS, "\"False\"")).await;
}

/// Deletes the APIService too.
async fn series_go_with_their_objects(admin: &dyn coracle_client::Transport) {
    const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const HOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    const THINGS: &str = "/apis/gone.example.com/v1/things";
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "things.gone.example.com"},
        "spec": {"group": "gone.example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [
            {"name": "v1", "served": true, "storage": true, "deprecated": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    let hook = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "gone"},
        "webhooks": [{"name": "hook.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
            "clientConfig": {"service": {"namespace": "default", "name": "none"}},
            "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["things"]}]}]});
    make(admin, CRDS, crd).await;
    make(admin, HOOKS, hook).await;
    let is_served = async |path: &str| get(admin, path).await.0 == 200;
    crate::serving::until("the CRD is served", || is_served(THINGS)).await;
    make(admin, THINGS, json!({"apiVersion": "gone.example.com/v1", "kind": "Thing", "metadata": {"name": "a"}})).await;

    let lacks = async |text: &str| !get(admin, "/metrics").await.1.contains(text);
    assert!(is_served(&format!("{THINGS}?fieldSelector=metadata.name%3Da")).await);
    let returned = r#"list_returned_objects_total{group="gone.example.com",resource="things",storage="watchcache"} 1"#;
    assert!(!lacks(returned).await);
    for text in ["name=\"hook.example.com\"", "type=\"gone.example.com", "deprecated_apis{group=\"gone.example.com\""] {
        assert!(!lacks(text).await, "{text}");
    }
    for path in [CRDS, HOOKS, "/apis/apiregistration.k8s.io/v1/apiservices/v1.away.example.com"] {
        assert_eq!(send(admin, Method::DELETE, path, "").await.status(), 200);
    }
    crate::serving::until("the series are gone", || lacks("example.com")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_use_valid_exposition_format() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    make(&admin, MAPS, json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}})).await;
    let away = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.away.example.com"},
        "spec": {"group": "away.example.com", "version": "v1", "groupPriorityMinimum": 10, "versionPriority": 10,
            "service": {"namespace": "default", "name": "none"}}});
    make(&admin, "/apis/apiregistration.k8s.io/v1/apiservices", away).await;
    for path in ["/api/v1/pods", "/nothing", "/api/v1/namespaces/default/pods/none", "/readyz?verbose"] {
        get(&admin, path).await;
    }
    // A plaintext client, which fails the TLS handshake.
    let mut stream = tokio::net::TcpStream::connect(cluster.address).await.expect("connected");
    tokio::io::AsyncWriteExt::write_all(&mut stream, b"GET / HTTP/1.1\r\n\r\n").await.expect("written");
    let shows = async |line: &str| get(&admin, "/metrics").await.1.contains(line);
    crate::serving::until("the failed handshake is counted", || shows("\napiserver_tls_handshake_errors_total 1\n"))
        .await;
    only_the_loss_of_an_available_server_is_counted(&admin).await;
    let (_, text) = get(&admin, "/metrics").await;
    assert_eq!(problems(&text), Vec::<String>::new());
    for line in [
        "aggregator_unavailable_apiservice{name=\"v1.away.example.com\"} 1",
        "aggregator_unavailable_apiservice{name=\"v1.apps\"} 0",
        "authentication_attempts{result=\"success\"} ",
        "etcd_requests_total{operation=\"create\",type=\"configmaps\"} ",
        "apiserver_resource_size_estimate_bytes{group=\"\",resource=\"configmaps\"} ",
        "apiserver_storage_size_bytes{storage_cluster_id=\"embedded\"} ",
    ] {
        assert!(text.contains(&format!("\n{line}")), "{line} is not in {text}");
    }
    series_go_with_their_objects(&admin).await;
    let (_, slis) = get(&admin, "/metrics/slis").await;
    assert_eq!(problems(&slis), Vec::<String>::new());
    assert!(slis.contains("\nkubernetes_healthcheck{name=\"ping\",type=\"livez\"} 1\n"), "{slis}");
    let counted = "\nkubernetes_healthchecks_total{name=\"ping\",status=\"success\",type=\"readyz\"} 1\n";
    assert!(slis.contains(counted), "{slis}");
}

#[tokio::test]
async fn serves_diagnostic_pages() {
    let options = coracle_apiserver::ServingOptions {
        flags: vec![("request-timeout".to_owned(), "30s".to_owned())],
        ..Default::default()
    };
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options = options).await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let (code, status) = get(&admin, "/statusz").await;
    assert!(code == 200 && status.contains("\nBinary version: 1.37.3\nEmulation version: 1.37\n"), "{status}");
    let (code, flags) = get(&admin, "/flagz").await;
    assert!(code == 200 && flags.ends_with("\nrequest-timeout: 30s\n"), "{flags}");
    assert_eq!(send(&admin, Method::GET, "/debug/pprof", "").await.headers()["location"], "/debug/pprof/");
    assert_eq!(get(&admin, "/debug/pprof/").await.0, 200);
    assert_eq!(get(&admin, "/debug/pprof/heap").await, (404, "Unknown profile\n".to_owned()));
    for path in ["/logs/", "/metrics/", "/readyz/", "/readyz/ping/", "/statusz/"] {
        assert_eq!(get(&admin, path).await.0, 404, "{path}");
    }
    let anonymous = cluster.server.in_process(UserInfo::authenticated("eve", &[]));
    for path in ["/statusz", "/flagz", "/debug/pprof/", "/metrics", "/metrics/slis", "/logs"] {
        assert_eq!(get(&anonymous, path).await.0, 403, "{path}");
    }
    // The resource metrics API has an APIService like any other group.
    let api_service = get(&admin, "/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io").await.1;
    let api_service: Value = coracle_json::from_str(&api_service).expect("JSON");
    assert_eq!(api_service["status"]["conditions"][0]["status"], "True", "{api_service}");
}

#[tokio::test]
async fn pretty_printed_lists_are_streamed() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    for layout in ["empty", "full"] {
        let plain: Value = coracle_json::from_str(&get(&admin, MAPS).await.1).expect("JSON");
        // The server's own background writes advance the list's resourceVersion.
        let version = plain["metadata"]["resourceVersion"].as_str().expect("resourceVersion");
        let same_list = format!("{MAPS}?resourceVersion={version}&resourceVersionMatch=Exact");
        let (_, pretty) = get(&admin, &format!("{same_list}&pretty=true")).await;
        assert_eq!(pretty, format!("{}\n", coracle_json::to_string_pretty(&plain).expect("JSON")), "{layout}");
        let request = http::Request::get(&same_list).header("accept", "application/yaml");
        let response =
            coracle_client::Transport::send(&admin, request.body(bytes::Bytes::new()).expect("request")).await;
        let response = response.expect("sent");
        assert_eq!(response.headers()["content-type"], "application/yaml");
        let (_, yaml) = crate::serving::text(response).await;
        let read: Value = coracle_api_meta::yaml::from_str(&yaml).expect("YAML");
        assert_eq!(read, plain, "{yaml}");
        for name in ["a", "b"] {
            let data = json!({"k": "x\ny: z\n\n  - w\n", "number": "007", "long": "x ".repeat(40_000)});
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
            if layout == "empty" {
                make(&admin, MAPS, map).await;
            }
        }
    }
    let curl = http::Request::get(MAPS).header("user-agent", "curl/8.0").body(bytes::Bytes::new()).expect("request");
    let response = coracle_client::Transport::send(&admin, curl).await.expect("sent");
    assert!(crate::serving::text(response).await.1.starts_with("{\n  \"kind\": \"ConfigMapList\",\n"));
    let metrics = get(&admin, "/metrics").await.1;
    let is_size = |line: &&str| line.starts_with("apiserver_response_sizes_count{") && line.contains("verb=\"LIST\"");
    let sizes: Vec<&str> = metrics.lines().filter(is_size).filter(|line| line.contains("=\"configmaps\"")).collect();
    assert!(sizes.len() == 1 && sizes[0].ends_with(" 7"), "{sizes:?}");
}
