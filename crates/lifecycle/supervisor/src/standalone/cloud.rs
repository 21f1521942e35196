//! The cloud controller manager, with the built-in provider.

use anyhow::Result;
use coracle_driver::LeaderElection;
use coracle_instance::Scope;
use coracle_load_balancer::Range;
use coracle_tasks::Task;

use super::{Connection, SecurePort};
use crate::control_plane::leader;
use crate::control_plane::ports::Metrics;

const MANAGER: &str = "cloud-controller-manager";

/// Configuration of `coracle cloud-controller-manager`.
#[derive(Debug, Clone)]
pub struct CloudControllerManagerConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// Serves health checks and metrics.
    pub secure_port: SecurePort,
    /// With `None`, this instance is always active.
    pub election: Option<LeaderElection>,
    /// The periods of the controllers, and the networks whose routes they own.
    pub controllers: coracle_cloud::Config,
    /// The addresses that the built-in load balancer gives to Services.
    pub load_balancer_ranges: Vec<Range>,
}

pub(super) async fn start(config: CloudControllerManagerConfig, scope: &Scope) -> Result<()> {
    let client = config.connection.connect(MANAGER)?;
    config.secure_port.serve(&client, Metrics::Controllers(MANAGER), scope).await?;
    let controllers = leader::run(config.election, client.clone(), scope.stop.clone(), move |term| {
        let provider = coracle_load_balancer::provider::provider(config.load_balancer_ranges.clone());
        let run = coracle_cloud::run(config.controllers.clone(), provider, client.until(&term));
        Task::finite("cloud controllers", async move {
            term.run_until_cancelled(run).await;
        })
        .spawn()
    });
    scope.run("cloud controllers", controllers);
    Ok(())
}
