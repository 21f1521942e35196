//! Configuration of the DNS server.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Where the server listens, and which names it answers itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// The server's own addresses.
    pub listen: Vec<SocketAddr>,
    /// `cluster.local`
    pub cluster_domain: String,
    /// Where queries for other names are forwarded.
    pub upstreams: Upstreams,
    /// TTL of cluster records and of negative responses.
    pub ttl_seconds: u32,
    /// Without one, the host's name is forwarded like any other.
    #[serde(default)]
    pub host: Option<crate::HostAddress>,
    /// The networks of pods and Services, each as an address and a prefix length. If the server's own address is in one of
    /// them, it queries the servers in them from that address, by which NetworkPolicies know it.
    #[serde(default)]
    pub cluster_networks: Vec<(IpAddr, u8)>,
}

/// The servers that resolve names outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstreams {
    /// The `nameserver` lines of a file, reloaded when it changes. The server's own addresses are skipped.
    ResolvConf(PathBuf),
    /// These addresses, which never change.
    Fixed(Vec<SocketAddr>),
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            upstreams: Upstreams::ResolvConf(PathBuf::from("/etc/resolv.conf")),
            // Source: `ttl 30` in kubeadm's Corefile.
            ttl_seconds: 30,
            host: None,
            cluster_networks: Vec::new(),
        }
    }
}
