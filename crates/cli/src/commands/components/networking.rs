//! Flags of `coracle proxy`, `dns` and `network`.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coracle_supervisor::standalone::{Backend, DnsConfig, NetworkConfig, OverlayConfig, ProxyConfig};
use coracle_well_known::ports;
use ipnet::IpNet;

use super::common::{ConnectionFlags, LogFlags, NodeDirFlag, NodeNameFlag, cidr, socket_address};

#[derive(Debug, Args)]
#[command(after_long_help = super::tables::PROXY.help())]
pub struct ProxyFlags {
    /// A KubeProxyConfiguration. Flags override its fields.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    node: NodeNameFlag,
    #[command(flatten)]
    dir: NodeDirFlag,
    /// IP range of pods, or one of each IP family. Traffic to a ClusterIP from outside it is masqueraded.
    #[arg(long, value_name = "CIDR[,CIDR]", value_delimiter = ',', value_parser = cidr)]
    cluster_cidr: Vec<IpNet>,
    #[command(flatten)]
    mode: crate::flags::proxy::ProxyModeFlags,
    #[command(flatten)]
    redirect: crate::flags::host_guard::RedirectFlag,
    /// Address of /healthz and /livez.
    #[arg(long, value_name = "IP[:PORT]", default_value = "0.0.0.0:10256")]
    healthz_bind_address: String,
    /// Address of /metrics and /proxyMode.
    #[arg(long, value_name = "IP[:PORT]", default_value = "127.0.0.1:10249")]
    metrics_bind_address: String,
    #[command(flatten)]
    pub log: LogFlags,
}

impl ProxyFlags {
    pub fn config(self) -> Result<ProxyConfig> {
        Ok(ProxyConfig {
            connection: self.connection.connection(),
            data_dir: self.dir.data_dir()?,
            node_name: self.node.node_name()?,
            cluster_cidrs: self.cluster_cidr,
            backend: self.mode.without_idle_scheduler().backend()?,
            redirectable_ports: self.redirect.allow_redirect,
            healthz: socket_address("--healthz-bind-address", &self.healthz_bind_address, ports::PROXY_HEALTH)?,
            metrics: socket_address("--metrics-bind-address", &self.metrics_bind_address, ports::PROXY_METRICS)?,
        })
    }
}

#[derive(Debug, Args)]
pub struct DnsFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    node: NodeNameFlag,
    /// Address to serve DNS on. 0.0.0.0 or :: selects the IP family only [default: the address of the default route].
    #[arg(long, value_name = "IP")]
    bind_address: Option<IpAddr>,
    /// Port to serve DNS on, over UDP and TCP.
    #[arg(long, value_name = "PORT", default_value_t = ports::DNS, value_parser = clap::value_parser!(u16).range(1..))]
    dns_port: u16,
    /// Domain of the cluster.
    #[arg(long, value_name = "DOMAIN", default_value = "cluster.local", value_parser = crate::flags::kubelet::cluster_domain)]
    cluster_domain: String,
    /// Resolver configuration with the servers for other domains; "" for none.
    #[arg(long, value_name = "FILE", default_value = crate::commands::dns::HOST_RESOLV_CONF)]
    resolv_conf: String,
    /// Address of /healthz, /readyz and /metrics.
    #[arg(long, value_name = "IP[:PORT]", default_value = "127.0.0.1:9153")]
    metrics_bind_address: String,
    #[command(flatten)]
    pub log: LogFlags,
}

impl DnsFlags {
    pub fn config(self) -> Result<DnsConfig> {
        Ok(DnsConfig {
            connection: self.connection.connection(),
            node_name: self.node.node_name()?,
            address: self.bind_address,
            port: self.dns_port,
            metrics: socket_address("--metrics-bind-address", &self.metrics_bind_address, ports::DNS_METRICS)?,
            cluster_domain: self.cluster_domain,
            resolv_conf: crate::commands::dns::resolv_conf(&self.resolv_conf)?,
        })
    }
}

#[derive(Debug, Args)]
pub struct NetworkFlags {
    /// Declared for the help. The engine has run these before the command line gets here.
    #[command(subcommand)]
    _of_containers: Option<coracle_engine_cli::NetworkCommand>,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    node: NodeNameFlag,
    #[command(flatten)]
    dir: NodeDirFlag,
    /// How pods reach the pods of other nodes, such as vxlan or host-gw. It must be the same on all nodes.
    #[arg(long, value_name = "BACKEND", default_value_t = Backend::default())]
    network: Backend,
    /// Routes directly to nodes in the same subnet, and tunnels only to the others.
    #[arg(long)]
    network_cross_subnet: bool,
    #[command(flatten)]
    pod_network: crate::flags::pod_network::PodNetworkFlags,
    #[command(flatten)]
    host_guard: crate::flags::host_guard::HostGuardFlags,
    /// Address of /healthz, /readyz and /metrics.
    #[arg(long, value_name = "IP[:PORT]", default_value = "127.0.0.1:10262")]
    metrics_bind_address: String,
    #[command(flatten)]
    pub log: LogFlags,
}

impl NetworkFlags {
    pub fn config(self) -> Result<NetworkConfig> {
        let node_name = self.node.node_name()?;
        let backend = self.network;
        let cross_subnet = self.network_cross_subnet;
        Ok(NetworkConfig {
            connection: self.connection.connection(),
            data_dir: self.dir.data_dir()?,
            overlay: OverlayConfig { node_name, backend, cross_subnet, ..OverlayConfig::default() },
            options: self.pod_network.options(&self.host_guard)?,
            metrics: socket_address("--metrics-bind-address", &self.metrics_bind_address, 10262)?,
        })
    }
}
