//! The cloud controller manager, with the built-in provider.

use anyhow::Result;
use coracle_driver::LeaderElection;
use coracle_instance::Scope;
use coracle_load_balancer::Range;
use coracle_tasks::Task;

use super::{Connection, SecurePort};
use crate::control_plane::leader;
use crate::secure_port::Metrics;

const MANAGER: &str = "cloud-controller-manager";

/// Configuration of `coracle cloud-controller-manager`.
#[derive(Debug, Clone)]
pub struct CloudControllerManagerConfig {
    pub connection: Connection,
    pub secure_port: SecurePort,
    pub election: Option<LeaderElection>,
    pub controllers: coracle_cloud::Config,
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
