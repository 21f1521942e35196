//! The controllers of a cloud controller manager: node, node lifecycle, route and service.
//!
//! A provider implements some of [`Instances`], [`Routes`] and [`LoadBalancers`], and [`run`] starts the controllers
//! that those make possible. Source: `k8s.io/cloud-provider`.

mod lifecycle;
mod node;
pub mod ownership;
mod provider;
mod route;
pub mod service;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use coracle_client::{Api, Client, EventRecorder, Informer, ListParams};
use ipnet::IpNet;
use tokio_util::sync::CancellationToken;

pub use provider::{
    Balancer, Cluster, Error, Instance, InstanceState, Instances, LoadBalancers, Provider, Result, Route, Routes,
    Warning,
};

/// Delay before a failed pass of a controller is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Configuration of the controllers.
#[derive(Debug, Clone)]
pub struct Config {
    /// The networks in which the route controller owns all routes. If empty, it does not run.
    pub route_cidrs: Vec<IpNet>,
    /// How often the instances of NotReady nodes are checked.
    pub node_monitor_period: Duration,
    /// How often the addresses of all nodes are refreshed.
    pub node_status_update_frequency: Duration,
    /// How often the provider's routes are compared with the Nodes.
    pub route_reconciliation_period: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            route_cidrs: Vec::new(),
            node_monitor_period: Duration::from_secs(5),
            node_status_update_frequency: Duration::from_secs(300),
            route_reconciliation_period: Duration::from_secs(10),
        }
    }
}

/// Runs the controllers until the future is dropped. Failures are reported as events and retried.
#[coracle_tasks::boxed]
pub async fn run(config: Config, provider: Provider, client: Client) {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let nodes = watch::<Node>(&client, &stop);
    nodes.wait_synced().await;
    let context =
        |name| Context { api: Api::all(&client), nodes: &nodes, events: EventRecorder::new(&client, name, "") };
    let Provider { instances, routes, load_balancers } = provider;
    let node_controllers = async {
        let Some(instances) = instances.as_deref() else { return };
        tokio::join!(
            node::run(context("cloud-node-controller"), instances, config.node_status_update_frequency),
            lifecycle::run(context("cloud-node-lifecycle-controller"), instances, config.node_monitor_period),
        );
    };
    let route_controller = async {
        match routes.as_deref() {
            _ if config.route_cidrs.is_empty() => {}
            Some(routes) => route::run(context("route-controller"), routes, &config).await,
            None => tracing::warn!("the provider has no routes, so none are configured"),
        }
    };
    let service_controller = async {
        if let Some(load_balancers) = load_balancers {
            service::run(&client, &nodes, load_balancers).await;
        }
    };
    tokio::join!(node_controllers, route_controller, service_controller);
}

/// Returns whether the Node's Ready condition is true.
#[must_use]
pub fn is_ready(node: &Node) -> bool {
    node_condition(node, "Ready").is_some_and(|condition| condition.status == "True")
}

/// What a controller of Nodes works with.
struct Context<'a> {
    api: Api<Node>,
    nodes: &'a Informer<Node>,
    events: EventRecorder,
}

fn node_condition<'a>(node: &'a Node, type_: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == type_)
}

fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

fn has_taint(node: &Node, key: &str) -> bool {
    taints(node).iter().any(|taint| taint.key == key)
}

fn watch<K: Object>(client: &Client, stop: &CancellationToken) -> Informer<K> {
    Informer::start(Api::all(client), ListParams::default(), stop.clone())
}

fn oldest_first<K: Object>(mut objects: Vec<Arc<K>>) -> Vec<Arc<K>> {
    objects.sort_by_key(|object| object.metadata().creation_timestamp.as_ref().map(|time| time.0));
    objects
}
