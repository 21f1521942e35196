//! Records which modes have changed the host, and removes what they left.
//!
//! The record is an empty nftables table. It lasts exactly as long as the network namespace, and a proxy that has only
//! ever used nftables runs no program and loads no module to learn that there is nothing to remove.

use coracle_host_net::HostNet;
use coracle_nft::{Change, Family};

use crate::{Error, Mode, iptables, ipvs};

fn marker(mode: Mode, table: &str) -> String {
    format!("{table}-{}", mode.name())
}

pub(crate) async fn is_marked(mode: Mode, family: Family, table: &str, host: &dyn HostNet) -> Result<bool, Error> {
    Ok(host.has_table(family, &marker(mode, table)).await?)
}

/// Called before the mode changes anything.
pub(crate) async fn mark(mode: Mode, family: Family, table: &str, host: &dyn HostNet) -> Result<(), Error> {
    if !is_marked(mode, family, table, host).await? {
        host.apply(family, &marker(mode, table), &[Change::ReplaceTable]).await?;
    }
    Ok(())
}

pub(crate) async fn remove_all_except(keep: Option<Mode>, table: &str, host: &dyn HostNet) -> Result<(), Error> {
    for family in [Family::Ip, Family::Ip6] {
        // The IPVS mode has replaced the table with its own.
        if matches!(keep, None | Some(Mode::Iptables)) {
            host.apply(family, table, &[Change::DeleteTable]).await?;
        }
        for mode in [Mode::Iptables, Mode::Ipvs] {
            if keep == Some(mode) || !is_marked(mode, family, table, host).await? {
                continue;
            }
            match mode {
                Mode::Iptables => iptables::remove(family, table).await?,
                _ => ipvs::remove(family, table, host).await?,
            }
            host.apply(family, &marker(mode, table), &[Change::DeleteTable]).await?;
        }
    }
    Ok(())
}
