//! What all clients share, divided among tenants: connections, streams, lists and buffers.

mod buffers;
mod connections;

use coracle_api_meta::{Status, UserInfo};
use coracle_fair_share::Pool;
use http_body_util::BodyExt as _;
use rustix::process::{Resource as Limit, getrlimit};

use super::{Reply, RequestCtx, reply};
use crate::config::serving::ServingOptions;

pub(crate) use self::buffers::{WatchBuffers, leased};
pub(crate) use self::connections::{Connection, Revocable};

pub(crate) struct Pools {
    connections: Pool,
    streams: Pool,
    lists: Pool,
    watch_buffers: Pool,
    response_buffers: Pool,
    pub nodes: coracle_node_tunnel::Slots,
}

impl Pools {
    pub(crate) fn new(options: &ServingOptions) -> Self {
        // The store and the other components of the process need descriptors too.
        let descriptors = getrlimit(Limit::Nofile).current.unwrap_or(u64::MAX);
        Self {
            connections: Pool::new(options.connections_max.min(descriptors / 2)),
            streams: Pool::new(options.streams_max),
            lists: Pool::new(options.lists_max),
            watch_buffers: Pool::new(options.watch_buffer_bytes_max),
            response_buffers: Pool::new(options.response_buffer_bytes_max),
            nodes: Default::default(),
        }
    }
}

/// Counts the response to a read for its tenant until it is sent. Fails with 429 if the tenant has had its share.
pub(crate) async fn charge(pools: &Pools, ctx: &RequestCtx, response: Reply) -> Result<Reply, Status> {
    let Some(connection) = ctx.connection.as_ref().filter(|_| ctx.info.is_resource && ctx.method == http::Method::GET)
    else {
        return Ok(response);
    };
    if reply::is_buffered(&response) {
        return buffers::charge_response(pools, ctx, connection, response).await;
    }
    // A node needs a watch for each Secret and ConfigMap of its pods.
    if ctx.user.in_group("system:nodes") || ctx.user.in_group("system:masters") {
        return Ok(response);
    }

    let (pool, message) = match ctx.info.is_long_running() {
        true => (&pools.streams, "this user has too many watches and other streams"),
        false => (&pools.lists, "this user has too many lists that it has not read"),
    };
    let lease = pool.take(tenant(&ctx.user), connection.activity.clone());
    let lease = lease.ok_or_else(|| Status::too_many_requests(message, 1))?;
    Ok(response.map(|body| {
        let body = body.map_err(move |error| {
            let _ = &lease;
            error
        });
        body.boxed_unsync()
    }))
}

/// The service accounts of a namespace are one tenant, because its users can create any number of them.
pub(crate) fn tenant(user: &UserInfo) -> &str {
    match user.username.rsplit_once(':') {
        Some((namespace, _)) if namespace.starts_with("system:serviceaccount:") => namespace,
        _ => &user.username,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_accounts_of_a_namespace_are_one_tenant() {
        let of = |name: &str| tenant(&UserInfo::authenticated(name, &[])).to_owned();
        assert_eq!(of("system:serviceaccount:shop:a"), of("system:serviceaccount:shop:b"));
        assert_ne!(of("system:serviceaccount:shop:a"), of("system:serviceaccount:bank:a"));
        assert_ne!(of("system:node:a"), of("system:node:b"));
    }
}
