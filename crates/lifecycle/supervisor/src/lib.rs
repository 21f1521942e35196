//! Starts the components of a cluster in order and configures them. This is the only crate that depends on all of them.
//!
//! [`Cluster`] is a control plane, by default with an agent (the components of a node) in the same process. [`Worker`] is an
//! agent alone, on a machine that [`coracle_join::enroll`] has joined to a cluster. Stopping either leaves the pods running; `reset`
//! removes it from the host. Components receive plain structs and clients; none reads flags, environment variables or
//! files for its configuration. [`standalone`] runs one component alone. All three build their node with `node::assemble`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod agent;
mod cluster;
mod control_plane;
mod dry_run;
mod ingress;
mod load_balancer;
mod memory;
mod node;
mod options;
mod refused_files;
mod scope;
mod service_manager;
pub mod standalone;
mod worker;

pub use agent::cni::cni_plugin_main;
pub use agent::shutdown::notify_service_manager;
pub use cluster::{Cluster, Components, Config};
pub use control_plane::ports::SecurePorts;
pub use load_balancer::LoadBalancer;
pub use options::accounts::ServiceAccountOptions;
pub use options::admission::AdmissionOptions;
pub use options::agent::{AgentOptions, KubeletAddresses, ProxyAddresses, ProxyBackend};
pub use options::api::{ApiOptions, AuditLimits, AuditWebhookOptions, OidcOptions};
pub use options::history::HistoryOptions;
pub use options::outgoing::OutgoingFiles;
pub use options::tls::{CertificateOptions, NamedFiles};
pub use service_manager::is_service;
pub use worker::{Worker, WorkerConfig};
