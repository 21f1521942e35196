//! Accepts the tunnels of nodes behind NAT, and connects to those nodes through them.

use std::io;
use std::sync::Arc;

use coracle_api_access::node::node_name;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, reason};
use coracle_client::Body;
use coracle_json::json;
use coracle_node_tunnel::{BEHIND_NAT_ANNOTATION, PROTOCOL, SERVER_HEADER, STREAMS_MAX, Slot, UID_HEADER};
use coracle_store::Key;
use coracle_tasks::Task;
use http::{HeaderValue, Request, StatusCode, header};

use super::{Ctx, Registry};
use crate::config::{ByteStream, NodeTarget};
use crate::request::{Reply, reply};
use crate::storage;

/// What the API servers together use of the 2,000 connections of a kubelet.
const KUBELET_CONNECTIONS_MAX: u64 = 1800;
/// The usual number of API servers on one etcd.
const SERVERS_ON_ETCD: u64 = 3;

/// Handles [`coracle_node_tunnel::PATH`]. A tunnel belongs to the authenticated node: the request cannot name another.
pub(crate) fn accept(ctx: &Ctx, request: Request<Body>) -> Result<Reply, Status> {
    let Some(name) = node_name(&ctx.user).filter(|_| ctx.impersonator.is_none()) else {
        return Err(Status::failure(403, reason::FORBIDDEN, "only a node itself may open its tunnel"));
    };
    let sent = |name: &str| ctx.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match sent(header::UPGRADE.as_str()) {
        "" => return Ok(reply::json(&json!({"address": ctx.peer_address.map(|ip| ip.to_canonical().to_string())}))),
        PROTOCOL => {}
        _ => return Err(Status::bad_request(format!("the only protocol of a tunnel is {PROTOCOL}"))),
    }
    let advertised = ctx.registry.addresses.advertised();
    if sent(SERVER_HEADER) != advertised.to_string() {
        return Err(Status::failure(421, "", format!("this is the API server at {advertised}")));
    }
    let Some(uid) = uid_if_behind_nat(&ctx.registry, name).filter(|uid| uid == sent(UID_HEADER)) else {
        let message =
            format!("Node {name} was deleted, replaced or is not marked as behind NAT: restart Coracle there");
        return Err(Status::failure(409, reason::CONFLICT, message));
    };
    let registry = Arc::clone(&ctx.registry);
    let name = name.to_owned();
    let upgrade = hyper::upgrade::on(request);
    Task::request("node tunnel", async move {
        let Ok(transport) = upgrade.await else { return };
        let ended = registry.stopping.run_until_cancelled(registry.node_tunnels.hold(&name, &uid, transport)).await;
        tracing::info!(node = name, ?ended, "the tunnel of a node has ended");
    })
    .spawn();
    let mut response = reply::text(StatusCode::SWITCHING_PROTOCOLS, "");
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    Ok(response)
}

/// Takes one of a node's connections for a request. Fails with 429 if its namespace or its user has had its share.
pub(crate) fn take_slot(ctx: &Ctx, node: &str) -> Result<Slot, Status> {
    let registry = &*ctx.registry;
    let capacity = match uid_if_behind_nat(registry, node) {
        Some(_) => STREAMS_MAX.into(),
        None if registry.store.is_shared() => KUBELET_CONNECTIONS_MAX / SERVERS_ON_ETCD,
        None => KUBELET_CONNECTIONS_MAX,
    };

    registry.pools.nodes.take(node, capacity, &ctx.info.namespace, crate::request::pools::tenant(&ctx.user)).ok_or_else(
        || {
            let message = format!("this user or namespace has its share of the {capacity} connections to node {node}");
            Status::too_many_requests(message, 1)
        },
    )
}

/// Connects to a node's kubelet: through its tunnel if it is behind NAT, where its address may be anybody's.
pub(crate) async fn connect_to_kubelet(registry: &Registry, node: &NodeTarget) -> io::Result<Box<dyn ByteStream>> {
    let mut stream = connect(registry, &node.name, node.kubelet_port).await?;
    if stream.is_none()
        && let Some(proxy) = registry.config.options.egress.proxy(crate::config::egress::Network::Cluster)
        && let Some(address) = node.addresses.first()
    {
        stream = Some(proxy.connect(&address.to_string(), node.kubelet_port).await?);
    }

    match stream {
        Some(stream) => registry.config.nodes.connect_through(node, stream).await,
        None => registry.config.nodes.connect(node).await,
    }
}

/// Connects to a port of a node through its tunnel. Returns `None` if the node is not behind NAT.
pub(crate) async fn connect(registry: &Registry, node: &str, port: u16) -> io::Result<Option<Box<dyn ByteStream>>> {
    let Some(uid) = uid_if_behind_nat(registry, node) else { return Ok(None) };
    Ok(Some(Box::new(registry.node_tunnels.connect(node, &uid, port).await?)))
}

fn uid_if_behind_nat(registry: &Registry, name: &str) -> Option<String> {
    let entry = registry.store.local_get(&Key::new("nodes", name))?;
    // Spares the other nodes the parsing.
    std::str::from_utf8(&entry.value).ok().filter(|json| json.contains(BEHIND_NAT_ANNOTATION))?;
    let node = storage::parse(&entry.value).ok()?;
    (node.str_at(&["metadata", "annotations", BEHIND_NAT_ANNOTATION]) == "true").then(|| node.uid().to_owned())
}
