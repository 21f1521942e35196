//! The state of a node's connections to the other nodes.

use anyhow::{Result, ensure};
use coracle_instance::HostNames;
use coracle_network::overlay::{self, Status};

/// Probes the other nodes of the instance's cluster. `None` if there are none.
pub async fn network_status(instance: &str) -> Result<Option<Status>> {
    ensure!(coracle_instance::is_root(), "inspecting the network needs root: run this with sudo");
    Ok(overlay::status(&HostNames::of(instance).network_config()).await?)
}
