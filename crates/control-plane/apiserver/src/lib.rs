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
//!
//! # Layers
//!
//! A module uses only the modules below it, and holds only their state. `architecture.toml` has the exact order, and a
//! test checks it.
//!
//! | Modules | Job | State |
//! | --- | --- | --- |
//! | `http` | Connections, the handler chain, discovery and health | [`Server`] |
//! | `bootstrap`, `controllers`, `aggregation` | The objects that the server writes itself, and aggregated APIs | |
//! | `registry` | The verbs and subresources | `Registry` |
//! | `admission` | Plugins, policies, webhooks and quota | `Chain` |
//! | `authn`, `authz` | Authentication and authorization | `Authenticator`, `Authorizer` |
//! | `storage` | The served resources; decoding, converting and committing their objects | `Storage` |
//! | `outgoing`, `metrics`, `request`, `config` | What all layers share | |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admission;
mod aggregation;
mod authn;
mod authz;
mod bootstrap;
mod cache;
mod coalesce;
mod config;
mod controllers;
mod derived;
mod http;
mod identity;
mod io_threads;
mod metrics;
mod outgoing;
mod registry;
mod request;
mod storage;
mod time;

pub use admission::built_ins::BuiltIns;
pub use authz::routes::{ReadObjects, RouteRules};
pub use config::access::{
    AbacPolicies, AccessError, Admission, AdmissionFiles, AdmissionFlags, AuditPolicy, Authentication, Authorization,
    OidcFlags, WebhookTimes, admission_plugins,
};
pub use config::current::Authorities;
pub use config::egress::Egress;
pub use config::metric_filter::MetricFilter;
pub use config::origins::AllowedOrigins;
pub use config::runtime_config::RuntimeConfig;
pub use config::serving::{GOAWAY_CHANCE_MAX, NodeIsolation, ServingOptions};
pub use config::tls::{CipherSuites, NamedCertificate, TlsOptions};
pub use config::token_signer::TokenSigner;
pub use config::tracing::Tracing;
pub use config::version::VersionChoice;
pub use config::{
    AccessConfig, AuditConfig, AuditMode, AuditWebhook, ByteStream, Config, DirectDialer, FRONT_PROXY_NAME, FrontProxy,
    InvalidFlag, NodeConnector, NodeTarget, PodDialer, RequestHeader, ResourceMetrics, Selects, ServingCertificate,
    StartError, StorageEncryption, TokenConfig, TokenWebhook, Unhealthy,
};
pub use http::server::{InProcess, Server};
pub use registry::components::LocalComponents;
pub use storage::history::HistoryConfig;
