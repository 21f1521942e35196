//! Keeps the kernel's tables equal to the planners'.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_host_net::{HostNet as _, Kernel, Result, RulesetEvent};
use coracle_nft::{Change, Family};
use coracle_plan_policy::{Planner, Settings};

use crate::Config;

/// The addresses of each bridge port.
pub(crate) type Ports = BTreeMap<String, Vec<IpAddr>>;

pub(crate) struct Tables {
    name: String,
    families: Vec<FamilyTable>,
    /// The ports of the last attempt to install the port guard, and whether it succeeded.
    guard: Option<(Ports, bool)>,
}

struct FamilyTable {
    planner: Planner,
    /// Whether the kernel's table matches the planner's last plan.
    installed: bool,
}

impl Tables {
    pub(crate) fn new(config: &Config) -> Tables {
        let families = config.pod_cidrs.iter().map(|cidr| {
            let settings = Settings { family: Family::of(cidr.addr()), bridge: config.bridge.clone() };
            FamilyTable { planner: Planner::new(settings), installed: false }
        });
        Tables { name: config.table.clone(), families: families.collect(), guard: None }
    }

    pub(crate) fn planners(&mut self) -> impl Iterator<Item = &mut Planner> {
        self.families.iter_mut().map(|table| &mut table.planner)
    }

    pub(crate) async fn sync(&mut self, host: &Kernel, ports: Ports) -> Result<()> {
        for table in &mut self.families {
            table.sync(host, &self.name).await?;
        }
        if self.guard.as_ref().is_none_or(|(guarded, _)| *guarded != ports) {
            // Some kernels lack the bridge family. Policies still hold for all routed traffic there.
            let result = host.guard_ports(&self.name, &ports).await;
            if let Err(error) = &result
                && self.guard.as_ref().is_none_or(|(_, succeeded)| *succeeded)
            {
                tracing::warn!(
                    error = error.chain(),
                    "pods can bypass network policies on the bridge; the kernel needs CONFIG_NF_TABLES_BRIDGE"
                );
            }
            self.guard = Some((ports, result.is_ok()));
        }
        Ok(())
    }

    /// Makes the next sync rebuild the tables that another program changed or deleted.
    pub(crate) async fn check(&mut self, host: &Kernel, event: &RulesetEvent) -> Result<()> {
        for table in self.families.iter_mut().filter(|table| table.installed) {
            let family = table.planner.family();
            if event.affects(family, &self.name) || !host.has_table(family, &self.name).await? {
                tracing::warn!(
                    table = self.name,
                    "the network policy rules were changed by another program; rebuilding them"
                );
                table.installed = false;
                // A saved ruleset brings back the guard of earlier pods too.
                self.guard.take_if(|(_, succeeded)| *succeeded);
            }
        }
        if matches!(self.guard, Some((_, true))) && !host.has_port_guard(&self.name).await? {
            self.guard = None;
        }
        Ok(())
    }
}

impl FamilyTable {
    async fn sync(&mut self, host: &Kernel, name: &str) -> Result<()> {
        let family = self.planner.family();
        let changes = coracle_tasks::blocking(|| self.planner.plan());
        if self.installed {
            let Err(error) = host.apply(family, name, &changes).await else { return Ok(()) };
            tracing::warn!(error = error.chain(), "failed to update the network policy rules; rebuilding them");
            self.installed = false;
        }
        let mut all = vec![Change::ReplaceTable];
        all.extend(self.planner.full_table().changes_from_empty());
        host.apply(family, name, &all).await?;
        self.installed = true;
        Ok(())
    }
}

/// Removes the tables of this name.
pub async fn reset(table: &str, host: &Kernel) -> Result<()> {
    for family in [Family::Ip, Family::Ip6] {
        if host.has_table(family, table).await? {
            host.apply(family, table, &[Change::DeleteTable]).await?;
        }
    }
    host.remove_port_guard(table).await
}
