//! The `kubernetes` Service, and the addresses of the API and of DNS, stay the cluster's.

use super::*;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const OWN: &str = "/api/v1/namespaces/default/services/kubernetes";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 443}]);
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

async fn get(cluster: &Cluster, path: &str) -> Result<Value, (u16, String)> {
    call(&cluster.admin(), Method::GET, path, "", Value::Null).await
}

#[tokio::test]
async fn a_namespace_user_takes_neither() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let user = cluster.client(UserInfo::authenticated("jane", &[]));
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    call(&admin, Method::POST, bindings, JSON, binding).await.expect("bound");
    let is_refused = |result: Result<Value, (u16, String)>| {
        result.is_err_and(|(code, message)| code == 403 && message.ends_with("Services in all namespaces"))
    };
    for patch in [
        json!({"spec": {"selector": {"app": "mine"}}}),
        json!({"spec": {"type": "ExternalName", "externalName": "example.com"}}),
        json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "none"}}}),
    ] {
        assert!(is_refused(call(&user, Method::PATCH, OWN, MERGE, patch.clone()).await), "{patch}");
    }
    for path in [OWN, SERVICES] {
        assert!(is_refused(call(&user, Method::DELETE, path, "", Value::Null).await), "{path}");
    }
    call(&admin, Method::PATCH, OWN, MERGE, json!({"spec": {"type": "NodePort"}})).await.expect("an administrator");
    call(&admin, Method::DELETE, OWN, "", Value::Null).await.expect("an administrator");
    for object in [
        service("kubernetes", json!({})),
        service("mine", json!({"clusterIP": "10.96.0.1"})),
        service("mine", json!({"clusterIP": "10.96.0.10"})),
    ] {
        assert!(is_refused(call(&user, Method::POST, SERVICES, JSON, object.clone()).await), "{object}");
    }
    call(&user, Method::POST, SERVICES, JSON, service("mine", json!({"clusterIP": "10.96.0.11"}))).await.expect("free");
    call(&admin, Method::POST, SERVICES, JSON, service("dns", json!({"clusterIP": "10.96.0.10"})))
        .await
        .expect("given");
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    call(&user, Method::PATCH, &format!("{SERVICES}/dns"), MERGE, label).await.expect("it has the address already");
}

#[tokio::test]
async fn a_start_undoes_a_redirection() {
    let mut cluster = Cluster::start().await;
    let labels = json!({"kubernetes.io/service-name": "kubernetes",
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
    let slice = json!({"metadata": {"name": "kubernetes-x", "labels": labels}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.0.7"]}]});
    for spec in [json!({"selector": {"app": "mine"}}), json!({"type": "ExternalName", "externalName": "example.com"})] {
        let patch = json!({"metadata": {"finalizers": ["example.com/hold"]}, "spec": spec});
        call(&cluster.admin(), Method::PATCH, OWN, MERGE, patch).await.expect("changed");
        call(&cluster.admin(), Method::POST, SLICES, JSON, slice.clone()).await.expect("a slice");
        cluster = cluster.restart().await;
        let own = get(&cluster, OWN).await.expect("the Service");
        assert_eq!((own.str_at(&["spec", "clusterIP"]), own.at(&["spec", "selector"])), ("10.96.0.1", None));
        assert_eq!(get(&cluster, &format!("{SLICES}/kubernetes-x")).await.map_err(|error| error.0), Err(404));
    }
    call(&cluster.admin(), Method::PATCH, OWN, MERGE, json!({"spec": {"type": "NodePort"}})).await.expect("changed");
    let cluster = cluster.restart().await;
    assert_eq!(get(&cluster, OWN).await.expect("the Service").str_at(&["spec", "type"]), "NodePort");
}

#[tokio::test]
async fn a_start_moves_the_holder_of_the_address() {
    let cluster = Cluster::start().await;
    let mine = service("mine", json!({"type": "NodePort", "clusterIP": "10.96.0.1", "selector": {"app": "mine"}}));
    // The server may create its own again in between.
    let mut before = common::found("the address", async || {
        let _ = call(&cluster.admin(), Method::DELETE, OWN, "", Value::Null).await;
        call(&cluster.admin(), Method::POST, SERVICES, JSON, mine.clone()).await.ok()
    })
    .await;
    let cluster = cluster.restart().await;
    assert_eq!(get(&cluster, OWN).await.expect("the Service").str_at(&["spec", "clusterIP"]), "10.96.0.1");
    let after = get(&cluster, &format!("{SERVICES}/mine")).await.expect("kept");
    let address = after.str_at(&["spec", "clusterIP"]);
    assert!(address.starts_with("10.96.") && address != "10.96.0.1", "{address}");
    before["spec"]["clusterIP"] = address.into();
    before["spec"]["clusterIPs"] = json!([address]);
    assert_eq!((after.uid(), &after["spec"]), (before.uid(), &before["spec"]));
}

#[tokio::test]
async fn the_endpoints_follow_the_server_to_another_ip_family() {
    let cluster = Cluster::start().await;
    for (address, family) in [("192.0.2.1:6443", "IPv4"), ("[2001:db8::1]:6443", "IPv6")] {
        let address = address.parse().expect("address");
        cluster.server.set_addresses(address, address).await.expect("published");

        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
        let slice = call(&cluster.admin(), Method::GET, path, "", Value::Null).await.expect("found");
        assert_eq!(slice["addressType"], family);
    }
}
