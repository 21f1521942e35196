//! What the server is told.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Status, UserInfo, Value};
use coracle_client::ClientConfig;
use coracle_pki::TokenKeys;
use coracle_store::StoreError;
use ipnet::IpNet;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::ServingOptions;
use crate::access::{Admission, AuditPolicy, Authentication, Authorization};

/// Certificate chain and key, PEM.
#[derive(Clone)]
pub struct ServingCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl ServingCertificate {
    /// Whether both can be read and belong together.
    pub fn check(&self) -> Result<(), StartError> {
        crate::tls::certified(self, &rustls::crypto::aws_lc_rs::default_provider()).map(drop)
    }
}

impl std::fmt::Debug for ServingCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a certificate and its key")
    }
}

/// With which the server calls aggregated API servers in the name of users.
#[derive(Clone)]
pub struct FrontProxy {
    /// Authority of the certificate: what aggregated servers must trust.
    pub ca_pem: String,
    /// Its common name is the one that aggregated servers allow: [`FRONT_PROXY_NAME`].
    pub client: ServingCertificate,
}

/// Common name of the front proxy's certificate. Source: kubeadm.
pub const FRONT_PROXY_NAME: &str = "front-proxy-client";

/// Where the audit log goes, and what stands in it. Files rotate; the oldest is removed.
#[derive(Clone)]
pub struct AuditConfig {
    /// `-` is standard output.
    pub path: PathBuf,
    pub file_bytes_max: u64,
    pub rotated_files_max: usize,
    /// Rotated files that are older are removed.
    pub age_max: Option<Duration>,
    /// `None`: who did what, without what requests and answers hold.
    pub policy: Option<AuditPolicy>,
    /// `None`: events go into files only.
    pub webhook: Option<AuditWebhook>,
}

/// When the audit webhook gets events. Source: `--audit-webhook-mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditMode {
    /// Many at once, later.
    Batch,
    /// Before the client gets its answer.
    Blocking,
    /// The same, and requests fail when the webhook cannot be told that they came in.
    BlockingStrict,
}

/// A server that is told of events. Source: `--audit-webhook-*`.
#[derive(Clone)]
pub struct AuditWebhook {
    pub server: ClientConfig,
    pub mode: AuditMode,
    pub initial_backoff: Duration,
    /// Events that wait; more are dropped.
    pub buffer_events_max: usize,
    pub batch_events_max: usize,
    pub batch_wait_max: Duration,
    /// Batches per second, and how many at once; `None` for any.
    pub throttle: Option<(f64, u32)>,
}

impl AuditWebhook {
    /// With upstream's defaults.
    #[must_use]
    pub fn new(server: ClientConfig) -> Self {
        Self {
            server,
            mode: AuditMode::Batch,
            initial_backoff: Duration::from_secs(10),
            buffer_events_max: 10_000,
            batch_events_max: 400,
            batch_wait_max: Duration::from_secs(30),
            throttle: Some((10.0, 15)),
        }
    }
}

impl AuditConfig {
    /// Three files of 10 MiB.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, file_bytes_max: 10 << 20, rotated_files_max: 2, age_max: None, policy: None, webhook: None }
    }
}

/// A server that knows tokens (`TokenReview`).
#[derive(Clone)]
pub struct TokenWebhook {
    pub server: ClientConfig,
    /// `v1` or `v1beta1`.
    pub version: String,
    pub cache_ttl: Duration,
}

/// A proxy that vouches for users. Source: `--requestheader-*`.
#[derive(Debug, Clone)]
pub struct RequestHeader {
    /// Authorities of the proxy's certificate, PEM.
    pub client_ca_pem: String,
    /// Common names that are believed; empty for any.
    pub allowed_names: Vec<String>,
    pub username_headers: Vec<String>,
    pub uid_headers: Vec<String>,
    pub group_headers: Vec<String>,
    pub extra_header_prefixes: Vec<String>,
}

impl RequestHeader {
    /// The headers that upstream's servers use among each other.
    #[must_use]
    pub fn new(client_ca_pem: String, allowed_names: Vec<String>) -> Self {
        let one = |name: &str| vec![name.to_owned()];
        Self {
            client_ca_pem,
            allowed_names,
            username_headers: one("X-Remote-User"),
            uid_headers: one("X-Remote-Uid"),
            group_headers: one("X-Remote-Group"),
            extra_header_prefixes: one("X-Remote-Extra-"),
        }
    }
}

/// Tokens of service accounts. Source: `--service-account-*`.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// The first one issues, all of them are believed.
    pub issuers: Vec<String>,
    /// Where the keys are, when clients find them elsewhere than here.
    pub jwks_uri: Option<String>,
    /// Tokens of longer lives get this one.
    pub expiration_max: Option<Duration>,
    /// Tokens in pods live for a year, and are told of when they are older than they should be.
    pub extend_expiration: bool,
}

impl TokenConfig {
    #[must_use]
    pub fn new(issuer: &str) -> Self {
        Self { issuers: vec![issuer.to_owned()], jwks_uri: None, expiration_max: None, extend_expiration: true }
    }
}

/// Who is who, who may do what, and what becomes of it, beyond certificates, service accounts, nodes and roles.
#[derive(Clone, Default)]
pub struct AccessConfig {
    pub authentication: Authentication,
    pub authorization: Authorization,
    pub token_webhook: Option<TokenWebhook>,
    pub request_header: Option<RequestHeader>,
    /// Audiences of this API; empty for the issuer alone.
    pub api_audiences: Vec<String>,
    pub admission: Admission,
}

/// A connection in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// Which kubelet to reach.
#[derive(Debug, Clone)]
pub struct NodeTarget {
    pub name: String,
    /// `InternalIP` first.
    pub addresses: Vec<IpAddr>,
    pub kubelet_port: u16,
    /// Any certificate will do. Source: `insecureSkipTLSVerifyBackend` of `PodLogOptions`.
    pub insecure_skip_tls_verify: bool,
}

/// Opens connections to kubelets. The stream carries HTTP/1.1, already authenticated as the API server.
#[async_trait]
pub trait NodeConnector: Send + Sync + 'static {
    async fn connect(&self, node: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>>;
}

/// Opens connections to pods, for the `proxy` subresources and webhooks.
#[async_trait]
pub trait PodDialer: Send + Sync + 'static {
    async fn dial(&self, address: SocketAddr) -> std::io::Result<Box<dyn ByteStream>>;
}

/// Knows what nodes and pods use.
#[async_trait]
pub trait ResourceMetrics: Send + Sync + 'static {
    /// All objects of `nodes` or `pods` of `metrics.k8s.io/v1beta1`, those of a namespace unless it is empty.
    async fn list(&self, plural: &str, namespace: &str) -> Result<Vec<Value>, Status>;
}

/// What encrypts the store, as far as health checks and metrics show it.
pub trait StorageEncryption: Send + Sync + 'static {
    /// Whether there is a health check for it: `kms-providers`.
    fn has_check(&self) -> bool;
    /// May wait for others: not called by a thread that many requests share.
    fn check(&self) -> Result<(), String>;
    /// Families for `/metrics`.
    fn metrics(&self) -> String;
}

/// Dials from where the server runs.
pub struct DirectDialer;

#[async_trait]
impl PodDialer for DirectDialer {
    async fn dial(&self, address: SocketAddr) -> std::io::Result<Box<dyn ByteStream>> {
        Ok(Box::new(tokio::net::TcpStream::connect(address).await?))
    }
}

#[derive(Clone)]
pub struct Config {
    pub serving: ServingCertificate,
    /// Authorities of client certificates, PEM.
    pub client_ca_pem: String,
    /// Authority of the serving certificate: what clients must trust.
    pub cluster_ca_pem: String,
    /// `None`: aggregated servers are called without a certificate.
    pub front_proxy: Option<FrontProxy>,
    /// What service account tokens are signed with, and whose signatures are believed.
    pub token_keys: Arc<TokenKeys>,
    pub tokens: TokenConfig,
    /// Address that pods reach this server at (endpoints of the Service `kubernetes`).
    pub advertise: SocketAddr,
    /// Address that other machines reach this server at (`cluster-info`, by which they join).
    pub outside: SocketAddr,
    pub service_cidr: IpNet,
    pub node_ports: RangeInclusive<u16>,
    /// By token.
    pub static_tokens: HashMap<String, UserInfo>,
    pub anonymous: bool,
    pub access: AccessConfig,
    pub audit: Option<AuditConfig>,
    pub event_ttl: Duration,
    pub nodes: Arc<dyn NodeConnector>,
    pub pods: Arc<dyn PodDialer>,
    pub encryption: Option<Arc<dyn StorageEncryption>>,
    /// Where the objects of `metrics.k8s.io` come from; `None`: the group is not served from here.
    pub metrics: Option<Arc<dyn ResourceMetrics>>,
    pub options: ServingOptions,
}

impl Config {
    /// The issuer of new tokens of service accounts.
    pub(crate) fn issuer(&self) -> &str {
        self.tokens.issuers.first().map_or("", String::as_str)
    }

    /// All issuers whose tokens of service accounts are believed.
    pub(crate) fn issuers(&self) -> Vec<&str> {
        self.tokens.issuers.iter().map(String::as_str).collect()
    }

    /// The audiences that tokens for this API are made for.
    pub(crate) fn audiences(&self) -> Vec<&str> {
        if self.access.api_audiences.is_empty() {
            return self.issuers();
        }
        self.access.api_audiences.iter().map(String::as_str).collect()
    }
}

/// Why the server does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("read the serving certificate or the client authorities: {0}")]
    Certificate(String),
    #[error("authentication or authorization: {0}")]
    Access(String),
    #[error("open the audit log {path}")]
    Audit { path: PathBuf, source: std::io::Error },
    #[error("read or write the store")]
    Store(#[from] StoreError),
    #[error("make the first objects: {0}")]
    Bootstrap(String),
}
