//! The state of a node's connections to the other nodes.

use anyhow::{Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_instance::HostNames;
use coracle_network::overlay::{self, Status};

/// Probes the other nodes of the instance's cluster. `None` if there are none.
pub async fn network_status(instance: &str) -> Result<Option<Status>> {
    ensure!(coracle_instance::is_root(), "inspecting the network needs root: run this with sudo");
    Ok(overlay::status(&HostNames::of(instance).network_config()).await?)
}

/// Returns the instance of a node of separate components, whose data directory has no settings.
pub fn separate_instance(data_dir: &DataDir) -> Option<String> {
    let instance = coracle_instance::instance_name(data_dir.root());
    (!data_dir.exists() && coracle_instance::host_resources::recorded_data_dir(&instance).is_some()).then_some(instance)
}
