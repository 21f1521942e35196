//! Follows the API, listens, and answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Change, Changes, Client, Informer, ListParams};
use coracle_monitor::Answer;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{Config, Error, Server};

/// How often an address that is not there yet is tried.
const LISTEN_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Serves until `stop`.
pub async fn run(config: Config, client: Client, stop: CancellationToken) -> Result<(), Error> {
    let server = Server::new(&config)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(follow(server.clone(), client.clone(), stop.clone()));
    tasks.spawn(follow_pods(server.clone(), client, config.node_name, stop.clone()));
    if let Some(address) = config.monitor {
        tasks.spawn(monitor(server.clone(), address));
    }
    for address in config.listen {
        tasks.spawn(listen(server.clone(), address));
    }
    stop.cancelled().await;
    tasks.shutdown().await;
    Ok(())
}

async fn listen(server: Arc<Server>, address: SocketAddr) {
    let mut told = false;
    let (udp, tcp) = loop {
        match bind(address).await {
            Ok(sockets) => break sockets,
            Err(error) if !told => {
                tracing::warn!(%address, %error, "the DNS server waits for its address");
                told = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(LISTEN_AGAIN_AFTER).await;
    };
    tracing::debug!(%address, "the DNS server listens");
    tokio::join!(server.clone().serve_udp(udp), server.serve_tcp(tcp));
}

/// What CoreDNS answers at three ports, at one. Source: its plugins `prometheus`, `health` and `ready`.
async fn monitor(server: Arc<Server>, address: SocketAddr) {
    let listener = match TcpListener::bind(address).await {
        Ok(listener) => listener,
        Err(error) => return tracing::info!(%error, %address, "the DNS server's own state is not served"),
    };
    let answer = move |path: &str| match path {
        "/metrics" => Answer::text(&server.metrics()),
        "/health" => Answer::text("OK"),
        "/ready" if server.is_complete() => Answer::text("OK"),
        "/ready" => Answer::unavailable("kubernetes"),
        _ => Answer::not_found(),
    };
    coracle_monitor::serve(listener, answer).await;
}

/// Pods of this node, whose search path is known.
async fn follow_pods(server: Arc<Server>, client: Client, node_name: String, stop: CancellationToken) {
    let own = ListParams::default().fields(&format!("spec.nodeName={node_name}"));
    let mut pods = Informer::<Pod>::start(Api::all(&client), own, stop).subscribe();
    loop {
        let changes = pods.next().await;
        server.update(|index| {
            changes.iter().for_each(|change| index.set_pod(change.old.as_deref(), change.new.as_deref()));
        });
    }
}

async fn bind(address: SocketAddr) -> std::io::Result<(UdpSocket, TcpListener)> {
    Ok((UdpSocket::bind(address).await?, TcpListener::bind(address).await?))
}

async fn follow(server: Arc<Server>, client: Client, stop: CancellationToken) {
    let services = Informer::<Service>::start(Api::all(&client), ListParams::default(), stop.clone());
    let slices = Informer::<EndpointSlice>::start(Api::all(&client), ListParams::default(), stop.clone());
    let namespaces = Informer::<Namespace>::start(Api::all(&client), ListParams::default(), stop);
    services.wait_synced().await;
    slices.wait_synced().await;
    namespaces.wait_synced().await;
    let (mut services, mut slices, mut namespaces) = (services.subscribe(), slices.subscribe(), namespaces.subscribe());
    apply(&server, services.take(), slices.take(), namespaces.take());
    server.set_complete();
    loop {
        next(&server, &mut services, &mut slices, &mut namespaces).await;
    }
}

async fn next(
    server: &Server,
    services: &mut Changes<Service>,
    slices: &mut Changes<EndpointSlice>,
    namespaces: &mut Changes<Namespace>,
) {
    tokio::select! {
        changes = services.next() => apply(server, changes, Vec::new(), Vec::new()),
        changes = slices.next() => apply(server, Vec::new(), changes, Vec::new()),
        changes = namespaces.next() => apply(server, Vec::new(), Vec::new(), changes),
    }
}

fn apply(
    server: &Server,
    services: Vec<Change<Service>>,
    slices: Vec<Change<EndpointSlice>>,
    namespaces: Vec<Change<Namespace>>,
) {
    server.update(|index| {
        for change in namespaces {
            index.set_namespace(&change.key.name, change.new.is_some());
        }
        for change in services {
            index.set_service(&change.key.namespace, &change.key.name, change.new.as_deref());
        }
        for change in slices {
            index.set_slice(change.old.as_deref(), change.new.as_deref());
        }
    });
}
