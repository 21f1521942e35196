//! The empty chain from which network plugins learn whether the host's `iptables` uses nftables or the legacy interface.
//! Without it Calico chooses the legacy one, which some kernels lack. Source: kubelet `initNetworkUtil`.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_host_net::iptables;
use coracle_nft::Family;

use crate::HostNames;

const CHAIN: &str = "KUBE-IPTABLES-HINT";

/// Creates the chain, unless it exists. Fails on a host without `iptables`.
pub async fn create(names: &HostNames) -> Result<()> {
    if iptables::save(Family::Ip).await?.contains(&format!("\n:{CHAIN} ")) {
        return Ok(());
    }

    iptables::restore(Family::Ip, &format!("*mangle\n:{CHAIN} - [0:0]\nCOMMIT\n")).await?;
    let marker = marker(names);
    std::fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))
}

/// Deletes the chain if this cluster has created it.
pub(crate) async fn remove(names: &HostNames) -> Result<()> {
    let marker = marker(names);
    if marker.exists() {
        iptables::restore(Family::Ip, &format!("*mangle\n:{CHAIN} - [0:0]\n-X {CHAIN}\nCOMMIT\n")).await?;
        std::fs::remove_file(&marker).with_context(|| format!("remove {}", marker.display()))?;
    }
    Ok(())
}

fn marker(names: &HostNames) -> PathBuf {
    names.run_dir.join("iptables-hint")
}
