//! Binds the bridge to firewalld's `trusted` zone, as Docker and libvirt bind theirs to a zone.
//!
//! Only the runtime configuration changes. The binding survives `firewall-cmd --reload`; a restart of the daemon recreates its
//! table, which makes the network bind the bridge again.

use super::program;
use crate::Result;

const PROGRAM: &str = "firewall-cmd";
const ZONE: &str = "--zone=trusted";

pub(super) fn is_installed() -> bool {
    program::find(PROGRAM).is_ok()
}

/// Returns whether the binding is new.
pub(super) async fn trust(interface: &str) -> Result<bool> {
    let output = program::run(&program::find(PROGRAM)?, &[ZONE, &format!("--add-interface={interface}")]).await?;
    Ok(!String::from_utf8_lossy(&output.stderr).contains("ALREADY_"))
}

/// Removes the binding. One to another zone is the administrator's and stays.
pub(super) async fn distrust(interface: &str) -> Result<()> {
    match program::run(&program::find(PROGRAM)?, &[ZONE, &format!("--remove-interface={interface}")]).await {
        Err(error) if !error.to_string().contains("ZONE_CONFLICT") => Err(error),
        _ => Ok(()),
    }
}

pub(super) fn remedy(interface: &str) -> String {
    format!("run `{PROGRAM} {ZONE} --change-interface={interface}`")
}
