//! The flag with which `up` serves a registry.

use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use coracle_registry::Listener;
use coracle_supervisor::Cluster;

#[derive(Debug, Args)]
pub struct RegistryFlags {
    /// Serves a registry at localhost:PORT to you and root, and announces it to tools such as Tilt. Pods run what is pushed
    /// there.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..),
        conflicts_with_all = ["no_node", "container_runtime_endpoint"])]
    registry_port: Option<u16>,
    #[arg(skip)]
    listener: OnceLock<Listener>,
}

impl RegistryFlags {
    pub fn port(&self) -> Option<u16> {
        self.registry_port
    }

    /// Takes the port, unless it has already. The user who gets the kubeconfig owns the cluster.
    pub fn bind(&self, kubeconfigs: &super::kubeconfigs::Options) -> Result<()> {
        let Some(port) = self.registry_port.filter(|_| self.listener.get().is_none()) else { return Ok(()) };
        let owner = kubeconfigs.targets()?.iter().find_map(|target| target.owner).map(|owner| owner.uid);
        let listener =
            Listener::bind(port, owner).with_context(|| format!("--registry-port: listen on 127.0.0.1:{port}"))?;
        self.listener.get_or_init(|| listener);
        Ok(())
    }

    /// Returns only if a registry is wanted and cannot be served.
    pub async fn serve(&self, cluster: &Cluster) -> anyhow::Error {
        let Some(listener) = self.listener.get() else { return std::future::pending().await };
        let Some(images) = cluster.images() else { return anyhow!("--registry-port needs the built-in runtime") };
        let Err(error) = coracle_registry::serve(listener, images).await;
        anyhow!(error).context("serve the registry")
    }
}
