//! `--disable`: the built-in parts that others replace.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use coracle_bootstrap::{Addon, ClusterSettings};

use crate::settings::{Change, Declare as _, Scope};

const INGRESS: &str = "ingress";
const LOAD_BALANCER: &str = "load-balancer";

#[derive(Debug, Args)]
pub struct DisableFlag {
    /// Built-in parts to turn off on all nodes: dns, metrics, local-path, proxy, network-policy, ingress, load-balancer,
    /// peer-pulls. Their objects and rules are removed. A start without the flag turns them on again.
    #[arg(long, value_name = "ADD-ONS", value_delimiter = ',', hide_possible_values = true,
        value_parser = PossibleValuesParser::new(Addon::ALL.map(Addon::name).into_iter().chain([INGRESS, LOAD_BALANCER])))]
    #[arg(scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Gains("network-policy"), "Coracle enforces no NetworkPolicy"))]
    disable: Vec<String>,
}

impl DisableFlag {
    pub fn has(&self, addon: Addon) -> bool {
        self.disable.iter().any(|name| name == addon.name())
    }

    pub fn has_ingress(&self) -> bool {
        self.disable.iter().any(|name| name == INGRESS)
    }

    pub fn has_load_balancer(&self) -> bool {
        self.disable.iter().any(|name| name == LOAD_BALANCER)
    }

    /// Stores what workers must know. A control plane that joins may not change it for the whole cluster by omission.
    pub fn apply(&self, settings: &mut ClusterSettings) -> Result<()> {
        let disabled: BTreeSet<String> =
            Addon::ALL.into_iter().filter(|addon| self.has(*addon)).map(|addon| addon.name().to_owned()).collect();
        ensure!(
            !settings.is_joining() || disabled == settings.disabled,
            "--disable must be the same on all control planes: the cluster has turned off [{}]",
            Vec::from_iter(settings.disabled.iter().cloned()).join(",")
        );
        settings.disabled = disabled;
        Ok(())
    }
}
