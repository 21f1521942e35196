//! The flag with which `up` maps ports of the host to the cluster's.

use std::sync::OnceLock;

use anyhow::Result;
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_instance::is_root;
use coracle_instance::publish::{self, Mapping, Published, Sockets};
use coracle_rootless::Protocol;
use coracle_supervisor::Cluster;

use crate::settings::{Change, Declare as _, InBackup};

#[derive(Debug, Args)]
pub struct PublishFlags {
    /// Maps a port of the host to a port of this cluster's Ingress, a LoadBalancer, a node port or a hostPort, such as
    /// 8080:80. The host's port 0 takes a free one. May be repeated.
    #[arg(long, short, value_name = "[IP:]HOST_PORT:PORT[/udp]", conflicts_with = "no_node")]
    #[arg(weakened_by(Change::LosesAddress, "other machines reach the ports that were published on one address"))]
    #[arg(in_backup = InBackup::Listed)]
    publish: Vec<Mapping>,
    #[arg(skip)]
    sockets: OnceLock<Sockets>,
}

impl PublishFlags {
    pub fn is_given(&self) -> bool {
        !self.publish.is_empty()
    }

    pub fn check(&self) -> Result<()> {
        publish::complete(&self.publish, false, is_root()).map(drop)
    }

    /// Takes the ports, unless it has already. With `needs_web`, these include one for HTTP and one for HTTPS.
    pub fn bind(&self, needs_web: bool) -> Result<()> {
        if self.sockets.get().is_none() {
            let sockets = Sockets::bind(publish::complete(&self.publish, needs_web, is_root())?)?;
            self.sockets.get_or_init(|| sockets);
        }
        Ok(())
    }

    /// Returns the ports that are bound.
    pub fn published(&self) -> Published {
        self.sockets.get().map(|sockets| sockets.published().clone()).unwrap_or_default()
    }

    pub fn print(&self) {
        let published = self.published();
        for mapping in published.mappings() {
            let protocol = if mapping.protocol == Protocol::Udp { "UDP" } else { "TCP" };
            say!("Port {}/{protocol} of the cluster is at {}.", mapping.port, mapping.address());
        }
        if !published.mappings().is_empty() {
            say!();
        }
    }

    /// Leaves the addresses of HTTP and HTTPS for the command of `cluster run`.
    pub fn record(&self, data_dir: &DataDir) -> Result<()> {
        let Some(web) = self.published().web() else { return Ok(()) };
        coracle_clusters::record_ingress(data_dir, web.map(|mapping| mapping.address()))
    }

    /// Returns only if a port cannot be relayed.
    pub async fn serve(&self, cluster: &Cluster) -> anyhow::Error {
        let Some(sockets) = self.sockets.get() else { return std::future::pending().await };
        let Err(error) = sockets.serve(&cluster.admin(), cluster.node_name(), cluster.names().gateway).await;
        error
    }
}
