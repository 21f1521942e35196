//! Flags that choose the mode of the service proxy.

use anyhow::{Result, ensure};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use coracle_proxy::{IPVS_SCHEDULERS, Mode as ProxyMode};
use coracle_supervisor::ProxyBackend;

#[derive(Debug, Args)]
pub struct ProxyModeFlags {
    /// How Services are programmed into the kernel. The rules of another mode are removed.
    #[arg(long, value_name = "MODE", default_value = ProxyMode::default().name(),
        value_parser = PossibleValuesParser::new(ProxyMode::ALL.map(ProxyMode::name)).try_map(|name| mode(&name)))]
    proxy_mode: ProxyMode,
    /// How IPVS picks an endpoint, with --proxy-mode ipvs [default: rr].
    #[arg(long, value_name = "NAME", value_parser = IPVS_SCHEDULERS)]
    ipvs_scheduler: Option<String>,
    #[command(flatten)]
    conntrack: super::conntrack::ConntrackFlags,
}

fn mode(name: &str) -> Result<ProxyMode, &'static str> {
    ProxyMode::ALL.into_iter().find(|mode| mode.name() == name).ok_or("unknown mode")
}

impl ProxyModeFlags {
    pub fn backend(&self) -> Result<ProxyBackend> {
        let mode = self.proxy_mode;
        ensure!(self.ipvs_scheduler.is_none() || mode == ProxyMode::Ipvs, "--ipvs-scheduler needs --proxy-mode ipvs");
        let ipvs_scheduler = self.ipvs_scheduler.as_deref().unwrap_or(IPVS_SCHEDULERS[0]).to_owned();
        Ok(ProxyBackend { mode, ipvs_scheduler, conntrack: self.conntrack.settings() })
    }
}
