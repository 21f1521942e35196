//! The `kubernetes` Service and its endpoints, through which pods reach the server.
//! Source: `pkg/controlplane/controller/kubernetesservice`, `pkg/controlplane/reconcilers`.

use std::net::SocketAddr;

use coracle_api_meta::{Status, Value};
use coracle_json::json;

use super::peers;
use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::{ensure as ensure_object, options, target_of};
use crate::registry::{Ctx, delete, update};
use crate::storage;
use crate::storage::resources::{Target, object_key};
use crate::storage::service_ranges::first_address;

/// The name of the Service and of the default ServiceCIDR.
pub(super) const NAME: &str = "kubernetes";
pub(super) const NAMESPACE: &str = "default";
const PORT: u16 = 443;

pub(super) async fn ensure_service(ctx: &Ctx) -> Result<(), Status> {
    let config = &ctx.registry.config;
    let advertised = ctx.registry.addresses.advertised();
    let address = first_address(&config.service_cidr).to_string();
    let family = if config.service_cidr.addr().is_ipv4() { "IPv4" } else { "IPv6" };
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    ensure_object(
        ctx,
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels},
            "spec": {"type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "sessionAffinity": "None",
                "ipFamilies": [family], "ipFamilyPolicy": "SingleStack",
                "ports": [{"name": "https", "port": PORT, "protocol": "TCP", "targetPort": advertised.port()}]},
        }),
    )
    .await
}

/// Points the Service at the live API servers.
pub(super) async fn ensure(ctx: &Ctx) -> Result<(), Status> {
    ensure_service(ctx).await?;
    if !ctx.registry.config.options.writes_endpoints {
        return Ok(());
    }

    let servers = peers::addresses(&ctx.registry);
    let reachable = reachable(&servers);
    let Some(advertised) = reachable.first().or(servers.first()) else { return Ok(()) };
    if reachable.is_empty() {
        return update_target_port(ctx, advertised.port()).await;
    }
    // An EndpointSlice has one port, and nodes trust only this slice.
    let ips =
        reachable.iter().filter(|server| server.port() == advertised.port()).map(|server| server.ip().to_string());
    let slice_endpoints: Vec<Value> = ips.map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}})).collect();
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": subsets(&reachable),
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": if advertised.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": slice_endpoints,
        "ports": [{"name": "https", "port": advertised.port(), "protocol": "TCP"}],
    });
    remove_other_family(ctx, &slice).await?;
    for (object, fields) in [(endpoints, &["subsets"][..]), (slice, &["endpoints", "ports"][..])] {
        ensure_object(ctx, object.clone()).await?;
        update_fields(ctx, &object, fields).await?;
    }
    update_target_port(ctx, advertised.port()).await
}

/// Returns a subset for each run of servers with the same port.
fn subsets(servers: &[SocketAddr]) -> Vec<Value> {
    let subset = |servers: &[SocketAddr]| {
        let addresses: Vec<Value> = servers.iter().map(|server| json!({"ip": server.ip().to_string()})).collect();
        json!({"addresses": addresses, "ports": [{"name": "https", "port": servers[0].port(), "protocol": "TCP"}]})
    };
    servers.chunk_by(|one, other| one.port() == other.port()).map(subset).collect()
}

/// Deletes the stored EndpointSlice if the servers now have another IP family, because `addressType` is immutable.
async fn remove_other_family(ctx: &Ctx, desired: &Value) -> Result<(), Status> {
    let target = target_of(&ctx.registry, desired)?;
    let Some(entry) = storage::load(&ctx.registry.storage, &target.resource, &object_key(NAMESPACE, NAME)).await?
    else {
        return Ok(());
    };
    if storage::object(&target.resource, &entry)?["addressType"] != desired["addressType"] {
        delete::delete_object(ctx, &target, &DeleteOptions::default()).await?;
    }
    Ok(())
}

/// Returns the servers that pods can reach. The first one decides the IP family.
fn reachable(servers: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_routable = |server: &SocketAddr| !server.ip().is_loopback() && !server.ip().is_unspecified();
    let mut routable: Vec<SocketAddr> = servers.iter().copied().filter(is_routable).collect();
    if let Some(first) = routable.first().copied() {
        routable.retain(|server| server.is_ipv4() == first.is_ipv4());
    }
    routable
}

/// Overwrites `fields`, because the server's address or port may have changed since the last start.
async fn update_fields(ctx: &Ctx, desired: &Value, fields: &[&str]) -> Result<(), Status> {
    let target = target_of(&ctx.registry, desired)?;
    update_if_changed(ctx, &target, |object| {
        for field in fields {
            object[*field] = desired[*field].clone();
        }
    })
    .await
}

async fn update_target_port(ctx: &Ctx, port: u16) -> Result<(), Status> {
    let named = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME, "namespace": NAMESPACE}});
    let target = target_of(&ctx.registry, &named)?;
    match update_if_changed(ctx, &target, |service| service["spec"]["ports"][0]["targetPort"] = port.into()).await {
        // Its IP family is no longer configured. Only a running server lets an administrator replace it.
        Err(status) if status.code == 422 => {
            coracle_tasks::warn_limited!(error = status.message, "failed to update the Service default/kubernetes");
            Ok(())
        }
        result => result,
    }
}

/// Skips an update without effect, which would still call admission webhooks.
async fn update_if_changed(ctx: &Ctx, target: &Target, edit: impl Fn(&mut Value) + Sync) -> Result<(), Status> {
    let mut change = |current: &Value| {
        let mut next = current.clone();
        edit(&mut next);
        Ok::<_, Status>(next)
    };
    if let Some(entry) = storage::load(&ctx.registry.storage, &target.resource, &object_key(NAMESPACE, NAME)).await? {
        let current = storage::object(&target.resource, &entry)?;
        if change(&current)? == current {
            return Ok(());
        }
    }
    update::apply(ctx, target, "", &options("coracle"), &mut change).await.map(|_| ())
}
