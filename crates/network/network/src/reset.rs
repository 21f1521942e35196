//! Undoes the pod network's changes to the host.

use coracle_host_net::{HostNet, bridges};
use coracle_nft::{Change, Family};

use crate::journal::Journal;
use crate::names::VETH_PREFIX;
use crate::{Config, Error, forward_policy, overlay};

/// Something that could not be removed or restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover {
    /// `link coracle0`, `nftables table ip coracle-network`, `sysctl net/ipv4/ip_forward`.
    pub what: String,
    /// The error of the attempt.
    pub reason: String,
}

/// Removes the pods' links, the tunnels, the bridge, the routes, the tables and the firewall rules, and restores the
/// sysctls. A failure is reported and does not stop the remaining steps. Only the names and the state directory of the
/// config are used.
#[coracle_tasks::boxed]
pub async fn reset(config: &Config, host: &dyn HostNet) -> Vec<Leftover> {
    let mut leftovers = remove_links(config, host).await;
    for family in [Family::Ip, Family::Ip6] {
        let removed = host.apply(family, &config.table, &[Change::DeleteTable]).await;
        record_failure(&mut leftovers, format!("nftables table {family} {}", config.table), removed);
        let table = crate::host_access::table_name(&config.table);
        if !matches!(host.has_table(family, &table).await, Ok(false)) {
            let removed = host.apply(family, &table, &[Change::DeleteTable]).await;
            record_failure(&mut leftovers, format!("nftables table {family} {table}"), removed);
        }
    }
    if let Err(error) = restore_sysctls(config, host, &mut leftovers).await {
        leftovers.push(Leftover { what: "network journal".to_owned(), reason: error.to_string() });
    }
    leftovers
}

/// Like [`reset`], but leaves the node's own tables and the sysctls.
#[coracle_tasks::boxed]
pub async fn remove_links(config: &Config, host: &dyn HostNet) -> Vec<Leftover> {
    overlay::bgp::withdrawal::withdraw(&overlay::names::Names::of(config)).await;
    let mut leftovers = Vec::new();
    for error in overlay::firewall::remove_all(host, &overlay::names::Names::of(config)).await {
        leftovers.push(Leftover { what: "the network between nodes".to_owned(), reason: error.to_string() });
    }
    let withdrawn = host.withdraw(&config.bridge).await;
    record_failure(
        &mut leftovers,
        format!("rules for {} in the host's firewall", config.bridge),
        withdrawn.map(|_| ()),
    );
    match host.bridge_ports(&config.bridge).await {
        Ok(ports) => {
            for port in ports.iter().filter(|port| port.name.starts_with(VETH_PREFIX)) {
                let removed = host.delete_link(&port.name).await;
                record_failure(&mut leftovers, format!("link {}", port.name), removed.map(|_| ()));
            }
        }
        Err(error) => record_failure(&mut leftovers, format!("ports of {}", config.bridge), Err(error)),
    }
    let removed = host.delete_link(&config.bridge).await;
    record_failure(&mut leftovers, format!("link {}", config.bridge), removed.map(|_| ()));
    leftovers
}

/// The last cluster on the host restores the values that the first one found.
async fn restore_sysctls(config: &Config, host: &dyn HostNet, leftovers: &mut Vec<Leftover>) -> Result<(), Error> {
    // The lock comes first: a cluster that starts takes it after creating its table.
    let journal = Journal::open_if_present(config.state_dir.as_deref()).await?;
    if has_other_cluster(config, host).await {
        return Ok(());
    }
    let routes = host.routes().await?;
    let other_user = routes.iter().map(|route| &route.device).find(|device| bridges::is_of_other_program(device));

    let before = leftovers.len();
    let mut sysctls = Vec::from_iter(journal.sysctls().iter().rev());
    sysctls.sort_by_key(|(key, _)| crate::forwarding::restore_step(key));
    for (key, value) in sysctls {
        // A program that started after Coracle found forwarding on, and will not turn it on again.
        if let Some(bridge) = other_user
            && crate::forwarding::depends_on(key)
        {
            tracing::warn!("the sysctl {key} is not set back to {value}, because the host forwards for {bridge}");
            continue;
        }
        // The interface of a setting may be gone.
        if !matches!(host.sysctl(key).await, Ok(None)) {
            record_failure(leftovers, format!("sysctl {key}"), host.set_sysctl(key, value).await);
        }
    }
    // Last, so that the host is never a router in between.
    if leftovers.len() == before {
        for family in [Family::Ip, Family::Ip6] {
            if other_user.is_some() && journal.decision(family).is_some_and(|decision| decision.found.is_some()) {
                tracing::warn!("the policy of the {family} chain FORWARD is not set back, because forwarding stays on");
                continue;
            }
            let restored = forward_policy::restore(host, family, &journal).await;
            record_failure(leftovers, format!("policy of the {family} chain FORWARD"), restored);
        }
    }
    if leftovers.len() > before { Ok(()) } else { journal.remove() }
}

/// Whether another cluster's pod network has a table on this host.
async fn has_other_cluster(config: &Config, host: &dyn HostNet) -> bool {
    let is_other =
        |table: &String| table.starts_with("coracle") && table.ends_with("network") && *table != config.table;
    for family in [Family::Ip, Family::Ip6] {
        if host.tables(family).await.is_ok_and(|tables| tables.iter().any(is_other)) {
            return true;
        }
    }
    false
}

fn record_failure(leftovers: &mut Vec<Leftover>, what: String, result: coracle_host_net::Result<()>) {
    if let Err(error) = result {
        leftovers.push(Leftover { what, reason: error.chain() });
    }
}
