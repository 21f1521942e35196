//! API servers on etcd, and requests to them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::UserInfo;
use coracle_apiserver::{
    AccessConfig, ByteStream, Config, DirectDialer, NodeConnector, NodeTarget, Server, ServingCertificate,
    ServingOptions, TokenConfig,
};
use coracle_client::Client;
use coracle_json::Value;
use coracle_pki::{TokenKey, TokenKeys};
use coracle_store::{Etcd, EtcdOptions, Store};
use coracle_testkit::{EtcdServer, wait_for_async};
use http::Method;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

pub const WAIT_MAX: Duration = Duration::from_secs(120);
pub const ADMIN_TOKEN: &str = "admin-token";
/// Delay of etcd's responses and events to the second server of a [`Pair`].
const LAG: Duration = Duration::from_millis(20);

struct NoNodes;

#[async_trait::async_trait]
impl NodeConnector for NoNodes {
    async fn connect(&self, _: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>> {
        Err(std::io::ErrorKind::NotConnected.into())
    }
}

fn admin() -> UserInfo {
    UserInfo::authenticated("admin", &["system:masters"])
}

/// Returns a configuration with so few cluster IPs (13) and node ports (8) that servers often choose the same.
pub fn config(advertise: SocketAddr) -> Config {
    let issued = rcgen::generate_simple_self_signed([advertise.ip().to_string()]).expect("certificate");
    Config {
        serving: ServingCertificate { certificate_pem: issued.cert.pem(), key_pem: issued.signing_key.serialize_pem() },
        client_ca_pem: issued.cert.pem(),
        cluster_ca_pem: issued.cert.pem(),
        front_proxy: None,
        token_keys: Arc::new(TokenKeys::from(TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key"))),
        tokens: TokenConfig::new("https://kubernetes.default.svc.cluster.local"),
        advertise,
        external_address: advertise,
        service_cidr: "10.96.0.0/28".parse().expect("range"),
        secondary_service_cidr: None,
        node_ports: 30000..=30007,
        static_tokens: [(ADMIN_TOKEN.to_owned(), admin())].into(),
        anonymous: false,
        access: AccessConfig::default(),
        audit: None,
        event_ttl: Duration::from_secs(3600),
        nodes: Arc::new(NoNodes),
        pods: Arc::new(DirectDialer),
        encryption: None,
        metrics: None,
        options: ServingOptions::default(),
    }
}

/// Two servers in this process. The mirror of the second lags.
pub struct Pair {
    pub servers: [Arc<Server>; 2],
    pub clients: [Client; 2],
    pub etcd: EtcdServer,
}

impl Pair {
    /// Starts both servers at once, on the stores that `wrap` returns.
    pub async fn start(wrap: impl Fn(Etcd) -> Arc<dyn Store>, configure: impl Fn(&mut Config)) -> Self {
        let etcd = EtcdServer::start(&[]).expect("etcd");
        let lagging = format!("http://{}", lagging_proxy(etcd.address).await);
        let start = async |url: String, advertise: &str| {
            let defaults = EtcdOptions::new(vec![url]);
            let options =
                EtcdOptions { request_timeout: WAIT_MAX, outage_timeout: WAIT_MAX, open_timeout: WAIT_MAX, ..defaults };
            let store = wrap(Etcd::open(options).await.expect("store"));
            let mut config = config(advertise.parse().expect("address"));
            configure(&mut config);
            Server::new(config, store).await.expect("server")
        };
        let servers: [_; 2] =
            tokio::join!(start(etcd.url(), "192.0.2.1:6443"), start(lagging, "192.0.2.2:6443")).into();
        let clients = servers.each_ref().map(|server| Client::new(Arc::new(server.in_process(admin())), "test"));
        Self { servers, clients, etcd }
    }
}

async fn lagging_proxy(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let address = listener.local_addr().expect("address");
    let forward = move |mut client: TcpStream| async move {
        let mut server = TcpStream::connect(target).await?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let (mut requests, mut to_client) = client.split();
        let (mut responses, mut to_server) = server.split();
        let delayed = async {
            let mut buffer = vec![0; 1 << 20];
            while let length @ 1.. = responses.read(&mut buffer).await? {
                tokio::time::sleep(LAG).await;
                to_client.write_all(&buffer[..length]).await?;
            }
            Ok::<u64, std::io::Error>(0)
        };
        tokio::select! {
            result = tokio::io::copy(&mut requests, &mut to_server) => result,
            result = delayed => result,
        }
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client));
        }
    });
    address
}

/// The status code, which is 0 without a response, and the message.
pub type Failure = (u16, String);

pub async fn call(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value, Failure> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.call(method, path, kind, body).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(error) => Err((error.status().map_or(0, |status| status.code), error.to_string())),
    }
}

pub async fn get(client: &Client, path: &str) -> Result<Value, Failure> {
    call(client, Method::GET, path, &Value::Null).await
}

pub async fn create(client: &Client, path: &str, body: Value) -> Result<Value, Failure> {
    call(client, Method::POST, path, &body).await
}

pub async fn delete(client: &Client, path: &str) -> Result<Value, Failure> {
    call(client, Method::DELETE, path, &Value::Null).await
}

pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    wait_for_async(what, WAIT_MAX, holds).await;
}
