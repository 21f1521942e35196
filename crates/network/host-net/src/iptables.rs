//! Runs the host's `iptables-save` and `iptables-restore`, whether they use nftables or the legacy interface.

use std::path::PathBuf;
use std::time::Duration;

use coracle_nft::Family;

use crate::{Result, program};

/// Tens of thousands of rules take minutes.
const TIMEOUT: Duration = Duration::from_secs(600);

fn find(family: Family, suffix: &str) -> Result<PathBuf> {
    program::find(&format!("{}{suffix}", if family == Family::Ip { "iptables" } else { "ip6tables" }))
}

/// Returns whether the host's `iptables` is the legacy variant. An ordinary user cannot take that variant's lock.
#[must_use]
pub fn is_legacy() -> bool {
    let program = program::find_in_system("iptables").and_then(|path| path.canonicalize().ok());
    let is_legacy = |path: PathBuf| path.ends_with("xtables-legacy-multi") || path.ends_with("xtables-multi");
    program.is_some_and(is_legacy) && !coracle_host::rootless::is_active()
}

/// Returns the rules of all tables.
pub async fn save(family: Family) -> Result<String> {
    let output = program::run_with_input(&find(family, "-save")?, &[], "", TIMEOUT).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the rules of a chain, or `None` if it cannot be listed, as when it does not exist. Unlike [`save`], this is quick
/// however many other chains there are.
pub async fn list(family: Family, table: &str, chain: &str) -> Option<String> {
    let iptables = find(family, "").ok()?;
    let output = program::run_with_input(&iptables, &["--wait", "-t", table, "-S", chain], "", TIMEOUT).await.ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether a chain exists and has a rule.
pub async fn has_rules(family: Family, table: &str, chain: &str) -> bool {
    list(family, table, chain).await.is_some_and(|rules| rules.lines().any(|line| line.starts_with("-A ")))
}

/// Applies the input, and keeps the chains that it does not declare.
pub async fn restore(family: Family, input: &str) -> Result<()> {
    if !input.is_empty() {
        program::run_with_input(&find(family, "-restore")?, &["--wait", "--noflush"], input, TIMEOUT).await?;
    }
    Ok(())
}
