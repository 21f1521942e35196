//! A kubelet on the fake runtime, with a real API server in the same process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::UserInfo;
use coracle_apiserver::{ByteStream, DirectDialer, NodeConnector, NodeTarget, Server, ServingCertificate, TokenConfig};
use coracle_client::Client;
use coracle_json::{Value, json};
use coracle_kubelet::{Config, Deps, EvictionPolicy, Kubelet, LogDirs};
use coracle_pki::{Authority, TokenKey, TokenKeys};
use coracle_store::Embedded;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use tokio_util::sync::CancellationToken;

use crate::runtime::FakeRuntime;

pub const POD: &str = "/api/v1/namespaces/default/pods/pod";
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct TestNode {
    pub runtime: Arc<FakeRuntime>,
    pub client: Client,
    pub config: Config,
    kubelet: Option<(Kubelet, CancellationToken)>,
    _dir: tempfile::TempDir,
}

struct NoKubelets;

#[async_trait]
impl NodeConnector for NoKubelets {
    async fn connect(&self, _: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

fn server_config() -> coracle_apiserver::Config {
    let (_, ca) = Authority::create("kubernetes", Timestamp::now(), SignedDuration::from_hours(1)).expect("authority");
    let key = TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key");
    let address = SocketAddr::from(([192, 0, 2, 1], 6443));
    coracle_apiserver::Config {
        // Nothing is served over TLS.
        serving: ServingCertificate { certificate_pem: ca.cert_pem.clone(), key_pem: ca.key_pem },
        client_ca_pem: ca.cert_pem.clone(),
        cluster_ca_pem: ca.cert_pem,
        front_proxy: None,
        token_keys: Arc::new(TokenKeys::from(key)),
        tokens: TokenConfig::new("https://kubernetes.default.svc.cluster.local"),
        advertise: address,
        external_address: address,
        service_cidr: "10.96.0.0/16".parse().expect("CIDR"),
        secondary_service_cidr: None,
        node_ports: 30000..=32767,
        static_tokens: Default::default(),
        anonymous: false,
        access: Default::default(),
        audit: None,
        event_ttl: Duration::from_secs(3600),
        nodes: Arc::new(NoKubelets),
        pods: Arc::new(DirectDialer),
        encryption: None,
        metrics: None,
        options: Default::default(),
    }
}

impl TestNode {
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub async fn start_with(configure: fn(&mut Config)) -> Self {
        let runtime = Arc::new(FakeRuntime::new());
        let dir = tempfile::Builder::new().prefix("kubelet-test-").tempdir().expect("directory");
        let store = Embedded::open(&dir.path().join("store"), Default::default()).expect("store");
        let server = Server::new(server_config(), Arc::new(store)).await.expect("server");
        let admin = UserInfo::authenticated("admin", &["system:masters"]);
        let pods = dir.path().join("pods");
        let containers = dir.path().join("containers");
        let mut config = Config {
            node_name: "node".to_owned(),
            node_ips: vec![[192, 0, 2, 2].into()],
            root_dir: dir.path().join("kubelet"),
            logs: LogDirs { pods, containers, former_pods: None, owner: "test".to_owned() },
            cgroup_root: dir.path().file_name().expect("a name").to_string_lossy().into_owned(),
            resolv_conf: "/dev/null".into(),
            // The host's free memory and disk must not matter.
            eviction: EvictionPolicy { hard: Default::default(), ..EvictionPolicy::default() },
            image_gc: coracle_kubelet::ImageGcPolicy { high_percent: 100, ..Default::default() },
            monitor_interval: POLL_INTERVAL,
            clock: runtime.clock.clone(),
            ..Config::default()
        };
        configure(&mut config);
        let client = Client::new(Arc::new(server.in_process(admin)), "test");
        let mut node = Self { runtime, client, config, kubelet: None, _dir: dir };
        let account = json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false});
        node.call(Method::POST, "/api/v1/namespaces/default/serviceaccounts", &account).await;
        node.start_kubelet().await;
        node
    }

    pub async fn start_kubelet(&mut self) {
        let deps = Deps { client: self.client.clone(), runtime: self.runtime.clone(), images: self.runtime.clone() };
        let stop = CancellationToken::new();
        let kubelet = Kubelet::start(self.config.clone(), deps, stop.clone()).await.expect("kubelet");
        assert!(kubelet.wait_ready().await);
        self.kubelet = Some((kubelet, stop));
    }

    pub async fn stop_kubelet(&mut self) {
        let (kubelet, stop) = self.kubelet.take().expect("a running kubelet");
        stop.cancel();
        kubelet.join().await;
    }

    /// Replaces the manifest of a static pod, or removes it.
    pub fn set_manifest(&self, text: Option<&str>) {
        let path = self.config.static_pod_dir.as_ref().expect("a directory of manifests").join("pod.yaml");
        match text {
            Some(text) => coracle_host::fs::replace(&path, text.as_bytes(), false).expect("write the manifest"),
            None => std::fs::remove_file(path).expect("remove the manifest"),
        }
    }

    /// Does what the kubelet does when the host shuts down, short of stopping.
    pub async fn shut_down(&self) {
        let shutdown = self.kubelet.as_ref().expect("a running kubelet").0.shutdown();
        shutdown.run().await;
    }

    pub async fn call(&self, method: Method, path: &str, body: &Value) {
        self.client.call(method, path, "application/json", body.to_string().into_bytes()).await.expect(path);
    }

    pub async fn patch(&self, path: &str, patch: &Value) {
        let body = patch.to_string().into_bytes();
        self.client.call(Method::PATCH, path, "application/strategic-merge-patch+json", body).await.expect(path);
    }

    /// Waits for an event of the namespace `default` that contains the text.
    pub async fn wait_for_event(&self, text: &str) {
        self.wait_until("/api/v1/namespaces/default/events", text, |events| events.to_string().contains(text)).await;
    }

    /// Creates [`POD`] on this node.
    pub async fn create_pod(&self, spec: Value) {
        self.create_named_pod("pod", spec).await;
    }

    /// Sends a GET request to the kubelet's API and returns the body.
    pub async fn get_from_kubelet(&self, path: &str) -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut stream = self.kubelet.as_ref().expect("a running kubelet").0.connector().connect();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.expect("request");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("response");
        response.split_once("\r\n\r\n").expect("a body").1.to_owned()
    }

    pub async fn create_named_pod(&self, name: &str, mut spec: Value) {
        spec["nodeName"] = json!("node");
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        self.call(Method::POST, "/api/v1/namespaces/default/pods", &pod).await;
    }

    /// Waits until the object at `path`, which is null if it is absent, meets the condition.
    pub async fn wait_until(&self, path: &str, description: &str, condition: impl Fn(&Value) -> bool) {
        let probe = async || {
            let object = match self.client.call(Method::GET, path, "application/json", Vec::new()).await {
                Err(error) if error.is_not_found() => Value::Null,
                response => coracle_json::from_slice(&response.expect(path)).expect("JSON"),
            };
            if condition(&object) { Ok(()) } else { Err(object["status"].to_string()) }
        };
        coracle_testkit::wait_for_async(description, TIMEOUT, probe).await;
    }

    /// Waits until a field of the pod's status, given as a JSON pointer, has the value.
    pub async fn wait_for_status(&self, pointer: &str, value: Value) {
        self.wait_until(POD, &format!("{pointer} = {value}"), |pod| pod["status"].pointer(pointer) == Some(&value))
            .await;
    }

    /// Waits until the container runs, and returns its ID.
    pub async fn wait_running(&self, name: &str) -> String {
        self.wait_until(POD, name, |_| self.runtime.running(name).is_some()).await;
        self.runtime.running(name).expect("a running container")
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some((_, stop)) = &self.kubelet {
            stop.cancel();
        }
        let cgroups = coracle_host::cgroup::Cgroups::discover();
        if let Err(error) = cgroups.and_then(|cgroups| cgroups.group(&self.config.cgroup_root)?.remove()) {
            eprintln!("failed to remove the kubelet's cgroups: {error}");
        }
    }
}
