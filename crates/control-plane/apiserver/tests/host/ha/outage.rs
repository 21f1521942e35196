//! A server that has lost etcd sends its clients on, and decides nothing from its stale memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_apiserver::Server;
use coracle_client::{Client, ClientConfig};
use coracle_store::{Etcd, EtcdOptions};
use coracle_testkit::EtcdServer;
use http_body_util::BodyExt as _;
use tokio::net::TcpListener;

use crate::ha::servers::{ADMIN_TOKEN, WAIT_MAX, config, get, until};

const WATCH: &str = "/api/v1/namespaces?watch=1&resourceVersion=0";
const TENANT_TOKEN: &str = "tenant-token";

/// Starts a server with an etcd of its own, and returns its URL.
async fn start() -> (String, EtcdServer) {
    let etcd = EtcdServer::start(&[]).expect("etcd");
    let defaults = EtcdOptions::new(vec![etcd.url()]);
    let options = EtcdOptions { outage_timeout: Duration::from_secs(2), open_timeout: WAIT_MAX, ..defaults };
    let store = Arc::new(Etcd::open(options).await.expect("store"));
    let mut config = config("192.0.2.1:6443".parse().expect("address"));
    config.static_tokens.insert(TENANT_TOKEN.to_owned(), UserInfo::authenticated("tenant", &[]));

    let server = Server::new(config, store).await.expect("server");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let url = format!("https://{}", listener.local_addr().expect("address"));
    tokio::spawn(async move { server.serve(listener).await });
    (url, etcd)
}

fn client(servers: &[&String], token: &str) -> Client {
    let config = ClientConfig {
        server: servers[0].clone(),
        token: Some(token.to_owned()),
        insecure_skip_tls_verify: true,
        ..ClientConfig::default()
    };
    config.fallback_servers.set(&servers.iter().copied().cloned().collect::<Vec<_>>()).expect("servers");
    Client::connect(config, "test").expect("client")
}

async fn code(client: &Client, path: &str) -> u16 {
    get(client, path).await.map_or_else(|(code, _)| code, |_| 200)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_etcd_ends_its_watches_and_denies_nothing() {
    let (cut_off, mut etcd) = start().await;
    let (other, _its_etcd) = start().await;
    let admin = client(&[&cut_off], ADMIN_TOKEN);
    let tenant = client(&[&cut_off], TENANT_TOKEN);
    let stranger = client(&[&cut_off], "unknown-token");
    let worker = client(&[&cut_off, &other], ADMIN_TOKEN);
    let cached = "/api/v1/namespaces?resourceVersion=0";
    assert_eq!([code(&tenant, cached).await, code(&stranger, cached).await], [403, 401]);
    let request = http::Request::get(WATCH).body(Bytes::new()).expect("request");
    let watch = worker.send(request).await.expect("a watch");

    etcd.kill();
    tokio::time::timeout(WAIT_MAX, watch.into_body().collect()).await.expect("the watch ends").expect("events");
    assert_eq!(code(&admin, cached).await, 200);
    assert_eq!(code(&admin, WATCH).await, 503);
    assert_eq!(code(&admin, "/api/v1/namespaces/default/pods/p/log?resourceVersion=0").await, 503);
    assert_eq!([code(&tenant, cached).await, code(&stranger, cached).await], [503, 503]);

    until("the worker has moved on", async || code(&worker, "/api/v1/namespaces").await == 200).await;
}
