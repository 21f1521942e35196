//! Server configuration.

pub(crate) mod access;
pub(crate) mod current;
pub(crate) mod egress;
pub(crate) mod metric_filter;
pub(crate) mod origins;
mod p521;
pub(crate) mod runtime_config;
pub(crate) mod serving;
pub(crate) mod tls;
pub(crate) mod token_signer;
pub(crate) mod tracing;
pub(crate) mod version;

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

use access::{Admission, AuditPolicy, Authentication, Authorization};
use serving::ServingOptions;

pub use coracle_client::ByteStream;

/// Why a KMS plugin fails its health check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unhealthy(pub String);

/// Why the value of a flag is rejected, in upstream's words where it has the flag.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFlag(pub(crate) String);

/// A certificate chain and its private key, in PEM.
#[derive(Clone)]
pub struct ServingCertificate {
    /// The server's certificate, followed by any intermediates.
    pub certificate_pem: String,
    /// The private key of the first certificate.
    pub key_pem: String,
}

impl ServingCertificate {
    /// Checks that the certificate and the key parse and match.
    pub fn validate(&self) -> Result<(), StartError> {
        tls::certified_key(self).map(drop)
    }
}

impl std::fmt::Debug for ServingCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a certificate and its key")
    }
}

/// The credentials used to proxy requests to aggregated API servers.
#[derive(Clone)]
pub struct FrontProxy {
    /// The CA of the client certificate, which aggregated servers must trust.
    pub ca_pem: String,
    /// The client certificate. Its common name is [`FRONT_PROXY_NAME`].
    pub client: ServingCertificate,
}

/// Common name of the front proxy's certificate. Source: kubeadm.
pub const FRONT_PROXY_NAME: &str = "front-proxy-client";

/// Audit log destination, rotation and policy.
#[derive(Clone)]
pub struct AuditConfig {
    /// `-` is standard output.
    pub path: PathBuf,
    /// Whether requests wait until their events are in the file.
    pub mode: AuditMode,
    /// The size at which the file is rotated.
    pub file_bytes_max: u64,
    /// How many rotated files are kept.
    pub rotated_files_max: usize,
    /// Age at which rotated files are removed.
    pub age_max: Option<Duration>,
    /// `None` selects the default policy, which logs metadata but no request or response bodies.
    pub policy: Option<AuditPolicy>,
    /// `None` logs to the file only.
    pub webhook: Option<AuditWebhook>,
}

/// How events are sent to the audit log or webhook. Source: `--audit-log-mode`, `--audit-webhook-mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditMode {
    /// Asynchronously, in batches.
    Batch,
    /// Before the response is sent.
    Blocking,
    /// Like `Blocking`, but the request fails if its `RequestReceived` event cannot be delivered.
    BlockingStrict,
}

/// Audit webhook backend configuration. Source: `--audit-webhook-*`.
#[derive(Clone)]
pub struct AuditWebhook {
    /// The webhook's URL, its CA and the credentials to call it with.
    pub server: ClientConfig,
    /// Whether requests wait for the delivery of their events.
    pub mode: AuditMode,
    /// Delay before the first retry of a failed delivery.
    pub initial_backoff: Duration,
    /// Queue capacity. Further events are dropped.
    pub buffer_events_max: usize,
    /// Maximum number of events in one call.
    pub batch_events_max: usize,
    /// How long an incomplete batch waits for more events.
    pub batch_wait_max: Duration,
    /// Batches per second and burst size. `None` disables throttling.
    pub throttle: Option<(f64, u32)>,
}

impl AuditWebhook {
    /// Returns upstream's defaults for `server`.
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
    /// Returns the defaults: three files of 10 MiB each.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            mode: AuditMode::Batch,
            file_bytes_max: 10 << 20,
            rotated_files_max: 2,
            age_max: None,
            policy: None,
            webhook: None,
        }
    }
}

/// Token authentication webhook (`TokenReview`) configuration.
#[derive(Clone)]
pub struct TokenWebhook {
    /// The webhook's URL, its CA and the credentials to call it with.
    pub server: ClientConfig,
    /// `v1` or `v1beta1`.
    pub version: String,
    /// How long the webhook's responses are cached.
    pub cache_ttl: Duration,
}

/// Configuration of an authenticating front proxy. Source: `--requestheader-*`.
#[derive(Debug, Clone)]
pub struct RequestHeader {
    /// CAs of the proxy's client certificate, in PEM.
    pub client_ca_pem: String,
    /// Allowed common names. Empty allows any.
    pub allowed_names: Vec<String>,
    /// Headers that hold the user's name. The first with a value counts.
    pub username_headers: Vec<String>,
    /// Headers that hold the user's UID. The first with a value counts.
    pub uid_headers: Vec<String>,
    /// Headers that hold the user's groups.
    pub group_headers: Vec<String>,
    /// A header with one of these prefixes is an extra attribute, named by the rest.
    pub extra_header_prefixes: Vec<String>,
}

impl RequestHeader {
    /// Returns a configuration with upstream's standard `X-Remote-*` headers. As there, none gives the UID by default.
    #[must_use]
    pub fn new(client_ca_pem: String, allowed_names: Vec<String>) -> Self {
        let one = |name: &str| vec![name.to_owned()];
        Self {
            client_ca_pem,
            allowed_names,
            username_headers: one("X-Remote-User"),
            uid_headers: Vec::new(),
            group_headers: one("X-Remote-Group"),
            extra_header_prefixes: one("X-Remote-Extra-"),
        }
    }
}

/// Service account token configuration. Source: `--service-account-*`.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// Accepted issuers. New tokens name the first.
    pub issuers: Vec<String>,
    /// Overrides the JWKS URL in the OpenID discovery document.
    pub jwks_uri: Option<String>,
    /// Longer requested lifetimes are capped to this.
    pub expiration_max: Option<Duration>,
    /// Extends projected tokens to a year, and reports their use after the requested lifetime.
    pub extend_expiration: bool,
    /// Signs tokens and provides their keys, in place of [`Config::token_keys`].
    pub signer: Option<Arc<token_signer::TokenSigner>>,
}

impl TokenConfig {
    /// Returns the defaults for a single issuer.
    #[must_use]
    pub fn new(issuer: &str) -> Self {
        Self {
            issuers: vec![issuer.to_owned()],
            jwks_uri: None,
            expiration_max: None,
            extend_expiration: true,
            signer: None,
        }
    }
}

/// Authentication, authorization and admission settings beyond the built-in client certificates, service accounts, Node
/// authorizer and RBAC.
#[derive(Clone, Default)]
pub struct AccessConfig {
    /// JWT issuers and anonymous access.
    pub authentication: Authentication,
    /// The authorizers, in order.
    pub authorization: Authorization,
    /// Is asked about bearer tokens that no other authenticator accepts.
    pub token_webhook: Option<TokenWebhook>,
    /// Trusts a front proxy to name the user in headers.
    pub request_header: Option<RequestHeader>,
    /// Audiences of this API server. Empty defaults to the service account issuers.
    pub api_audiences: Vec<String>,
    /// The admission plugins and their settings.
    pub admission: Admission,
}

/// The kubelet to connect to.
#[derive(Debug, Clone)]
pub struct NodeTarget {
    /// The name of the Node object.
    pub name: String,
    /// `InternalIP` first.
    pub addresses: Vec<IpAddr>,
    /// From the Node's `status.daemonEndpoints`.
    pub kubelet_port: u16,
    /// Skips verification of the kubelet's certificate. Source: `insecureSkipTLSVerifyBackend` of `PodLogOptions`.
    pub insecure_skip_tls_verify: bool,
}

/// Opens connections to kubelets. The stream carries HTTP/1.1, already authenticated as the API server.
#[async_trait]
pub trait NodeConnector: Send + Sync + 'static {
    /// Opens a new connection to the node's kubelet.
    async fn connect(&self, node: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>>;

    /// Like [`Self::connect`], over a connection to the kubelet's port that is open already.
    async fn connect_through(&self, _: &NodeTarget, _: Box<dyn ByteStream>) -> std::io::Result<Box<dyn ByteStream>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// Opens connections to pods, for the `proxy` subresources and webhooks.
#[async_trait]
pub trait PodDialer: Send + Sync + 'static {
    /// Opens a new TCP connection to `address`.
    async fn dial(&self, address: SocketAddr) -> std::io::Result<Box<dyn ByteStream>>;
}

/// Provides the resource usage of nodes and pods.
#[async_trait]
pub trait ResourceMetrics: Send + Sync + 'static {
    /// Lists the `nodes` or `pods` of `metrics.k8s.io/v1beta1`. An empty `namespace` selects all namespaces.
    async fn list(&self, plural: &str, namespace: &str) -> Result<Vec<Value>, Status>;
    /// Returns the last hour's usage, summed over the Nodes or Pods that `selects` accepts, as `[seconds ago, cores, bytes]`.
    async fn history(&self, plural: &str, namespace: &str, selects: &Selects<'_>) -> Result<Vec<Value>, Status>;
}

/// Decides whether a request is about an object.
pub type Selects<'a> = dyn Fn(&Value) -> bool + Sync + 'a;

/// Health and metrics of encryption at rest.
pub trait StorageEncryption: Send + Sync + 'static {
    /// Returns whether the `kms-providers` health check applies.
    fn has_health_check(&self) -> bool;
    /// Runs the health check. May block, so it is called on a blocking thread.
    fn check(&self) -> Result<(), Unhealthy>;
    /// Returns the provider that a Secret would be stored with now, such as `aescbc` or `identity`.
    fn secrets_provider(&self) -> Result<String, Unhealthy>;
    /// Returns metric families for `/metrics`. `server` is the value of the label `apiserver_id_hash`.
    fn metrics(&self, server: &str) -> String;
}

/// Dials directly from the server's network namespace.
pub struct DirectDialer;

#[async_trait]
impl PodDialer for DirectDialer {
    async fn dial(&self, address: SocketAddr) -> std::io::Result<Box<dyn ByteStream>> {
        Ok(Box::new(tokio::net::TcpStream::connect(address).await?))
    }
}

/// Everything that [`Server::new`](crate::Server::new) needs besides the store.
#[derive(Clone)]
pub struct Config {
    /// The cluster's own serving certificate.
    pub serving: ServingCertificate,
    /// CAs of client certificates, in PEM.
    pub client_ca_pem: String,
    /// The CA of the serving certificate, which clients must trust.
    pub cluster_ca_pem: String,
    /// `None` calls aggregated servers without a client certificate.
    pub front_proxy: Option<FrontProxy>,
    /// Keys that sign and verify service account tokens.
    pub token_keys: Arc<TokenKeys>,
    /// The issuer and lifetimes of service account tokens.
    pub tokens: TokenConfig,
    /// The address at which pods reach this server (the endpoint of the `kubernetes` Service).
    pub advertise: SocketAddr,
    /// The address at which other machines reach this server, published in `cluster-info` for joining nodes.
    pub external_address: SocketAddr,
    /// The range of ClusterIPs, in the primary IP family.
    pub service_cidr: IpNet,
    /// The range of the other IP family, in a dual-stack cluster.
    pub secondary_service_cidr: Option<IpNet>,
    /// The ports that Services may take on the nodes.
    pub node_ports: RangeInclusive<u16>,
    /// Users by static bearer token.
    pub static_tokens: HashMap<String, UserInfo>,
    /// Serves requests without credentials as `system:anonymous`, unless `access` configures anonymous access itself.
    pub anonymous: bool,
    /// Further authenticators, the authorizers and admission.
    pub access: AccessConfig,
    /// `None` turns auditing off.
    pub audit: Option<AuditConfig>,
    /// How long after its last write an Event is deleted.
    pub event_ttl: Duration,
    /// Reaches kubelets, for logs, exec and the like.
    pub nodes: Arc<dyn NodeConnector>,
    /// Reaches pods.
    pub pods: Arc<dyn PodDialer>,
    /// The state of encryption at rest, if it is configured.
    pub encryption: Option<Arc<dyn StorageEncryption>>,
    /// The backend of `metrics.k8s.io`. With `None` the group is not served locally.
    pub metrics: Option<Arc<dyn ResourceMetrics>>,
    /// Limits, timeouts and TLS settings.
    pub options: ServingOptions,
}

impl Config {
    /// Returns the issuer of new service account tokens.
    pub(crate) fn issuer(&self) -> &str {
        self.tokens.issuers.first().map_or("", String::as_str)
    }

    /// Returns the keys that verify service account tokens, and a number that changes with them.
    pub(crate) fn verification_keys(&self) -> (Arc<TokenKeys>, u64) {
        self.tokens.signer.as_ref().map_or_else(|| (Arc::clone(&self.token_keys), 0), |signer| signer.keys())
    }

    /// Returns all accepted service account token issuers.
    pub(crate) fn issuers(&self) -> Vec<&str> {
        self.tokens.issuers.iter().map(String::as_str).collect()
    }

    /// Returns the audiences of this API server.
    pub(crate) fn audiences(&self) -> Vec<&str> {
        if self.access.api_audiences.is_empty() {
            return self.issuers();
        }
        self.access.api_audiences.iter().map(String::as_str).collect()
    }
}

/// An error that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A certificate or key is unusable.
    #[error("failed to load the serving certificate or client CAs: {0}")]
    Certificate(String),
    /// An [`AccessConfig`] is unusable.
    #[error("invalid authentication, authorization or admission configuration: {0}")]
    Access(String),
    /// The external signer does not respond, or its response is unusable.
    #[error("failed to set up the signer of service account tokens: {0}")]
    Signer(String),
    /// The audit log cannot be written.
    #[error("failed to open the audit log {path}")]
    Audit {
        /// The log file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A read or write of the store failed.
    #[error("failed to access the store")]
    Store(#[from] StoreError),
    /// The cluster's Kubernetes version cannot be served.
    #[error("{0}")]
    Version(String),
    /// An object that every cluster has could not be created.
    #[error("failed to create bootstrap objects: {0}")]
    Bootstrap(String),
}
