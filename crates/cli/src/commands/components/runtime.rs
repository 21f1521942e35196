//! Flags of `coracle runtime`.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use coracle_supervisor::standalone::{RuntimeNetwork, RuntimeServerConfig};

use super::common::{LogFlags, NodeDirFlag, cidr};

#[derive(Debug, Args)]
pub struct RuntimeServerFlags {
    #[command(flatten)]
    dir: NodeDirFlag,
    /// Socket to serve the CRI on [default: unix:///run/coracle/cri.sock; with another --data-dir, the directory is
    /// named after it].
    #[arg(long, value_name = "unix://SOCKET")]
    listen: Option<String>,
    /// Where pods get their addresses.
    #[arg(long, value_enum, default_value_t = Network::Bridge)]
    network: Network,
    /// IP range of pods on the bridge, or one of each IP family [default: the one that the kubelet sends].
    #[arg(long, value_name = "CIDR[,CIDR]", value_delimiter = ',', value_parser = cidr)]
    pod_cidr: Vec<ipnet::IpNet>,
    #[command(flatten)]
    handlers: crate::flags::runtime::HandlerFlags,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel` or `all`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Ignored>,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    registries: crate::flags::registries::Options,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Network {
    /// A bridge with host ports and masquerading, for one node.
    Bridge,
    /// `coracle network` with the same --data-dir, for several nodes, NetworkPolicy or CNI plugins.
    External,
}

impl RuntimeServerFlags {
    pub fn config(self) -> Result<RuntimeServerConfig> {
        let data_dir = self.dir.data_dir()?;
        ensure!(self.network == Network::Bridge || self.pod_cidr.is_empty(), "--pod-cidr requires --network=bridge");
        let registries = self.registries.resolve(data_dir.root(), |name| std::env::var(name).ok())?;
        ensure!(
            registries.credential_providers.is_empty(),
            "credential providers are run by the kubelet: configure them there"
        );
        let config = RuntimeServerConfig {
            socket: self.listen.map(|text| crate::flags::runtime::socket("--listen", &text)).transpose()?,
            network: match self.network {
                Network::Bridge => RuntimeNetwork::Bridge(self.pod_cidr),
                Network::External => RuntimeNetwork::External,
            },
            shim: std::env::current_exe().context("find this binary")?,
            oci_runtimes: self.handlers.oci_runtimes()?,
            selinux: self.handlers.selinux,
            registries,
            data_dir,
        };
        crate::commands::doctor::preflight(config.data_dir.root(), &self.ignore_preflight_errors)?;
        Ok(config)
    }
}
