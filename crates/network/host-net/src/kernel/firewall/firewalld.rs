//! Binds the bridge to firewalld's `trusted` zone, as Docker and libvirt bind theirs to a zone.
//!
//! Only the runtime configuration changes. The binding survives `firewall-cmd --reload`; a restart of the daemon recreates its
//! table, which makes the network bind the bridge again.

use crate::{Opening, Result, program};

const PROGRAM: &str = "firewall-cmd";
const ZONE: &str = "--zone=trusted";
/// Source: firewall-cmd(1), "Exit codes".
const ZONE_CONFLICT: i32 = 18;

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
        Ok(_) | Err(crate::Error::Exit { code: Some(ZONE_CONFLICT), .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) fn remedy(interface: &str) -> String {
    format!("run `{PROGRAM} {ZONE} --change-interface={interface}`")
}

/// Opens ports and protocols in the default zone, and binds networks to the trusted zone. Returns the number of changes.
pub(super) async fn set_openings(desired: &[Opening], previous: &[Opening]) -> Result<usize> {
    let removed = previous.iter().filter(|opening| !desired.contains(opening)).map(|opening| ("remove", opening));
    let mut changes = 0;
    for (verb, opening) in removed.chain(desired.iter().map(|opening| ("add", opening))).collect::<Vec<_>>() {
        let arguments = match opening {
            Opening::Udp(port) => format!("--{verb}-port={port}/udp"),
            Opening::Tcp(port) => format!("--{verb}-port={port}/tcp"),
            Opening::Protocol(number) => format!("--{verb}-protocol={number}"),
            Opening::Network(net) | Opening::Pods(net) => format!("{ZONE} --{verb}-source={net}"),
        };
        let output = program::run(&program::find(PROGRAM)?, &arguments.split(' ').collect::<Vec<_>>()).await?;
        changes += usize::from(output.stderr.is_empty());
    }
    Ok(changes)
}
