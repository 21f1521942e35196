//! The route controller: one route of the provider's network to each pod CIDR, and the condition NetworkUnavailable.

use std::collections::BTreeSet;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use coracle_client::{Patch, PatchParams, reference_to};
use coracle_json::json;
use coracle_tasks::warn_limited;

use crate::{Config, Context, Result, Route, Routes, node_condition};

const CONDITION: &str = "NetworkUnavailable";

pub(crate) async fn run(context: Context<'_>, routes: &dyn Routes, config: &Config) {
    loop {
        if let Err(error) = sync(&context, routes, config).await {
            warn_limited!(%error, "failed to list the provider's routes");
        }
        tokio::time::sleep(config.route_reconciliation_period).await;
    }
}

fn routes_to(node: &Node) -> Vec<Route> {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.as_deref().unwrap_or(spec.pod_cidr.as_slice()));
    cidrs.filter_map(|cidr| Some(Route { destination: cidr.parse().ok()?, node: node.name().to_owned() })).collect()
}

/// Deletions go first, because a pod CIDR may have moved to another node.
async fn sync(context: &Context<'_>, routes: &dyn Routes, config: &Config) -> Result<()> {
    let existing = routes.list().await?;
    let nodes = context.nodes.list();
    let desired: BTreeSet<Route> = nodes.iter().flat_map(|node| routes_to(node)).collect();
    let is_ours = |route: &&Route| config.route_cidrs.iter().any(|cidr| cidr.contains(&route.destination));
    for route in existing.difference(&desired).filter(is_ours) {
        if let Err(error) = routes.delete(route).await {
            tracing::warn!(destination = %route.destination, %error, "failed to delete a route");
        }
    }
    for node in &nodes {
        let wanted = routes_to(node);
        let mut has_routes = true;
        for route in wanted.iter().filter(|route| !existing.contains(route)) {
            if let Err(error) = routes.create(route).await {
                has_routes = false;
                let message = format!("Could not create route {} for node {}: {error}", route.destination, route.node);
                context.events.warning(&reference_to(&**node), "FailedToCreateRoute", &message);
            }
        }
        if !wanted.is_empty()
            && let Err(error) = set_condition(context, node, has_routes).await
        {
            tracing::warn!(node = node.name(), %error, "failed to set the condition {CONDITION}");
        }
    }
    Ok(())
}

async fn set_condition(context: &Context<'_>, node: &Node, has_routes: bool) -> Result<()> {
    let (status, reason, message) = match has_routes {
        true => ("False", "RouteCreated", "RouteController created a route"),
        false => ("True", "NoRouteCreated", "RouteController failed to create a route"),
    };
    if node_condition(node, CONDITION).is_none_or(|condition| condition.status != status) {
        let now = Time(jiff::Timestamp::now());
        let patch = json!({"status": {"conditions": [{"type": CONDITION, "status": status, "reason": reason,
            "message": message, "lastTransitionTime": now, "lastHeartbeatTime": now}]}});
        context.api.patch_status(node.name(), &Patch::Strategic(patch), &PatchParams::default()).await?;
    }
    Ok(())
}
