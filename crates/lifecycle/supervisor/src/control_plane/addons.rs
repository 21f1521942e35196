//! Starts the add-ons and the controllers that serve the agents.

use std::sync::Arc;

use anyhow::Result;
use coracle_addons::report::Reporter;
use coracle_api_types::Object as _;
use coracle_bootstrap::Addon;
use coracle_instance::nodes::AGENT_ANNOTATION;
use coracle_instance::{Names, Scope};

use super::built_ins::BuiltIns;
use super::{ControlPlane, election, system_account};
use crate::cluster::Config;
use crate::{ingress, load_balancer};

/// If no agent can reach the control plane, this only keeps the announcement of the registry true.
pub(super) async fn start(config: &Config, names: &Names, plane: &ControlPlane, scope: &Scope) -> Result<()> {
    let announcement = coracle_store::Key::new("configmaps", "kube-public/local-registry-hosting");
    let concerns_registry = config.parts.registry_port.is_some() || plane.store.local_get(&announcement).is_some();
    if !config.has_agents() && !concerns_registry {
        return Ok(());
    }
    let admin = plane.own_client();
    let addons = coracle_addons::Config {
        data_dir: config.data_dir.clone(),
        settings: config.settings.clone(),
        names: names.clone(),
        node: config.node,
        has_agents: config.has_agents(),
        shared_settings: plane.store.is_shared().then(|| config.api.shared_settings.clone()),
        identity: plane.identity,
        api_port: plane.listen.port(),
        ingress: config.parts.ingress,
        scheduler_profiles: config.scheduler.profiles().map(str::to_owned),
        mirrors: coracle_image::mirrors::for_other_machines(&config.agent.node.registries.mirrors),
        registry_port: config.parts.registry_port,
    };
    let reporter = Reporter::default();
    plane.server.set_built_ins(Arc::new(BuiltIns(reporter.clone())));
    let nodes = coracle_addons::start(addons, &admin, reporter.clone(), scope).await?;
    if !config.has_agents() {
        return Ok(());
    }

    start_provisioner(config, plane, scope);
    start_volume_mover(config, plane, &admin, scope);
    ingress::start_controller(config, &admin, &nodes, reporter, scope);
    let election = election(config, &*plane.store, load_balancer::NAME);
    load_balancer::start_controller(config, election, &admin, &nodes, scope);
    // Other kubelets often sign their own certificates, unless `kubeadm join` has configured them.
    let verify_all = config.settings.init.is_some();
    plane.kubelets.verify_with_cluster_ca(move |name| {
        verify_all || nodes.get("", name).is_none_or(|node| node.annotation(AGENT_ANNOTATION).is_some())
    });
    Ok(())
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
    let scheduler = config.scheduler.clone();
    scope.run("volume mover", async move {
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
