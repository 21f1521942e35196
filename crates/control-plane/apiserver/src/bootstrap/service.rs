//! The `kubernetes` Service and its endpoints, through which pods reach the server.
//! Source: `pkg/controlplane/controller/kubernetesservice`, `pkg/controlplane/reconcilers`.

use std::net::IpAddr;

use coracle_api_meta::{Status, Value};
use coracle_json::json;
use ipnet::IpNet;

use super::{ensure as ensure_object, options, target_of};
use crate::http::Ctx;
use crate::registry::update;

/// The name of the Service and of the default ServiceCIDR.
pub(super) const NAME: &str = "kubernetes";
const NAMESPACE: &str = "default";
const PORT: u16 = 443;

/// Returns the first address of the range, which is the `kubernetes` Service's cluster IP.
pub(crate) fn first_address(range: &IpNet) -> IpAddr {
    match range.network() {
        IpAddr::V4(network) => IpAddr::from((u32::from(network) + 1).to_be_bytes()),
        IpAddr::V6(network) => IpAddr::from((u128::from(network) + 1).to_be_bytes()),
    }
}

pub(super) async fn ensure(ctx: &Ctx) -> Result<(), Status> {
    let config = &ctx.server.config;
    let advertised = ctx.server.addresses.advertised();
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
    .await?;
    if advertised.ip().is_loopback() || advertised.ip().is_unspecified() {
        // Pods cannot reach such an address, and it is invalid in endpoints.
        return update_target_port(ctx).await;
    }
    let advertise = advertised.ip().to_string();
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": [{"addresses": [{"ip": advertise}], "ports": [{"name": "https", "port": advertised.port(), "protocol": "TCP"}]}],
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": if advertised.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": [{"addresses": [advertise], "conditions": {"ready": true}}],
        "ports": [{"name": "https", "port": advertised.port(), "protocol": "TCP"}],
    });
    for (object, fields) in [(endpoints, &["subsets"][..]), (slice, &["endpoints", "ports"][..])] {
        ensure_object(ctx, object.clone()).await?;
        update_fields(ctx, &object, fields).await?;
    }
    update_target_port(ctx).await
}

/// Overwrites `fields`, because the server's address or port may have changed since the last start.
async fn update_fields(ctx: &Ctx, desired: &Value, fields: &[&str]) -> Result<(), Status> {
    let target = target_of(&ctx.server, desired)?;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        for field in fields {
            next[*field] = desired[*field].clone();
        }
        Ok(next)
    };
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

async fn update_target_port(ctx: &Ctx) -> Result<(), Status> {
    let port = ctx.server.addresses.advertised().port();
    let named = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME, "namespace": NAMESPACE}});
    let target = target_of(&ctx.server, &named)?;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        next["spec"]["ports"][0]["targetPort"] = port.into();
        Ok(next)
    };
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}
