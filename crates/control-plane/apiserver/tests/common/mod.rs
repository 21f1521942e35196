//! A per-test API server with its own CAs, store and address.
#![allow(dead_code)]
#![allow(clippy::disallowed_methods, reason = "a test's tasks end with it")]

pub mod grpc;
pub mod tls;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::UserInfo;
use coracle_apiserver::{
    AccessConfig, ByteStream, Config, DirectDialer, FrontProxy, NodeConnector, NodeTarget, Server, ServingCertificate,
    TokenConfig,
};
use coracle_client::Client;
use coracle_pki::{Authority, LeafParams, TokenKey, TokenKeys};
use coracle_store::{Embedded, Store};
use coracle_testkit::wait_for_async;
use jiff::{SignedDuration, Timestamp};

/// Common name of the front proxy's certificate.
pub const FRONT_PROXY: &str = coracle_apiserver::FRONT_PROXY_NAME;

/// Polls `find` until it returns a value. For state changes that have no notification.
pub async fn found<T>(what: &str, find: impl AsyncFn() -> Option<T>) -> T {
    wait_for_async(what, Duration::from_secs(60), find).await
}

pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    found(what, async || holds().await.then_some(())).await;
}

/// Creates the default service account of a namespace. In a full cluster, a controller does this.
pub async fn default_account(client: &Client, namespace: &str) {
    let account = coracle_json::json!({"metadata": {"name": "default"}}).to_string().into_bytes();
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
    client.call(http::Method::POST, &path, "application/json", account).await.expect("a service account");
}

pub struct Cluster {
    pub server: Arc<Server>,
    pub address: SocketAddr,
    pub kubeconfig: PathBuf,
    pub store: Arc<dyn Store>,
    pub dir: tempfile::TempDir,
    pub config: Config,
    admin_pem: (String, String),
}

/// A fake kubelet that responds with the request path and whether its certificate had to be verified. After an upgrade,
/// it echoes its input.
struct EchoNode;

#[async_trait]
impl NodeConnector for EchoNode {
    async fn connect(&self, node: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let proof = if node.insecure_skip_tls_verify { " without proof" } else { "" };
        let service = hyper::service::service_fn(move |mut request: http::Request<hyper::body::Incoming>| async move {
            let path = format!("{}{proof}", request.uri());
            let mut reply = http::Response::new(coracle_client::full_body(path));
            if request.headers().contains_key("upgrade") {
                *reply.status_mut() = http::StatusCode::SWITCHING_PROTOCOLS;
                reply.headers_mut().insert("connection", "Upgrade".parse().expect("header"));
                reply.headers_mut().insert("upgrade", "echo".parse().expect("header"));
                let upgrade = hyper::upgrade::on(&mut request);
                tokio::spawn(async move {
                    let stream = hyper_util::rt::TokioIo::new(upgrade.await.expect("upgraded"));
                    let (mut read, mut write) = tokio::io::split(stream);
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
            Ok::<_, std::convert::Infallible>(reply)
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .serve_connection(hyper_util::rt::TokioIo::new(far), service)
            .with_upgrades();
        tokio::spawn(connection);
        Ok(Box::new(near))
    }
}

fn front_proxy(now: Timestamp) -> FrontProxy {
    let (authority, ca) = Authority::create("front-proxy-ca", now, SignedDuration::from_hours(1)).expect("authority");
    let leaf = LeafParams {
        common_name: FRONT_PROXY,
        organizations: &[],
        alt_names: &[],
        client: true,
        server: false,
        valid_for: SignedDuration::from_hours(1),
    };
    let issued = authority.issue(&leaf, now).expect("certificate");
    let client = ServingCertificate { certificate_pem: issued.cert_pem, key_pem: issued.key_pem };
    FrontProxy { ca_pem: ca.cert_pem, client }
}

impl Cluster {
    pub async fn start() -> Self {
        Self::start_on("127.0.0.1:0").await
    }

    pub async fn start_on(listen: &str) -> Self {
        Self::start_with(listen, |_| {}).await
    }

    /// Starts a server whose configuration is modified by `change`.
    pub async fn start_with(listen: &str, change: impl FnOnce(&mut Config)) -> Self {
        Self::start_on_store(listen, coracle_store::Limits::default(), change).await
    }

    /// Starts a server with custom limits on the store's history.
    pub async fn start_limited(limits: coracle_store::Limits) -> Self {
        Self::start_on_store("127.0.0.1:0", limits, |_| {}).await
    }

    /// Stops the server and starts a new one on the same store. The new server serves in-process clients.
    pub async fn restart(self) -> Self {
        self.restart_on("store").await
    }

    /// Like [`Self::restart`], with the store in the subdirectory `store`.
    pub async fn restart_on(self, store: &str) -> Self {
        self.server.stop();
        self.store.close().await;
        let opened = Embedded::open(&self.dir.path().join(store), Default::default());
        let store: Arc<dyn Store> = Arc::new(opened.expect("store"));
        let server = Server::new(self.config.clone(), Arc::clone(&store)).await.expect("server");
        Self { server, store, ..self }
    }

    async fn start_on_store(listen: &str, limits: coracle_store::Limits, change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let listener = tokio::net::TcpListener::bind(listen).await.expect("listen");
        let address = listener.local_addr().expect("address");
        let now = Timestamp::now();
        let (authority, ca) = Authority::create("kubernetes", now, SignedDuration::from_hours(1)).expect("authority");
        let leaf = |name: &str, groups: &[&str], server: bool| {
            let names = ["127.0.0.1".to_owned(), "localhost".to_owned()];
            let leaf = LeafParams {
                common_name: name,
                organizations: groups,
                alt_names: if server { &names } else { &[] },
                client: !server,
                server,
                valid_for: SignedDuration::from_hours(1),
            };
            authority.issue(&leaf, now).expect("certificate")
        };
        let serving = leaf("apiserver", &[], true);
        let admin = leaf("admin", &["system:masters"], false);
        let options = coracle_store::Options { limits, ..Default::default() };
        let store: Arc<dyn Store> = Arc::new(Embedded::open(&dir.path().join("store"), options).expect("store"));
        let mut config = Config {
            serving: ServingCertificate { certificate_pem: serving.cert_pem, key_pem: serving.key_pem },
            client_ca_pem: ca.cert_pem.clone(),
            cluster_ca_pem: ca.cert_pem.clone(),
            front_proxy: Some(front_proxy(now)),
            token_keys: Arc::new(TokenKeys::from(
                TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key"),
            )),
            tokens: TokenConfig::new("https://kubernetes.default.svc.cluster.local"),
            advertise: address,
            external_address: address,
            service_cidr: "10.96.0.0/16".parse().expect("range"),
            secondary_service_cidr: None,
            node_ports: 30000..=32767,
            static_tokens: [("viewer-token".to_owned(), UserInfo::authenticated("viewer", &[]))].into(),
            anonymous: true,
            access: AccessConfig::default(),
            audit: None,
            event_ttl: Duration::from_secs(3600),
            nodes: Arc::new(EchoNode),
            pods: Arc::new(DirectDialer),
            encryption: None,
            metrics: Some(Arc::new(Usage)),
            options: coracle_apiserver::ServingOptions::default(),
        };
        change(&mut config);
        let server = Server::new(config.clone(), Arc::clone(&store)).await.expect("server");
        let serving = Arc::clone(&server);
        tokio::spawn(async move { serving.serve(listener).await });
        let kubeconfig = dir.path().join("kubeconfig");
        let encode = |pem: &str| {
            use base64::Engine;
            base64::engine::general_purpose::STANDARD.encode(pem)
        };
        let text = coracle_json::json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": format!("https://{address}"), "certificate-authority-data": encode(&ca.cert_pem)}}],
            "users": [{"name": "admin", "user": {"client-certificate-data": encode(&admin.cert_pem), "client-key-data": encode(&admin.key_pem)}},
                {"name": "viewer", "user": {"token": "viewer-token"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}},
                {"name": "viewer", "context": {"cluster": "test", "user": "viewer"}}],
        });
        std::fs::write(&kubeconfig, text.to_string()).expect("kubeconfig");
        Self { server, address, kubeconfig, store, dir, config, admin_pem: (admin.cert_pem, admin.key_pem) }
    }

    pub fn admin(&self) -> Client {
        self.client(UserInfo::authenticated("admin", &["system:masters"]))
    }

    /// Adds up the samples of `/metrics` whose lines contain all of `parts`.
    pub async fn metric(&self, parts: &[&str]) -> f64 {
        let body = self.admin().call(http::Method::GET, "/metrics", "", Vec::new()).await.expect("metrics");
        let text = String::from_utf8_lossy(&body);
        let lines = text.lines().filter(|line| parts.iter().all(|part| line.contains(*part)));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }

    /// Creates an object as the administrator.
    pub async fn post(&self, path: &str, object: coracle_json::Value) -> coracle_client::Result<coracle_json::Value> {
        let body =
            self.admin().call(http::Method::POST, path, "application/json", object.to_string().into_bytes()).await?;
        Ok(coracle_json::from_slice(&body).expect("JSON"))
    }

    pub fn client(&self, user: UserInfo) -> Client {
        Client::new(Arc::new(self.server.in_process(user)), "test/1")
    }

    /// Sends a raw WebSocket upgrade request. Returns the connection, positioned after the response head, and the head
    /// in lower case.
    pub async fn request_websocket(
        &self,
        path: &str,
    ) -> (tokio_rustls::client::TlsStream<tokio::net::TcpStream>, String) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut stream = self.dial_as_admin().await;
        let head = format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.expect("send");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(stream.read_u8().await.expect("response"));
        }
        (stream, String::from_utf8(response).expect("text").to_lowercase())
    }

    /// Opens a TLS connection as the administrator, for raw requests.
    pub async fn dial_as_admin(&self) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
        self.dial_with_alpn(&[]).await
    }

    /// Like [`Self::dial_as_admin`], offering the given ALPN protocols.
    pub async fn dial_with_alpn(&self, alpn: &[&[u8]]) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
        self.dial(alpn, true).await
    }

    /// Opens a TLS connection with the administrator's client certificate, or without one.
    pub async fn dial(&self, alpn: &[&[u8]], as_admin: bool) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
        use rustls::pki_types::pem::PemObject;
        use rustls::pki_types::{CertificateDer, PrivateKeyDer};
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add_parsable_certificates(CertificateDer::pem_slice_iter(self.config.cluster_ca_pem.as_bytes()).flatten());
        let chain = CertificateDer::pem_slice_iter(self.admin_pem.0.as_bytes()).flatten().collect();
        let key = PrivateKeyDer::from_pem_slice(self.admin_pem.1.as_bytes()).expect("key");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots);
        let mut tls =
            if as_admin { tls.with_client_auth_cert(chain, key).expect("tls") } else { tls.with_no_client_auth() };
        tls.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        let stream = tokio::net::TcpStream::connect(self.address).await.expect("connect");
        let name = "localhost".try_into().expect("name");
        tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, stream).await.expect("handshake")
    }

    /// Fetches aggregated discovery for all groups.
    pub async fn discover(&self, client: &Client) -> coracle_json::Value {
        let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        let request = http::Request::get("/apis").header("accept", accept).body(bytes::Bytes::new()).expect("request");
        let response = client.send(request).await.expect("a response");
        use http_body_util::BodyExt;
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        coracle_json::from_slice(&body).expect("a document")
    }
}

/// Reports the same usage for every node and pod.
pub struct Usage;

#[async_trait::async_trait]
impl coracle_apiserver::ResourceMetrics for Usage {
    async fn list(&self, plural: &str, namespace: &str) -> Result<Vec<coracle_json::Value>, coracle_api_meta::Status> {
        let usage = coracle_json::json!({"cpu": "250m", "memory": "10Mi"});
        let times = coracle_json::json!({"timestamp": "2026-01-01T00:00:00Z", "window": "15s"});
        let object = |kind: &str, namespace: &str, name: &str, field: &str, value: coracle_json::Value| {
            let mut object = coracle_json::json!({"kind": kind, "apiVersion": "metrics.k8s.io/v1beta1",
                "metadata": {"name": name, "labels": {"app": name}}, "timestamp": times["timestamp"], "window": times["window"]});
            object[field] = value;
            if !namespace.is_empty() {
                object["metadata"]["namespace"] = namespace.into();
            }
            object
        };
        let containers = coracle_json::json!([{"name": "main", "usage": usage}]);
        let all = match plural {
            "nodes" => vec![object("NodeMetrics", "", "n1", "usage", usage)],
            _ => vec![
                object("PodMetrics", "one", "a", "containers", containers.clone()),
                object("PodMetrics", "one", "b", "containers", containers.clone()),
                object("PodMetrics", "two", "a", "containers", containers),
            ],
        };
        let inside = |item: &coracle_json::Value| namespace.is_empty() || item["metadata"]["namespace"] == namespace;
        Ok(all.into_iter().filter(inside).collect())
    }

    /// Has one point, with a core for each selected object.
    async fn history(
        &self,
        plural: &str,
        namespace: &str,
        selects: &coracle_apiserver::Selects<'_>,
    ) -> Result<Vec<coracle_json::Value>, coracle_api_meta::Status> {
        let count = self.list(plural, namespace).await?.iter().filter(|object| selects(object)).count();
        Ok(vec![coracle_json::json!([30, count, 0])])
    }
}
