//! Runs the host's `iptables-save` and `iptables-restore`, whether they use nftables or the legacy interface.

use std::path::PathBuf;
use std::time::Duration;

use coracle_nft::Family;

use crate::{Result, program};

/// Tens of thousands of rules take minutes.
const TIMEOUT: Duration = Duration::from_secs(600);

fn find(family: Family, action: &str) -> Result<PathBuf> {
    program::find(&format!("{}-{action}", if family == Family::Ip { "iptables" } else { "ip6tables" }))
}

/// Returns the rules of all tables.
pub async fn save(family: Family) -> Result<String> {
    let output = program::run_with_input(&find(family, "save")?, &[], "", TIMEOUT).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Applies the input, and keeps the chains that it does not declare.
pub async fn restore(family: Family, input: &str) -> Result<()> {
    if !input.is_empty() {
        program::run_with_input(&find(family, "restore")?, &["--wait", "--noflush"], input, TIMEOUT).await?;
    }
    Ok(())
}
