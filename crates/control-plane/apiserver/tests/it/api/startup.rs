//! What a server creates and keeps when it starts.

use super::*;

#[tokio::test]
async fn creates_bootstrap_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services =
        call(&admin, Method::GET, "/apis/apiregistration.k8s.io/v1/apiservices", "", Value::Null).await.expect("list");
    for service in services["items"].as_array().expect("items") {
        assert_eq!(service["status"]["conditions"][0]["status"], "True", "{}", service.name());
    }
    for path in [
        "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical",
        "/apis/networking.k8s.io/v1/servicecidrs/kubernetes",
        "/apis/networking.k8s.io/v1/ipaddresses/10.96.0.1",
        "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/catch-all",
        "/apis/rbac.authorization.k8s.io/v1/clusterroles/cluster-admin",
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
    ] {
        call(&admin, Method::GET, path, "", Value::Null).await.expect(path);
    }
}

#[tokio::test]
async fn starts_on_new_address_despite_immutable_cluster_info() {
    let cluster = Cluster::start().await;
    let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    call(&cluster.admin(), Method::PATCH, info, MERGE, json!({"immutable": true})).await.expect("changed");
    let mut moved = cluster.config.clone();
    moved.external_address = "198.51.100.7:6443".parse().expect("address");
    Server::new(moved, cluster.store.clone()).await.expect("a start");
}

#[tokio::test]
async fn startup_error_names_disabled_required_resource() {
    let cluster = Cluster::start().await;
    let mut config = cluster.config.clone();
    config.options.runtime_config =
        coracle_apiserver::RuntimeConfig::parse(&["scheduling.k8s.io/v1=false".to_owned()]).expect("a configuration");
    let reason = Server::new(config, cluster.store.clone()).await.err().map(|error| error.to_string());
    let expected = "failed to create bootstrap objects: the cluster needs PriorityClass of scheduling.k8s.io/v1, which --runtime-config turns off";
    assert_eq!(reason.as_deref(), Some(expected));
}

#[tokio::test]
async fn restart_changes_nothing() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let before = cluster.store.local_revision();
    cluster.server.stop();
    let again = coracle_apiserver::Server::new(cluster.config.clone(), cluster.store.clone()).await.expect("server");
    assert_eq!(cluster.store.local_revision(), before);
    let mut moved = cluster.config.clone();
    moved.advertise = "192.0.2.7:7443".parse().expect("address");
    moved.external_address = "198.51.100.7:6443".parse().expect("address");
    again.stop();
    let started = async |config: &coracle_apiserver::Config| {
        let server = coracle_apiserver::Server::new(config.clone(), cluster.store.clone()).await.expect("server");
        let admin = UserInfo::authenticated("admin", &["system:masters"]);
        (Client::new(std::sync::Arc::new(server.in_process(admin)), "test/1"), server)
    };
    let (admin, server) = started(&moved).await;
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let slice = call(&admin, Method::GET, path, "", Value::Null).await.expect("slice");
    assert_eq!(
        (&slice["endpoints"][0]["addresses"][0], &slice["ports"][0]["port"]),
        (&json!("192.0.2.7"), &json!(7443))
    );
    let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    let known = async |admin: &Client| {
        let map = call(admin, Method::GET, info, "", Value::Null).await.expect("map");
        map["data"]["kubeconfig"].as_str().expect("text").to_owned()
    };
    assert!(known(&admin).await.contains("server: https://198.51.100.7:6443\n"));
    let balanced = json!({"data": {"kubeconfig": "server: https://example.com"}});
    call(&admin, Method::PATCH, info, MERGE, balanced).await.expect("changed");
    server.stop();
    let (admin, _server) = started(&cluster.config).await;
    assert_eq!(known(&admin).await, "server: https://example.com", "what an administrator wrote stays");
}

#[tokio::test]
async fn starts_after_the_service_range_has_changed_its_family() {
    let mut cluster = Cluster::start().await;
    cluster.config.service_cidr = "2001:db8::/112".parse().expect("range");
    cluster.config.advertise = "[2001:db8:1::1]:443".parse().expect("address");

    let cluster = cluster.restart().await;
    let service = cluster.admin().get_json("/api/v1/namespaces/default/services/kubernetes").await.expect("kept");
    assert_eq!(service["spec"]["clusterIP"], "10.96.0.1");
}

#[tokio::test]
async fn can_leave_its_endpoints_to_the_administrator() {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.advertise = "192.0.2.1:443".parse().expect("address");
        config.options.writes_endpoints = false;
    });
    let endpoints = cluster.await.admin().get_json("/api/v1/endpoints").await.expect("a list");
    assert_eq!(endpoints["items"], json!([]));
}

#[tokio::test]
async fn built_in_groups_rank_above_those_of_crds() {
    let cluster = Cluster::start().await;
    let services = cluster.admin().get_json("/apis/apiregistration.k8s.io/v1/apiservices").await.expect("a list");
    for service in services["items"].as_array().expect("items") {
        assert!(service["spec"]["groupPriorityMinimum"].as_u64() > Some(1000), "{service}");
    }
}
