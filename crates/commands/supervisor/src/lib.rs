//! Starts the components of a cluster in order and configures them. This is the only crate that depends on all of them.
//!
//! [`Cluster`] is a control plane, by default with an agent (the components of a node) in the same process. [`Worker`] is an
//! agent alone, on a machine that [`enroll`] has joined to a cluster. Stopping either leaves the pods running; [`reset`]
//! removes it from the host. Components receive plain structs and clients; none reads flags, environment variables or
//! files for its configuration. [`standalone`] runs one component alone.

mod account_options;
mod addons;
mod admission_options;
mod agent;
mod api_options;
mod claims;
mod clients;
mod cluster;
mod cluster_network;
mod cni;
mod control;
mod control_plane;
mod cri;
pub mod demo;
mod demo_image;
mod dns;
mod endpoint;
mod files;
pub mod ha;
mod history;
mod host_address;
mod ingress;
mod join;
mod kubelets;
mod leader;
mod load_balancer;
pub mod local_nodes;
mod memory;
mod metrics;
mod names;
mod network_policy;
mod network_status;
pub mod network_trace;
mod node_certificates;
mod node_options;
mod node_shutdown;
mod refresh;
#[cfg(test)]
mod refresh_tests;
#[cfg(test)]
mod reload_tests;
mod reset;
mod rollback;
mod scope;
mod simulated_nodes;
pub mod standalone;
mod storage;
mod tls_options;
pub mod tokens;
mod traces;
mod worker;

pub use account_options::ServiceAccountOptions;
pub use admission_options::AdmissionOptions;
pub use api_options::{ApiOptions, AuditWebhookOptions, OidcOptions};
pub use claims::Defaults;
pub use cluster::{Cluster, Components, Config, Step};
pub use cluster_network::{effective_cluster_cidr, first_node_cidr, secondary_cluster_cidr, validate_network};
pub use cni::cni_plugin_main;
pub use coracle_apiserver::{
    AllowedOrigins, CipherSuites, GOAWAY_CHANCE_MAX, RuntimeConfig, ServingOptions, admission_plugins,
};
pub use coracle_cri::CgroupDriver;
pub use coracle_cri_grpc::RemoteConfig;
pub use coracle_image::{DEFAULT_HOSTS_DIRS, Proxies};
pub use coracle_kubelet::{Cloud, CpuPolicy, CpuSet, Reserved, StaticPolicy};
pub use coracle_load_balancer::Range as LoadBalancerRange;
pub use coracle_network::cni::Config as CniOptions;
pub use coracle_network::overlay::Backend;
pub use coracle_proxy::{IPVS_SCHEDULERS, Mode as ProxyMode};
pub use coracle_scheduler::{CONFIG_FIELDS as SCHEDULER_FIELDS, Config as SchedulerSettings};
pub use coracle_simulated::{Config as SimulatedNodes, NODES_MAX as SIMULATED_NODES_MAX};
pub use cri::RuntimeOptions;
pub use dns::{DNS_SERVER_COMMAND, dns_server_main};
pub use endpoint::Endpoint;
pub use history::HistoryOptions;
pub use host_address::{is_global_unicast, is_local};
pub use join::{Discovery, enroll, is_member, is_pinned, rejoin};
pub use load_balancer::LoadBalancer;
pub use names::{Names, default_node_name, instance_name, is_root};
pub use network_status::network_status;
pub use node_options::{AgentOptions, NodeOptions, ProxyAddresses, ProxyBackend, Registries};
pub use node_shutdown::notify_service_manager;
pub use reset::{release, reset, reset_without_settings};
pub use storage::{StorageOptions, copy_store, move_to_etcd, restore_to_etcd};
pub use tls_options::{CertificateOptions, NamedFiles};
pub use traces::{HostCluster, find_host_clusters, remove_host_resources};
pub use worker::{Worker, WorkerConfig, leave, renew_worker_certificates, write_node_kubeconfig};

/// The Kubernetes version that is served.
pub const KUBERNETES_VERSION: &str = "v1.36.2";
