//! Access to the API: typed ([`Api`]), dynamic ([`DynamicApi`]) and cached ([`Informer`]).
//!
//! A [`Client`] sends HTTP requests through a [`Transport`], either over TLS ([`HttpTransport`]) or directly to an API
//! server in the same process. Both go through the same authentication, authorization and admission. This crate does
//! not depend on server internals.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod api;
mod backoff;
mod cached;
mod client;
mod config;
mod dial;
mod error;
mod events;
mod http_transport;
mod index;
mod informer;
pub mod metrics;
mod params;
mod peek;
mod pool;
mod servers;
mod service_account;
mod tls;
mod transport;
mod version;
mod watch;

pub use api::{Api, DynamicApi};
pub use backoff::{WatchFailures, jitter};
pub use client::Client;
pub use config::{ClientConfig, Kubeconfig, Named};
pub use dial::{ByteStream, Dial};
pub use error::{Error, Result};
pub use events::{EventRecorder, reference_to};
pub use http_transport::HttpTransport;
pub use index::Index;
pub use informer::{Change, Changes, Handle, Informer, Summaries, SummaryChange};
pub use params::{DeleteParams, ListParams, Patch, PatchParams, Preconditions, WriteParams};
pub use pool::Pool;
pub use servers::Servers;
pub use service_account::ServiceAccounts;
pub use transport::{Body, BoxError, Transport, TransportError, full_body};
pub use version::ClusterVersion;
pub use watch::{WatchEvent, WatchStream};
