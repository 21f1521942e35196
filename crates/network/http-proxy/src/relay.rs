//! Copies bytes both ways: after an upgrade, and for TLS connections that are not served as HTTP.

use std::io;
use std::sync::Arc;

use coracle_plan_routes::Route;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};

use crate::balance::Preference;
use crate::deadline::Progress;
use crate::forward::{ATTEMPTS_MAX, Destination};
use crate::peer::Peer;
use crate::server::{Connection, Context, Stream};

const BUFFER_BYTES: usize = 8 << 10;

/// Relays an upgraded connection, which counts against the connection limit until it ends.
pub(crate) async fn upgraded([client, backend]: [OnUpgrade; 2], progress: Arc<Progress>, connection: Arc<Connection>) {
    let relay = async {
        let (client, backend) = tokio::try_join!(client, backend).map_err(io::Error::other)?;
        both_ways(Box::new(TokioIo::new(client)), Box::new(TokioIo::new(backend)), &progress).await
    };
    tokio::select! {
        _ = relay => {}
        () = connection.context.place.revoked.cancelled() => {}
        () = progress.expired() => {}
    }
}

/// Relays a connection to a backend of the route, beginning with what was already `read`.
pub(crate) async fn to_backend(
    client: Box<dyn Stream>,
    read: &[u8],
    route: &Route,
    peer: &Peer,
    context: &Context,
) -> io::Result<()> {
    let is_admitted = route.closed.is_none() && route.admits(peer.remote.ip());
    let backend = route.pick(rand::random()).filter(|_| is_admitted).ok_or(io::ErrorKind::ConnectionRefused)?;
    let in_flight = context.shared.pools.admit_request(&context.place, route, false);
    let _in_flight = in_flight.ok_or(io::ErrorKind::ConnectionRefused)?;
    let destination = Destination { shared: &context.shared, pool: &context.pool, route, backend };
    let progress = Progress::started(Some(context.deadline.clone()), &route.timeouts);
    let relay = async {
        let mut backend = connect(destination, peer).await?;
        backend.write_all(read).await?;
        both_ways(client, backend, &progress).await
    };
    tokio::select! {
        result = relay => result,
        () = progress.expired() => Ok(()),
    }
}

async fn connect(destination: Destination<'_>, peer: &Peer) -> io::Result<Box<dyn Stream>> {
    let balancer = destination.balancer();
    let mut failed = Vec::new();
    loop {
        let target = destination.target(balancer.as_ref(), Preference::None, &failed, false).await;
        // A connection to this listener would be relayed again.
        let target = target.ok().filter(|(target, _)| target.address != peer.local);
        let (target, has_further) = target.ok_or_else(|| io::Error::other("no usable endpoint"))?;
        let failure = match destination.pool.connect(&target).await {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        };
        if failure.is_unreachable {
            destination.shared.avoided.add(target.address);
        }
        failed.push(target.address);
        if !has_further || failed.len() == ATTEMPTS_MAX {
            return Err(io::Error::other(failure.error));
        }
    }
}

async fn both_ways(client: Box<dyn Stream>, backend: Box<dyn Stream>, progress: &Progress) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_backend, to_backend) = tokio::io::split(backend);
    tokio::try_join!(copy(from_client, to_backend, progress), copy(from_backend, to_client, progress)).map(drop)
}

async fn copy(
    mut from: ReadHalf<Box<dyn Stream>>,
    mut to: WriteHalf<Box<dyn Stream>>,
    progress: &Progress,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        progress.record();
    }
}
