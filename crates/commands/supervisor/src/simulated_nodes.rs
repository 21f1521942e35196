//! Starts the simulated nodes of `up --simulated-nodes`.

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_simulated::Config;

use crate::clients::Identity;
use crate::cluster::{Scope, Step};
use crate::control_plane::ControlPlane;

/// Returns once the Nodes exist.
pub(crate) async fn start(config: &Config, plane: &ControlPlane, admin: Client, scope: &Scope) -> Result<Step> {
    coracle_simulated::register(config, &admin).await.context("register the simulated nodes")?;
    let clients = plane.agent_clients("");
    let client_of = move |name: &str| clients.of_node(name).client(Identity::Kubelet, "kubelet");
    scope.spawn(coracle_simulated::run(config.clone(), admin, client_of, scope.stop.clone()));
    Ok(Step::done("simulated", format!("{} nodes", config.count)))
}
