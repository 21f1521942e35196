//! The node's bridge has one name with the built-in network, and another under `--network cni`.

use anyhow::{Result, bail};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_network::{Config, Leftover};

use crate::{HostNames, Names};

/// Returns the name for this start, and removes a bridge of the other name. One that pods are attached to stays in use.
pub async fn choose(names: &Names, host: &Kernel) -> Result<String> {
    let mut wanted = names.host.bridge.clone();
    let mut other = names.host.cni_bridge();
    if names.cni_cidrs.is_some() && host.bridge_ports(&wanted).await?.is_empty() {
        std::mem::swap(&mut wanted, &mut other);
    }

    if let Some(Leftover { what, reason }) = remove(&names.host, other, host).await.pop() {
        bail!("remove {what}: {reason}");
    }
    Ok(wanted)
}

/// Removes the pod network, whichever name its bridge has. Returns what could not be removed.
#[coracle_tasks::boxed]
pub async fn reset_network(names: &HostNames, host: &Kernel) -> Vec<Leftover> {
    let mut leftovers = remove(names, names.cni_bridge(), host).await;
    leftovers.extend(coracle_network::reset(&names.network_config(), host).await);
    if let Err(error) = crate::iptables_hint::remove(names).await {
        leftovers.push(Leftover { what: "the iptables hint".to_owned(), reason: format!("{error:#}") });
    }
    leftovers
}

async fn remove(names: &HostNames, bridge: String, host: &Kernel) -> Vec<Leftover> {
    // The tables of the tunnels have the same names with either bridge.
    if !std::path::Path::new("/proc/sys/net/ipv4/conf").join(&bridge).exists() {
        return Vec::new();
    }
    coracle_network::remove_links(&Config { bridge, ..names.network_config() }, host).await
}
