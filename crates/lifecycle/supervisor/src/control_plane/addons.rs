//! Starts the add-ons and the controllers that serve the agents.

use anyhow::Result;
use coracle_api_meta::UserInfo;
use coracle_api_types::Object as _;
use coracle_bootstrap::Addon;
use coracle_instance::nodes::AGENT_ANNOTATION;
use coracle_instance::{Names, Scope};

use super::{ControlPlane, election, system_account};
use crate::cluster::Config;
use crate::{ingress, load_balancer};

/// Does nothing if no agent can reach the control plane.
pub(super) async fn start(
    config: &Config,
    names: &Names,
    ca_pem: &str,
    plane: &ControlPlane,
    scope: &Scope,
) -> Result<()> {
    if !config.has_agents() {
        return Ok(());
    }
    let admin = plane.client(UserInfo::authenticated("kubernetes-admin", &["system:masters"]), "coracle");
    let addons = coracle_addons::Config {
        data_dir: config.data_dir.clone(),
        settings: config.settings.clone(),
        names: names.clone(),
        node: config.node,
        shared_settings: plane.store.is_shared().then(|| config.api.shared_settings.clone()),
    };
    let nodes = coracle_addons::start(&addons, &admin, scope).await?;
    start_provisioner(config, plane, scope);
    start_volume_mover(config, plane, &admin, scope);
    ingress::start_controller(config, &admin, &nodes, scope);
    let election = election(config, &*plane.store, load_balancer::NAME);
    load_balancer::start_controller(config, election, &admin, &nodes, scope);
    // Other kubelets often sign their own certificates, unless `kubeadm join` has configured them.
    let known = nodes.clone();
    let verify_all = config.settings.init.is_some();
    plane.kubelets.verify_with_cluster_ca(move |name| {
        verify_all || known.get("", name).is_none_or(|node| node.annotation(AGENT_ANNOTATION).is_some())
    });
    coracle_addons::start_for_workers(addons, admin, nodes, plane.listen.port(), ca_pem, scope).await
}

fn start_provisioner(config: &Config, plane: &ControlPlane, scope: &Scope) {
    const NAME: &str = "local-path-provisioner";
    let settings = coracle_provisioner::Config {
        reclaim_manual_volumes: config.node,
        provision: config.settings.runs(Addon::LocalPath),
    };
    scope.run(
        "volumes",
        coracle_provisioner::run(settings, plane.client(system_account(NAME), NAME), scope.stop.clone()),
    );
}

fn start_volume_mover(config: &Config, plane: &ControlPlane, admin: &coracle_client::Client, scope: &Scope) {
    let election = election(config, &*plane.store, coracle_volume_move::NAME);
    let client = admin.with_user_agent(coracle_volume_move::NAME);
    let stop = scope.stop.clone();
    let profiles = config.scheduler.profiles().map(str::to_owned);
    let scheduler = config.scheduler.clone();
    scope.run("volume mover", async move {
        stop.run_until_cancelled(coracle_volume_move::publish_profiles(&client, profiles)).await;
        if stop.run_until_cancelled(coracle_volume_move::wait_until_needed(&client)).await.is_none() {
            return Ok(());
        }

        let terms = super::leader::run(election, client.clone(), stop, move |term| {
            let mover = coracle_volume_move::run(client.until(&term), scheduler.clone(), term.clone());
            coracle_tasks::Task::graceful("volume mover", &term, mover).spawn()
        });
        terms.await
    });
}
