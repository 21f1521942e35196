//! Allocation of cluster IPs and node ports.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

#[tokio::test]
async fn allocates_cluster_ips_and_node_ports() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str, extra: Value| {
        let mut spec = json!({"ports": [{"port": 80}], "selector": {"a": "b"}});
        spec.as_object_mut().expect("map").extend(extra.as_object().cloned().expect("map"));
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
    };
    let a =
        call(&admin, Method::POST, services, JSON, service("a", json!({"type": "NodePort"}))).await.expect("service");
    let address = a["spec"]["clusterIP"].as_str().expect("address").to_owned();
    assert!(address.starts_with("10.96.") && a["spec"]["clusterIPs"][0] == address.as_str());
    let port = a["spec"]["ports"][0]["nodePort"].as_u64().expect("port");
    assert!((30000..=32767).contains(&port));
    let taken = call(&admin, Method::POST, services, JSON, service("b", json!({"clusterIP": address}))).await;
    let text = format!(
        "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"{address}\"]: failed to allocate IP {address}: provided IP is already allocated"
    );
    assert_eq!(taken, Err((422, text)));
    call(&admin, Method::DELETE, &format!("{services}/a"), "", Value::Null).await.expect("deleted");
    call(&admin, Method::POST, services, JSON, service("b", json!({"clusterIP": address}))).await.expect("free again");
    let headless =
        call(&admin, Method::POST, services, JSON, service("c", json!({"clusterIP": "None"}))).await.expect("headless");
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
}

/// Simulates a slow disk: blocks the store's write of the Service `a` until the channel's senders are dropped.
struct Slow {
    reached: tokio::sync::Notify,
    waits: Mutex<mpsc::Receiver<()>>,
}

impl Encryptor for Slow {
    fn seal(&self, key: &Key, _: &[u8]) -> Result<Sealed, coracle_store::SealError> {
        if (&*key.collection, &*key.name) == ("services", "default/a") {
            self.reached.notify_one();
            let _ = self.waits.lock().expect("alone").recv();
        }
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, coracle_store::SealError> {
        Ok(Opened::default())
    }

    fn current(&self, _: &str) -> SealId {
        SealId::default()
    }
}

#[tokio::test]
async fn cluster_ips_stay_allocated_when_client_disconnects_during_write() {
    let cluster = Cluster::start().await;
    let (resume, waits) = mpsc::channel();
    let slow = Arc::new(Slow { reached: Default::default(), waits: Mutex::new(waits) });
    let options = coracle_store::Options { seal: Some(slow.clone()), ..Default::default() };
    let store = Embedded::open(&cluster.dir.path().join("slow"), options).expect("store");
    let server = Server::new(cluster.config.clone(), Arc::new(store)).await.expect("server");
    let admin =
        Client::new(Arc::new(server.in_process(UserInfo::authenticated("admin", &["system:masters"]))), "test/1");
    let create = |name: &str| {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": "10.96.9.9", "ports": [{"port": 80}]}});
        let admin = admin.clone();
        async move { call(&admin, Method::POST, "/api/v1/namespaces/default/services", JSON, service).await }
    };
    let first = tokio::spawn(create("a"));
    slow.reached.notified().await;
    first.abort();
    assert!(first.await.expect_err("hung up").is_cancelled());
    let second = tokio::time::timeout(Duration::from_secs(20), create("b")).await.expect("rejected before the write");
    assert!(second.expect_err("taken").1.ends_with("provided IP is already allocated"));
    drop(resume);
}

#[tokio::test]
async fn allocates_from_added_service_cidrs() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str, address: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": address, "ports": [{"port": 80}]}})
    };
    let outside = call(&admin, Method::POST, services, JSON, service("a", "10.97.0.1")).await;
    assert!(outside.is_err_and(|(_, text)| text.ends_with("the provided network does not match the current range")));
    let networking = "/apis/networking.k8s.io/v1";
    let range = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.97.0.0/30"]}});
    call(&admin, Method::POST, &format!("{networking}/servicecidrs"), JSON, range).await.expect("range");
    let more = format!("{networking}/servicecidrs/more");
    let has_status = async |status: &str| {
        let found = call(&admin, Method::GET, &more, "", Value::Null).await.expect("range");
        found["status"]["conditions"][0]["status"] == status
    };
    common::until("the range is ready", async || has_status("True").await).await;
    let gateway = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IPAddress", "metadata": {"name": "10.97.0.2"},
        "spec": {"parentRef": {"group": "gateway.networking.k8s.io", "resource": "gateways", "namespace": "default", "name": "g"}}});
    call(&admin, Method::POST, &format!("{networking}/ipaddresses"), JSON, gateway).await.expect("address");
    let taken = call(&admin, Method::POST, services, JSON, service("a", "10.97.0.2")).await;
    assert!(taken.is_err_and(|(_, text)| text.ends_with("provided IP is already allocated")));
    call(&admin, Method::POST, services, JSON, service("a", "10.97.0.1")).await.expect("an address of the range");
    call(&admin, Method::DELETE, &more, "", Value::Null).await.expect("marked");
    common::until("the range stays for its Service", async || has_status("False").await).await;
}

/// Services pass through all types in a seeded order, and each asks for one of two node ports.
#[tokio::test]
async fn a_node_port_belongs_to_one_service_whatever_types_it_has_had() {
    const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "NodePort", "LoadBalancer"];
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services = "/api/v1/namespaces/default/services";
    let mut held = [None; 3];
    for name in 0..held.len() {
        let service = json!({"metadata": {"name": format!("s{name}")}, "spec": {"ports": [{"port": 80}]}});
        call(&admin, Method::POST, services, JSON, service).await.expect("a Service");
    }

    let mut dice = StdRng::seed_from_u64(0);
    let mut story = Vec::new();
    for _ in 0..300 {
        let name = dice.random_range(0..held.len());
        let kind = TYPES[dice.random_range(0..TYPES.len())];
        let port: u16 = dice.random_range(30080..30082);
        story.push((name, kind, port));

        let named = (kind != "ClusterIP").then_some(port);
        let alias = (kind == "ExternalName").then_some("db.example.com");
        let spec = json!({"type": kind, "externalName": alias, "ports": [{"port": 80, "nodePort": named}]});
        let result = call(&admin, Method::PATCH, &format!("{services}/s{name}"), MERGE, json!({"spec": spec})).await;
        let wanted = matches!(kind, "NodePort" | "LoadBalancer").then_some(port);
        if wanted.is_some() && held[name] != wanted && held.contains(&wanted) {
            assert!(result.is_err_and(|(_, message)| message.ends_with("already allocated")), "{story:?}");
        } else if result.is_ok() {
            held[name] = wanted;
        } else {
            // As upstream, a Service that gives up its node port may not name another one.
            assert!(wanted.is_none(), "{result:?} after {story:?}");
        }
    }
}
