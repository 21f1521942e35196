//! Starts the simulated nodes of `up --simulated-nodes`.

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_instance::{Scope, Step};
use coracle_simulated::Config;

use super::ControlPlane;
use crate::agent::clients::Identity;

/// Returns once the Nodes exist.
pub(crate) async fn start(config: &Config, plane: &ControlPlane, admin: Client, scope: &Scope) -> Result<Step> {
    let version = admin.kubernetes_version().await.context("ask for the cluster's Kubernetes version")?;
    let config = &Config { version, ..config.clone() };
    coracle_simulated::register(config, &admin).await.context("register the simulated nodes")?;

    let clients = plane.agent_clients("");
    let client_of = move |name: &str| clients.of_node(name).client(Identity::Kubelet, "kubelet");
    scope.spawn("simulated nodes", coracle_simulated::run(config.clone(), admin, client_of, scope.stop.clone()));
    Ok(Step::done("simulated", format!("{} nodes", config.count)))
}
