//! The addresses under which the control plane is reached.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use coracle_instance::Names;
use coracle_instance::host_address::{detect_ip, node_addresses};

use crate::cluster::Config;

/// The addresses under which the cluster is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostAddresses {
    /// The Node's `InternalIP`s, the primary one first. Never empty.
    pub node: Vec<IpAddr>,
    /// Address of the API server for external clients.
    pub api: IpAddr,
}

impl HostAddresses {
    /// Looks at the host. `current` is kept where it is as good a choice as any other.
    pub async fn detect(config: &Config, names: &Names, current: Option<&Self>) -> Self {
        // Otherwise nothing depends on the host's address.
        let is_needed = config.node || config.listen.ip().is_unspecified();
        let (cidrs, current) = (names.pod_cidrs(), current.map_or(&[][..], |current| &current.node));
        let detected = node_addresses(&config.agent.node.ips, &cidrs, current);
        let node = if is_needed { detected.await } else { None }.unwrap_or_else(|| vec![names.gateway]);
        if let Some(api) = config.settings.init.as_ref().and_then(|init| init.advertise_address) {
            return Self { node, api };
        }
        let api = match config.listen.ip() {
            ip if !ip.is_unspecified() => ip,
            // An IPv4 socket does not serve the node's IPv6 address.
            IpAddr::V4(_) if node[0].is_ipv6() => detect_ip(true, None).await.unwrap_or(Ipv4Addr::LOCALHOST.into()),
            _ => node[0],
        };
        Self { node, api }
    }

    pub fn primary(&self) -> IpAddr {
        self.node[0]
    }

    /// Returns where pods and where external clients reach the API server.
    pub fn api_endpoints(&self, config: &Config, names: &Names, port: u16) -> (SocketAddr, SocketAddr) {
        // Workers must reach the server before their pod network works. A custom certificate is served on all addresses but
        // the bridge's, and pods do not trust it.
        let is_direct = config.settings.init.is_some()
            && !config.api.certificates.has_custom_certificate()
            && !self.api.is_loopback();
        let advertised = match config.node && !is_direct {
            // Every node has the bridge's address then.
            true if names.cni_cidrs.is_some() && config.settings.local_nodes_cidr.is_some() => self.primary(),
            true => names.gateway,
            false => self.api,
        };
        let external = if self.api.is_loopback() { advertised } else { self.api };
        (SocketAddr::new(advertised, port), SocketAddr::new(external, port))
    }
}
