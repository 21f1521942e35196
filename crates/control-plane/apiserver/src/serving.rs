//! How the server serves, under the names of upstream's flags.

use std::time::Duration;

use crate::http::cors::AllowedOrigins;
use crate::registry::served::RuntimeConfig;
use crate::tls::TlsOptions;

/// Limits and times of connections, requests and the end.
#[derive(Debug, Clone)]
pub struct ServingOptions {
    /// Requests of one HTTP/2 connection that run at once. Source: `secure_serving.go`.
    pub http2_max_streams_per_connection: u32,
    /// With [`Self::max_mutating_requests_inflight`], the seats that priority and fairness gives out.
    pub max_requests_inflight: u32,
    pub max_mutating_requests_inflight: u32,
    /// Requests that are not long-running are given up after this.
    pub request_timeout: Duration,
    /// Watches without a time of their own end after a random time between this and twice this.
    pub min_request_timeout: Duration,
    /// From the word to stop until the server stops: `/readyz` fails, everything else goes on.
    pub shutdown_delay_duration: Duration,
    /// The part of requests after which an HTTP/2 client is told to connect again, at most 0.02.
    pub goaway_chance: f64,
    /// What `Strict-Transport-Security` says; empty for no such header.
    pub strict_transport_security_directives: Vec<String>,
    /// Connections on which no request began are closed after this. Source: `ReadHeaderTimeout`.
    pub header_timeout: Duration,
    /// Connections on which nothing runs are closed after this. Source: `IdleTimeout`.
    pub idle_timeout: Duration,
    /// Whether `/debug/pprof` is known.
    pub profiling: bool,
    /// What `/flagz` shows: each flag with its value.
    pub flags: Vec<(String, String)>,
    /// Whose pages may call the API.
    pub allowed_origins: AllowedOrigins,
    /// Which versions are served.
    pub runtime_config: RuntimeConfig,
    pub tls: TlsOptions,
}

/// The greatest part of requests. Source: `--goaway-chance`.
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
            profiling: true,
            flags: Vec::new(),
            allowed_origins: AllowedOrigins::default(),
            runtime_config: RuntimeConfig::default(),
            tls: TlsOptions::default(),
        }
    }
}

impl ServingOptions {
    /// Seats of the whole server.
    pub(crate) fn seats(&self) -> u32 {
        self.max_requests_inflight.saturating_add(self.max_mutating_requests_inflight).max(1)
    }
}
