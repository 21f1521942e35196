//! Starts the components of a cluster in order and configures them. This is the only crate that depends on all of them.
//!
//! [`Cluster`] is a control plane, by default with an agent (the components of a node) in the same process. [`Worker`] is an
//! agent alone, on a machine that [`enroll`] has joined to a cluster. Stopping either leaves the pods running; [`reset()`]
//! removes it from the host. Components receive plain structs and clients; none reads flags, environment variables or
//! files for its configuration. [`standalone`] runs one component alone.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod agent;
mod cluster;
mod control_plane;
mod ingress;
mod load_balancer;
mod memory;
mod options;
mod scope;
mod secure_port;
pub mod standalone;
mod worker;

pub use agent::cni::cni_plugin_main;
pub use agent::cri::RuntimeOptions;
pub use agent::dns::{DNS_SERVER_COMMAND, dns_server_main};
pub use agent::shutdown::notify_service_manager;
pub use cluster::{Cluster, Components, Config};
pub use control_plane::ports::SecurePorts;
pub use coracle_apiserver::{
    AllowedOrigins, CipherSuites, GOAWAY_CHANCE_MAX, MetricFilter, RuntimeConfig, ServingOptions, admission_plugins,
};
pub use coracle_ca_rotation as ca_rotation;
pub use coracle_controllers::{
    AutoscalerSettings, Choice as ControllerChoice, Controller, NodeSettings, Settings as ControllerSettings,
};
pub use coracle_cri::CgroupDriver;
pub use coracle_cri_grpc::RemoteConfig;
pub use coracle_ha as ha;
pub use coracle_image::{DEFAULT_HOSTS_DIRS, Proxies};
pub use coracle_ingress::acme::{Config as Acme, DEFAULT_SERVER as DEFAULT_ACME_SERVER};
pub use coracle_instance::cluster_network::{
    effective_cluster_cidr, first_node_cidr, secondary_cluster_cidr, validate_network,
};
pub use coracle_instance::host_resources::find_host_clusters;
pub use coracle_instance::host_resources::has_other_clusters;
pub use coracle_instance::reservations::Defaults;
pub use coracle_instance::{
    Endpoint, HostCluster, KUBERNETES_VERSION, Names, NodeOptions, Registries, Step, default_node_name, instance_name,
    is_global_unicast, is_local, is_root,
};
pub use coracle_join::{
    CaSource, Discovery, check_join, enroll, is_member, is_pinned, rejoin, renew_worker_certificates, tokens,
    user_kubeconfig, write_node_kubeconfig,
};
pub use coracle_kubelet::StandIn as KubeletStandIn;
pub use coracle_kubelet::{
    Cloud, Config as KubeletSettings, CpuPolicy, CpuSet, EvictionPolicy, Reserved, StaticPolicy, SysctlPattern,
};
pub use coracle_load_balancer::Range as LoadBalancerRange;
pub use coracle_local_nodes as local_nodes;
pub use coracle_network::cni::Config as CniOptions;
pub use coracle_network::conntrack::Settings as ConntrackSettings;
pub use coracle_network::overlay::Backend;
pub use coracle_network::{OpenToPods, Proto};
pub use coracle_proxy::{IPVS_SCHEDULERS, Mode as ProxyMode};
pub use coracle_scheduler::{CONFIG_FIELDS as SCHEDULER_FIELDS, Config as SchedulerSettings};
pub use coracle_simulated::{Config as SimulatedNodes, NODES_MAX as SIMULATED_NODES_MAX};
pub use coracle_storage::{StorageOptions, copy_store, move_to_etcd, restore_to_etcd};
pub use ingress::proxy::{INGRESS_PROXY_COMMAND, ingress_proxy_main};
pub use load_balancer::LoadBalancer;
pub use options::accounts::ServiceAccountOptions;
pub use options::admission::AdmissionOptions;
pub use options::agent::{AgentOptions, HostGuard, KubeletAddresses, ProxyAddresses, ProxyBackend};
pub use options::api::{ApiOptions, AuditWebhookOptions, OidcOptions};
pub use options::history::HistoryOptions;
pub use options::outgoing::OutgoingFiles;
pub use options::tls::{CertificateOptions, NamedFiles};
pub use worker::{Worker, WorkerConfig};
