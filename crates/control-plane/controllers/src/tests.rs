//! The whole manager against a fake server, on virtual time.

use std::time::Duration;

use coracle_fake_api::FakeApi;
use coracle_json::json;
use tokio::time::sleep;
use tokio_util::sync::DropGuard;

use super::*;
use crate::fixtures::{clients, object, owned, with};

const PODS: &str = "/api/v1/pods";

fn run_only(controller: Controller, settings: Settings, api: &FakeApi) -> DropGuard {
    let stop = CancellationToken::new();
    let settings = Settings { controllers: vec![Choice::Enable(controller)], ..settings };
    let clock = coracle_tasks::Clock::simulated(jiff::Timestamp::now());
    let emulated_version = Some(KubeVersion::NEWEST);
    start(Config { settings, clock, emulated_version, ..Config::default() }, clients(api.client()), stop.clone());
    stop.drop_guard()
}

#[tokio::test(start_paused = true)]
async fn finished_pods_go_by_the_selection_and_the_threshold() {
    for (controller, finished_pods_max, left) in
        [(Controller::PodGc, Some(1), 1), (Controller::PodGc, None, 3), (Controller::Job, Some(1), 3)]
    {
        let api = FakeApi::default();
        for name in ["a", "b", "c"] {
            api.put(PODS, with(object(name), "status.phase", json!("Failed")));
        }

        let _running = run_only(controller, Settings { finished_pods_max, ..Settings::default() }, &api);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(api.list(PODS, "")["items"].as_array().map(Vec::len), Some(left));
    }
}

#[tokio::test(start_paused = true)]
async fn a_quota_keeps_its_usage_until_discovery_succeeds() {
    let api = FakeApi::default();
    let quota = with(object("q"), "spec.hard", json!({"secrets": "2"}));
    api.put("/api/v1/resourcequotas", with(quota, "status.used", json!({"secrets": "2"})));

    // This server has no discovery of `/api/v1`.
    let _running = run_only(Controller::ResourceQuota, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    let quota = api.get("/api/v1/resourcequotas", "ns", "q").expect("the quota");
    assert_eq!(quota["status"], json!({"hard": {"secrets": "2"}, "used": {"secrets": "2"}}));
}

#[tokio::test(start_paused = true)]
async fn changes_of_endpoints_are_gathered_for_the_batch_period() {
    const ENDPOINTS: &str = "/api/v1/endpoints";
    const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
    let period = Duration::from_secs(10);
    for (controller, written, settings) in [
        (Controller::Endpoints, ENDPOINTS, Settings { endpoints_batch_period: period, ..Settings::default() }),
        (Controller::EndpointSlice, SLICES, Settings { slices_batch_period: period, ..Settings::default() }),
        (Controller::Mirroring, SLICES, Settings { mirroring_batch_period: period, ..Settings::default() }),
    ] {
        let api = FakeApi::default();
        let is_mirror = controller == Controller::Mirroring;
        let selector = if is_mirror { json!({}) } else { json!({"app": "a"}) };
        let spec = json!({"selector": selector, "ipFamilies": ["IPv4"], "ports": [{"port": 80, "targetPort": 80}]});
        api.put("/api/v1/services", with(object("s"), "spec", spec));
        api.put("/api/v1/nodes", json!({"metadata": {"name": "n"}}));
        if controller == Controller::EndpointSlice {
            // This server generates no names.
            let labels = json!({"kubernetes.io/service-name": "s", "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
            let slice =
                with(with(owned("s-1", "Service", "s"), "metadata.labels", labels), "addressType", json!("IPv4"));
            api.put(SLICES, slice);
        }
        let _running = run_only(controller, settings, &api);
        sleep(period).await;

        // The second change does not postpone the write.
        for (ip, is_written) in [("10.0.0.1", false), ("10.0.0.2", true)] {
            if is_mirror {
                api.put(ENDPOINTS, with(object("s"), "subsets", json!([{"addresses": [{"ip": ip}]}])));
            } else {
                let pod = with(object("p"), "metadata.labels.app", json!("a"));
                let pod = with(pod, "spec", json!({"nodeName": "n", "containers": []}));
                api.put(PODS, with(pod, "status.podIP", json!(ip)));
            }
            sleep(Duration::from_secs(6)).await;
            assert_eq!(api.list(written, "").to_string().contains(ip), is_written, "{controller:?} {ip}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_period_queues_objects_that_have_not_changed() {
    let api = FakeApi::default();
    api.put(PODS, object("a"));
    let context = Context::new(Config::default(), clients(api.client()), CancellationToken::new());

    for (seconds, is_queued) in [(0, false), (5, true), (50, false)] {
        let queue = Queue::new();
        context.resync(&context.informers.pods, &queue, Duration::from_secs(seconds));
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), queue.next()).await.is_ok(), is_queued);
    }
}

#[tokio::test(start_paused = true)]
async fn all_nodes_get_a_longer_ttl_when_the_cluster_grows() {
    let api = FakeApi::default();
    let _running = run_only(Controller::NodeTtl, Settings::default(), &api);
    for (numbers, expected) in [(0..100, "0"), (100..101, "15")] {
        for number in numbers {
            api.put("/api/v1/nodes", json!({"metadata": {"name": format!("n{number}")}}));
        }
        sleep(Duration::from_secs(600)).await;
        let node = api.get("/api/v1/nodes", "", "n0").expect("the node");
        assert_eq!(node["metadata"]["annotations"]["node.alpha.kubernetes.io/ttl"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unused_legacy_token_is_invalidated() {
    let api = FakeApi::default();
    let tracking = json!({"namespace": "kube-system", "name": "kube-apiserver-legacy-service-account-token-tracking"});
    api.put("/api/v1/configmaps", json!({"metadata": tracking, "data": {"since": "2020-01-01"}}));
    api.put("/api/v1/serviceaccounts", with(object("a"), "secrets", json!([{"name": "t"}])));
    let secret = with(object("t"), "type", json!("kubernetes.io/service-account-token"));
    let secret = with(secret, "metadata.annotations", json!({"kubernetes.io/service-account.name": "a"}));
    api.put("/api/v1/secrets", with(secret, "metadata.creationTimestamp", json!("2020-01-01T00:00:00Z")));

    let _running = run_only(Controller::LegacyTokenCleaner, Settings::default(), &api);
    sleep(Duration::from_secs(60)).await;
    let secret = api.get("/api/v1/secrets", "ns", "t").expect("the secret");
    assert!(secret["metadata"]["labels"]["kubernetes.io/legacy-token-invalid-since"].as_str().is_some(), "{secret}");
}

#[tokio::test(start_paused = true)]
async fn a_manager_without_controllers_keeps_running() {
    let config = Config { settings: Settings { controllers: Vec::new(), ..Settings::default() }, ..Config::default() };
    let running = start(config, clients(FakeApi::default().client()), CancellationToken::new());
    assert!(tokio::time::timeout(Duration::from_secs(60), running).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_trust_bundle_follows_the_cas_once_the_version_has_it() {
    const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
    for (version, expected) in [(KubeVersion::UNRECORDED, &[][..]), (KubeVersion::NEWEST, &["rotated"])] {
        let api = FakeApi::default();
        let with_roots = |roots: &str| ClusterCa { roots_pem: roots.to_owned(), ..ClusterCa::default() };
        let (ca, changing_ca) = watch::channel(with_roots("first"));
        let settings =
            Settings { controllers: vec![Choice::Enable(Controller::TrustBundlePublisher)], ..Settings::default() };
        let config =
            Config { settings, changing_ca: Some(changing_ca), emulated_version: Some(version), ..Config::default() };
        let stop = CancellationToken::new();
        start(config, clients(api.client()), stop.clone());
        let _running = stop.drop_guard();

        sleep(Duration::from_secs(10)).await;
        ca.send_replace(with_roots("rotated"));
        sleep(Duration::from_secs(10)).await;
        let list = api.list(BUNDLES, "");
        let bundles = list["items"].as_array().into_iter().flatten();
        assert_eq!(bundles.filter_map(|bundle| bundle["spec"]["trustBundle"].as_str()).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn old_pod_certificate_requests_are_deleted() {
    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/podcertificaterequests";
    let api = FakeApi::default();
    api.put(REQUESTS, with(object("old"), "metadata.creationTimestamp", json!("2020-01-01T00:00:00Z")));
    api.put(REQUESTS, with(object("new"), "metadata.creationTimestamp", json!("2999-01-01T00:00:00Z")));

    let _running = run_only(Controller::PodCertificateCleaner, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(["old", "new"].map(|name| api.get(REQUESTS, "ns", name).is_some()), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_taint_rule_evicts_the_pod_and_counts_it() {
    const RULES: &str = "/apis/resource.k8s.io/v1/devicetaintrules";
    let api = FakeApi::default();
    let spec = json!({"nodeName": "n", "containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]});
    api.put(PODS, with(object("p"), "spec", spec));
    let result = json!({"driver": "d", "pool": "p", "device": "a", "request": "r"});
    let status = json!({"allocation": {"devices": {"results": [result]}},
        "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
    api.put("/apis/resource.k8s.io/v1/resourceclaims", with(object("c"), "status", status));
    let _running = run_only(Controller::DeviceTaintEviction, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    assert!(api.get(PODS, "ns", "p").is_some());

    let spec = json!({"deviceSelector": {"driver": "d"}, "taint": {"key": "k", "effect": "NoExecute"}});
    api.put(RULES, json!({"metadata": {"name": "r", "uid": "r", "generation": 1}, "spec": spec}));
    sleep(Duration::from_secs(10)).await;
    assert!(api.get(PODS, "ns", "p").is_none());

    // The pause between two updates is on the wall clock, which stands still here.
    api.put(RULES, json!({"metadata": {"name": "r", "uid": "r", "generation": 2}, "spec": spec}));
    sleep(Duration::from_secs(10)).await;
    let rule = api.get(RULES, "", "r").expect("the rule");
    assert_eq!(rule["status"]["conditions"][0]["message"], "1 pod evicted since starting the controller.");
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_job_loses_the_tracking_finalizer() {
    let api = FakeApi::default();
    api.put(PODS, with(object("copy"), "metadata.finalizers", json!(["batch.kubernetes.io/job-tracking"])));

    let _running = run_only(Controller::Job, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    let pod = api.get(PODS, "ns", "copy").expect("the pod");
    assert!(!pod.to_string().contains("job-tracking"), "{pod}");
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_mirrored_after_the_selector_is_removed() {
    let api = FakeApi::default();
    api.put("/api/v1/services", with(object("s"), "spec", json!({})));
    let endpoints =
        with(object("s"), "metadata.labels", json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"}));
    api.put("/api/v1/endpoints", with(endpoints, "subsets", json!([{"addresses": [{"ip": "192.0.2.77"}]}])));

    let _running = run_only(Controller::Mirroring, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    assert!(api.list("/apis/discovery.k8s.io/v1/endpointslices", "").to_string().contains("192.0.2.77"));
}

#[tokio::test(start_paused = true)]
async fn endpoints_say_when_their_cause_happened() {
    const CREATED: &str = "2026-01-01T00:00:00Z";
    let api = FakeApi::default();
    let service = with(object("s"), "spec.selector", json!({"app": "a"}));
    api.put("/api/v1/services", with(service, "metadata.creationTimestamp", json!(CREATED)));

    let _running = run_only(Controller::Endpoints, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    let endpoints = api.get("/api/v1/endpoints", "ns", "s").expect("the Endpoints");
    assert_eq!(endpoints["metadata"]["annotations"]["endpoints.kubernetes.io/last-change-trigger-time"], CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_released_when_a_claim_goes_that_never_named_it() {
    const VOLUMES: &str = "/api/v1/persistentvolumes";
    const CLAIMS: &str = "/api/v1/persistentvolumeclaims";
    let api = FakeApi::default();
    api.put(CLAIMS, with(object("c"), "spec.volumeMode", json!("Block")));
    let spec = json!({"claimRef": {"namespace": "ns", "name": "c", "uid": "c"}});
    api.put(VOLUMES, json!({"metadata": {"name": "v"}, "spec": spec, "status": {"phase": "Available"}}));
    let _running = run_only(Controller::Binder, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;

    api.put(CLAIMS, with(with(object("c"), "spec", json!({})), "metadata.uid", json!("another")));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(api.get(VOLUMES, "", "v").expect("the PV")["status"]["phase"], "Released");
}
