//! A cluster as one machine has it: the names and reservations of its host resources, its networks, and the scope of its tasks.
//!
//! Several clusters can share a host, each under an instance name that is derived from its data directory. The crates that
//! start, join and remove a cluster agree on all of this here.

pub mod bridge;
pub mod cluster_network;
pub mod configs;
pub mod dns_probe;
mod endpoint;
pub mod host_address;
pub mod host_network;
pub mod host_resources;
pub mod iptables_hint;
pub mod names;
mod no_network;
pub mod nodes;
mod options;
pub mod pod_cgroups;
pub mod publish;
pub mod remote_runtime;
pub mod reservations;
mod scope;
mod step;
mod stop;

pub use coracle_plan_host::is_global_unicast;
pub use endpoint::Endpoint;
pub use host_address::is_local;
pub use host_resources::HostCluster;
pub use names::{HostNames, Names, default_node_name, instance_name, is_root};
pub use no_network::NoNetwork;
pub use options::{NetworkOptions, NodeConfig, Registries, RuntimeOptions};
pub use scope::{STOP_TIMEOUT, Scope};
pub use step::Step;
pub use stop::stop_pods;

/// The Kubernetes release of a new cluster, and of components that have not asked their cluster.
pub const KUBERNETES_VERSION: &str = coracle_api_meta::KubeVersion::DEFAULT.release();
