//! Groups of flags that subcommands share, and their validation.

pub mod admission;
pub mod agent;
pub mod agent_kubelet;
pub mod api;
pub mod backup;
pub mod conntrack;
pub mod disable;
pub mod docker_socket;
pub mod feature_gates;
pub mod host_guard;
pub mod ip_families;
pub mod kubeconfigs;
pub mod kubelet;
pub mod node;
pub mod node_policy;
pub mod overlay;
pub mod proxy;
pub mod reclaim;
pub mod registries;
pub mod runtime;
pub mod secret;
pub mod serving;
pub mod simulated;
pub mod tls;
pub mod upstream;
