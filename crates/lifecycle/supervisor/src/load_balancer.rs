//! Starts the two halves of the built-in load balancer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Client, Informer};
use coracle_cloud::service;
use coracle_driver::LeaderElection;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::publish::shared_host;
use coracle_instance::{HostNames, Scope};
use coracle_load_balancer::node::{self, Advertise};
use coracle_load_balancer::{Range, provider};
use coracle_network::{Network, overlay};
use coracle_tasks::Task;

use crate::cluster::Config;
use crate::scope::ProcessScope;

pub(crate) const NAME: &str = "coracle-load-balancer";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Who serves Services of type LoadBalancer.
#[derive(Debug, Clone)]
pub enum LoadBalancer {
    /// The built-in one, with addresses of these ranges, or else those of the nodes.
    BuiltIn(Vec<Range>),
    /// The addresses that the built-in one has given are withdrawn.
    Disabled,
    /// A cloud controller manager, which may be Coracle's and keep those addresses.
    External,
}

/// Fails if a range cannot be used.
pub(crate) fn check(config: &Config) -> Result<()> {
    let LoadBalancer::BuiltIn(ranges) = &config.parts.load_balancer else { return Ok(()) };
    for range in ranges {
        ensure!(
            config.has_agents(),
            "--load-balancer-range needs nodes, and none can reach --listen {}",
            config.listen
        );
        if let Some(ip) = config.settings.init.as_ref().and_then(|init| init.virtual_ip) {
            ensure!(!range.overlaps(&ip.into()), "--load-balancer-range {range} contains --virtual-ip {ip}");
        }
        let network = ClusterNetwork::of(&config.settings)?;
        let pairs = [(network.cluster_cidr, network.service_cidr)].into_iter().chain(network.secondary);
        for (name, cidr) in pairs.flat_map(|(pods, services)| [("pod", pods), ("Service", services)]) {
            ensure!(!range.overlaps(&cidr), "--load-balancer-range {range} overlaps the {name} network {cidr}");
        }
    }
    Ok(())
}

/// The controller and its election start with the first Service of type LoadBalancer.
pub(crate) fn start_controller(
    config: &Config,
    election: Option<LeaderElection>,
    admin: &Client,
    nodes: &Informer<Node>,
    scope: &Scope,
) {
    let client = admin.with_user_agent(NAME);
    let nodes = nodes.clone();
    let stop = scope.stop.clone();
    let is_on_one_host = config.node && config.settings.init.is_none();
    let run_dir = is_on_one_host.then(|| HostNames::of(&config.settings.instance).run_dir);
    let host = shared_host::Host { published: config.agent.published.clone(), run_dir };
    match config.parts.load_balancer.clone() {
        LoadBalancer::External => {}
        LoadBalancer::Disabled => scope.spawn_once("load balancer withdrawal", async move {
            while let Err(error) = service::release_all(&client).await {
                tracing::warn!(%error, "failed to withdraw the addresses of the built-in load balancer");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }),
        LoadBalancer::BuiltIn(ranges) => scope.run("load balancer", async move {
            if stop.run_until_cancelled(service::wait_until_needed(&client)).await.is_none() {
                return Ok(());
            }
            let terms = crate::control_plane::leader::run(election, client.clone(), stop, move |term| {
                let client = client.until(&term);
                let nodes = nodes.clone();
                let mut provider = provider::load_balancers(ranges.clone());
                if ranges.is_empty() && coracle_rootless::is_inside() {
                    provider = Box::new(coracle_rootless::OnLocalhost(provider));
                }
                if ranges.is_empty() {
                    provider = Box::new(shared_host::OnSharedHost::new(provider, host.clone()));
                }
                Task::until("service controller", &term, async move { service::run(&client, &nodes, provider).await })
                    .spawn()
            });
            terms.await
        }),
    }
}

pub(crate) fn start_node(
    overlay: &overlay::Config,
    names: &HostNames,
    network: Option<Arc<Network>>,
    host_sockets: Vec<SocketAddr>,
    client: &Client,
    scope: &ProcessScope,
) {
    let advertise = |network: Arc<Network>| -> Advertise { Box::new(move |addresses| network.advertise(addresses)) };
    let leaving = scope.stop.child_token();
    let process_leaving = scope.leaving.clone();
    let config = node::Config {
        leaving: leaving.clone(),
        node_name: overlay.node_name.clone(),
        host_sockets,
        state: coracle_instance::configs::load_balancer_state(names),
        advertise: network.filter(|_| overlay.backend.uses_bgp()).map(advertise),
    };
    let node = node::run(config, client.with_user_agent(NAME));
    let stop = scope.stop.clone();
    scope.run("load balancer ports", async move {
        tokio::join!(node, async {
            stop.run_until_cancelled(process_leaving.cancelled()).await;
            leaving.cancel();
            stop.cancelled().await;
        });
        anyhow::Ok(())
    });
}
