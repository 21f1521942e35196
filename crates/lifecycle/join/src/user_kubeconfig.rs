//! A kubeconfig with which a user reaches the cluster from another machine.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::Value;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, Kubeconfig};
use coracle_instance::Endpoint;
use coracle_json::json;
use jiff::{SignedDuration, Timestamp};

use crate::cluster_info::ClusterInfo;

/// Every API server's certificate has this name.
const SERVER_NAME: &str = "kubernetes";
const HTTPS_PORT: u16 = 443;
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(20);

/// Whom a kubeconfig is for.
#[derive(Debug)]
pub struct Request<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's groups.
    pub groups: &'a [&'a str],
    /// The lifetime of the certificate. It ends with the CA's at the latest.
    pub valid_for: Duration,
    /// `None` for the address that nodes join through.
    pub server: Option<&'a Endpoint>,
    /// The context's default namespace.
    pub namespace: Option<&'a str>,
}

/// A kubeconfig that has everything embedded.
#[derive(Debug)]
pub struct UserKubeconfig {
    /// The file's content.
    pub document: Value,
    /// When its certificate expires.
    pub expires: Timestamp,
    /// Whether the API server listens on a loopback address only.
    pub is_local_only: bool,
}

/// Issues a new certificate with the CA of a control plane's data directory.
pub async fn create(data_dir: &DataDir, request: &Request<'_>) -> Result<UserKubeconfig> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let root = data_dir.root();
    ensure!(settings.server.is_none(), "{} belongs to a worker: run this on the control plane", root.display());
    let admin = Kubeconfig::load(&data_dir.admin_kubeconfig())?.client_config(None, root)?;
    let local = Endpoint::parse(&admin.server)?;
    let has_custom_certificate = admin.tls_server_name.is_some();
    let listen = settings.listen.replace("localhost", "127.0.0.1").parse::<std::net::SocketAddr>();
    let is_local_only = listen.is_ok_and(|address| address.ip().is_loopback());
    let server = match request.server {
        Some(server) => server.clone(),
        None if is_local_only => local.clone(),
        None => {
            let client = Client::connect(admin, "coracle")?;
            let info = async { tokio::time::timeout(RESPONSE_TIME_MAX, ClusterInfo::fetch(&client)).await? };
            Endpoint::parse(&info.await.context("read the cluster's address: start it, or give --server")?.server)?
        }
    };
    let valid_for = SignedDuration::try_from(request.valid_for).unwrap_or(SignedDuration::MAX);
    let (issued, ca_pem) = coracle_bootstrap::issue_user(data_dir, request.user, request.groups, valid_for)?;

    let url = server.url(local.port.unwrap_or(HTTPS_PORT));
    let mut cluster = json!({"server": url, "certificate-authority-data": STANDARD.encode(ca_pem)});
    if has_custom_certificate || !is_certified(data_dir, &server.host)? {
        cluster["tls-server-name"] = SERVER_NAME.into();
    }
    let name = format!("{}@{}", request.user, server.host);
    let mut context = json!({"cluster": server.host, "user": name});
    if let Some(namespace) = request.namespace {
        context["namespace"] = namespace.into();
    }
    let user = json!({"client-certificate-data": STANDARD.encode(&issued.cert_pem),
        "client-key-data": STANDARD.encode(&issued.key_pem)});
    let document = json!({"apiVersion": "v1", "kind": "Config", "current-context": name,
        "clusters": [{"name": server.host, "cluster": cluster}],
        "contexts": [{"name": name, "context": context}],
        "users": [{"name": name, "user": user}]});
    Ok(UserKubeconfig { document, expires: coracle_pki::certificate_info(&issued.cert_pem)?.not_after, is_local_only })
}

/// Returns whether the API server's certificate names `host`.
fn is_certified(data_dir: &DataDir, host: &str) -> Result<bool> {
    let pem = std::fs::read_to_string(data_dir.pki("apiserver.crt")).context("read the API server's certificate")?;
    let info = coracle_pki::certificate_info(&pem)?;
    let has_address = host.parse::<IpAddr>().is_ok_and(|ip| info.ip_addresses.contains(&ip));
    Ok(has_address || info.dns_names.iter().any(|name| name == host))
}
