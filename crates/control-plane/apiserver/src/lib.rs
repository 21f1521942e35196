//! The Kubernetes API server.
//!
//! [`Server::new`] takes a [`Config`] and a store. [`Server::serve`] serves TLS connections and [`Server::in_process`]
//! serves clients in the same process. Both use one handler chain (`http::pipeline`): authenticate, flow control,
//! authorize, handle, audit. Every resource goes through one generic registry, driven by the resource catalogue and
//! per-kind strategies; admission runs there.
//!
//! Reads return the stored bytes without parsing them, unless a table, a selector or another representation requires
//! it. State derived from objects (roles, quotas, custom resources) is recomputed when they change, not watched. The
//! server depends on no other component: it reaches nodes through [`NodeConnector`].

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod access;
mod admission;
mod aggregation;
mod bootstrap;
mod cache;
mod client_cas;
mod coalesce;
mod config;
mod connection;
mod derived;
mod discovery;
mod driver;
mod egress;
mod history;
mod http;
mod io_threads;
mod node_tunnels;
mod outgoing;
mod peer_proxy;
mod pools;
mod reconfigure;
mod registry;
mod reviews;
mod routes;
mod server;
mod serving;
mod subresources;
mod time;
mod tls;
mod token_signer;
mod traces;
mod version;
mod webhook_client;

pub use access::{
    AbacPolicies, AccessError, Admission, AdmissionFiles, AdmissionFlags, AuditPolicy, Authentication, Authorization,
    OidcFlags, WebhookTimes, admission_plugins,
};
pub use config::{
    AccessConfig, AuditConfig, AuditMode, AuditWebhook, ByteStream, Config, DirectDialer, FRONT_PROXY_NAME, FrontProxy,
    InvalidFlag, NodeConnector, NodeTarget, PodDialer, RequestHeader, ResourceMetrics, Selects, ServingCertificate,
    StartError, StorageEncryption, TokenConfig, TokenWebhook, Unhealthy,
};
pub use egress::Egress;
pub use history::HistoryConfig;
pub use http::cors::AllowedOrigins;
pub use http::metrics::MetricFilter;
pub use reconfigure::Authorities;
pub use registry::runtime_config::RuntimeConfig;
pub use routes::{ReadObjects, RouteRules};
pub use server::{InProcess, Server};
pub use serving::{GOAWAY_CHANCE_MAX, NodeIsolation, ServingOptions};
pub use tls::{CipherSuites, NamedCertificate, TlsOptions};
pub use token_signer::TokenSigner;
pub use traces::Tracing;
pub use version::VersionChoice;
