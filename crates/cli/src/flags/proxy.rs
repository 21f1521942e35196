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
    /// Drops the scheduler of IPVS in another mode, with a warning. Installers write it for kube-proxy in every mode.
    pub fn without_idle_scheduler(mut self) -> Self {
        if self.proxy_mode != ProxyMode::Ipvs && self.ipvs_scheduler.take().is_some() {
            complain!("coracle: warning: the scheduler of IPVS has no effect: the mode is not ipvs");
        }
        self
    }

    pub fn backend(&self) -> Result<ProxyBackend> {
        let mode = self.proxy_mode;
        ensure!(self.ipvs_scheduler.is_none() || mode == ProxyMode::Ipvs, "--ipvs-scheduler needs --proxy-mode ipvs");
        let ipvs_scheduler = self.ipvs_scheduler.as_deref().unwrap_or(IPVS_SCHEDULERS[0]).to_owned();
        Ok(ProxyBackend { mode, ipvs_scheduler, conntrack: self.conntrack.settings() })
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn the_separate_proxy_uses_the_scheduler_only_with_ipvs() {
        for (mode, expected) in [("ipvs", "lc"), ("iptables", "rr")] {
            let words = ["proxy", "--ipvs-scheduler=lc", "--proxy-mode", mode];
            let matches = ProxyModeFlags::augment_args(Command::new("proxy")).get_matches_from(words);
            let flags = ProxyModeFlags::from_arg_matches(&matches).expect("valid flags");
            assert_eq!(flags.without_idle_scheduler().backend().expect(mode).ipvs_scheduler, expected);
        }
    }
}
