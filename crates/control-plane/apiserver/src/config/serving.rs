//! Serving options, named after upstream's flags.

use std::time::Duration;

use super::origins::AllowedOrigins;
use super::runtime_config::RuntimeConfig;
use super::tls::TlsOptions;

pub use coracle_api_access::admission::node_isolation::Policy as NodeIsolation;

/// Limits and timeouts for connections, requests and shutdown.
#[derive(Debug, Clone)]
pub struct ServingOptions {
    /// Concurrent requests per HTTP/2 connection. Source: `secure_serving.go`.
    pub http2_max_streams_per_connection: u32,
    /// Added to [`Self::max_mutating_requests_inflight`] to give the seats of API Priority and Fairness.
    pub max_requests_inflight: u32,
    /// See [`Self::max_requests_inflight`]. Only the sum of the two matters.
    pub max_mutating_requests_inflight: u32,
    /// Timeout of requests that are not long-running.
    pub request_timeout: Duration,
    /// Watches over the network without `timeoutSeconds` end after a random time between this and twice this.
    pub min_request_timeout: Duration,
    /// How long the server keeps serving, with `/readyz` failing, after shutdown is requested.
    pub shutdown_delay_duration: Duration,
    /// Probability of sending GOAWAY on an HTTP/2 request, at most 0.02.
    pub goaway_chance: f64,
    /// Directives of the `Strict-Transport-Security` header. Empty omits the header.
    pub strict_transport_security_directives: Vec<String>,
    /// Time allowed for a connection's first request. Source: `ReadHeaderTimeout`.
    pub header_timeout: Duration,
    /// Idle connections are closed after this. Source: `IdleTimeout`.
    pub idle_timeout: Duration,
    /// Open connections, including upgraded ones. They never get more than half of the process's file descriptors.
    pub connections_max: u64,
    /// Watches, logs and other long-running responses over the network, apart from those of nodes and `system:masters`.
    pub streams_max: u64,
    /// Large lists that are being sent over the network, apart from those of nodes and `system:masters`.
    pub lists_max: u64,
    /// Encoded watch events that clients have not read yet.
    pub watch_buffer_bytes_max: u64,
    /// Large responses to reads that clients have not read yet.
    pub response_buffer_bytes_max: u64,
    /// Whether the server writes the endpoints of the Service `kubernetes`.
    pub writes_endpoints: bool,
    /// What `/metrics` leaves out.
    pub metric_filter: super::metric_filter::MetricFilter,
    /// The proxies of outgoing connections.
    pub egress: super::egress::Egress,
    /// `None` exports no traces.
    pub tracing: Option<super::tracing::Tracing>,
    /// The CAs of the other API servers' certificates. With `None`, no request is forwarded to them.
    pub peer_ca_pem: Option<String>,
    /// Whether `/debug/pprof` is served.
    pub profiling: bool,
    /// Flag names and values for `/flagz`.
    pub flags: Vec<(String, String)>,
    /// Origins allowed by CORS.
    pub allowed_origins: AllowedOrigins,
    /// The Kubernetes version.
    pub version: super::version::VersionChoice,
    /// The API versions that are served.
    pub runtime_config: RuntimeConfig,
    /// Further certificates, and the cipher suites.
    pub tls: TlsOptions,
    /// Names of default ClusterRoles that are not created, and are deleted with their bindings unless others manage them.
    pub omitted_roles: Vec<&'static str>,
    /// Restrictions of nodes beyond upstream's. With `None`, NodeRestriction is exactly upstream's.
    pub node_isolation: Option<NodeIsolation>,
}

/// Upper limit of [`ServingOptions::goaway_chance`]. Source: `--goaway-chance`.
pub const GOAWAY_CHANCE_MAX: f64 = 0.02;

impl Default for ServingOptions {
    fn default() -> Self {
        Self {
            http2_max_streams_per_connection: 100,
            max_requests_inflight: 400,
            max_mutating_requests_inflight: 200,
            request_timeout: Duration::from_secs(60),
            min_request_timeout: Duration::from_secs(1800),
            shutdown_delay_duration: Duration::ZERO,
            goaway_chance: 0.0,
            strict_transport_security_directives: Vec::new(),
            header_timeout: Duration::from_secs(32),
            idle_timeout: Duration::from_secs(90),
            connections_max: 100_000,
            streams_max: 20_000,
            lists_max: 1000,
            watch_buffer_bytes_max: 64 << 20,
            response_buffer_bytes_max: 256 << 20,
            writes_endpoints: true,
            metric_filter: super::metric_filter::MetricFilter::default(),
            egress: super::egress::Egress::default(),
            tracing: None,
            peer_ca_pem: None,
            profiling: true,
            flags: Vec::new(),
            allowed_origins: AllowedOrigins::default(),
            version: super::version::VersionChoice::default(),
            runtime_config: RuntimeConfig::default(),
            tls: TlsOptions::default(),
            omitted_roles: Vec::new(),
            node_isolation: None,
        }
    }
}

impl ServingOptions {
    /// Returns the server's total concurrency limit, in seats.
    pub(crate) fn seats(&self) -> u32 {
        self.max_requests_inflight.saturating_add(self.max_mutating_requests_inflight).max(1)
    }
}
