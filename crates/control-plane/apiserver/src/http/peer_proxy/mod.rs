//! Serves the built-in resources that only other API servers of the cluster have, as during an upgrade or a change of
//! `--runtime-config`. A 404 for them would tell clients that their objects are gone. Source: KEP-4020.

mod discovery;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_meta::Status;
use coracle_client::Body;
use coracle_tasks::warn_limited;
use http::{HeaderValue, Request};
use rand::seq::IteratorRandom as _;

use super::Ctx;
use super::server::Server;
use crate::config::egress::Network;
use crate::outgoing::{Destination, Identity, Location, Trust};
use crate::request::Reply;
use crate::{aggregation, bootstrap};

pub(crate) use self::discovery::{Extra, merge};

/// Marks a request that must not be forwarded again.
const PROXIED: &str = "x-kubernetes-peer-proxied";
/// How long the peers' discovery is used while their addresses stay the same.
const DISCOVERY_TTL: Duration = Duration::from_secs(10);

/// What the other servers had when they were last asked. They are asked only when a request depends on it.
#[derive(Default)]
pub(crate) struct Peers(tokio::sync::Mutex<Known>);

#[derive(Default)]
struct Known {
    at: Option<Instant>,
    addresses: Vec<SocketAddr>,
    extras: Arc<[Extra]>,
}

/// Returns whether a request is for a resource that a peer may have to serve.
pub(crate) fn is_candidate(ctx: &Ctx) -> bool {
    let info = &ctx.info;
    ctx.server.config.options.peer_ca_pem.is_some()
        && info.is_resource
        && !ctx.headers.contains_key(PROXIED)
        && ctx.server.storage.resources().find(&info.group, &info.version, &info.resource).is_none()
}

/// Returns one of the peers that serve the request's resource.
pub(crate) async fn find(ctx: &Ctx) -> Option<SocketAddr> {
    let extras = extras(&ctx.server).await;
    let requested = (&*ctx.info.group, &*ctx.info.version, &*ctx.info.resource);
    extras.iter().filter(|extra| extra.path() == requested).map(|extra| extra.peer).choose(&mut rand::rng())
}

/// Fails with 503 if the peer cannot be reached.
pub(crate) async fn forward(ctx: &Arc<Ctx>, peer: SocketAddr, mut request: Request<Body>) -> Result<Reply, Status> {
    request.headers_mut().insert(PROXIED, HeaderValue::from_static("true"));
    aggregation::forward(ctx, destination(&ctx.server, peer), request).await
}

/// Returns the resources that live peers have and this server lacks.
pub(crate) async fn extras(server: &Server) -> Arc<[Extra]> {
    if server.config.options.peer_ca_pem.is_none() {
        return Arc::default();
    }

    let mut known = server.peers.0.lock().await;
    let mut addresses = bootstrap::peers::addresses(&server.registry);
    addresses.retain(|address| *address != server.registry.addresses.advertised());
    if known.addresses == addresses && known.at.is_some_and(|at| at.elapsed() < DISCOVERY_TTL) {
        return Arc::clone(&known.extras);
    }

    let fetches: Vec<_> = addresses.iter().map(|peer| discovery::fetch(server, *peer)).collect();
    let mut extras = Vec::new();
    for (fetched, peer) in futures::future::join_all(fetches).await.into_iter().zip(&addresses) {
        extras.extend(fetched.unwrap_or_else(|error| {
            warn_limited!(%peer, %error, "failed to read the discovery of another API server");
            known.extras.iter().filter(|extra| extra.peer == *peer).cloned().collect()
        }));
    }
    *known = Known { at: Some(Instant::now()), addresses, extras: extras.into() };
    Arc::clone(&known.extras)
}

fn destination(server: &Server, peer: SocketAddr) -> Destination {
    Destination {
        location: Location::Host {
            host: peer.ip().to_string(),
            port: peer.port(),
            network: Some(Network::ControlPlane),
        },
        server_name: "kubernetes.default.svc".to_owned(),
        trust: Trust::Bundle(server.config.options.peer_ca_pem.clone().unwrap_or_default().into_bytes()),
        identity: Identity::FrontProxy,
    }
}
