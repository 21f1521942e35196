//! The DNS server follows the API.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use coracle_dns::{Config, Feed, FeedReader, Server, Sockets, Upstreams};
use coracle_fake_api::FakeApi;
use coracle_json::json;
use coracle_testkit::wait_for_async;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

const SERVICES: &str = "/api/v1/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const TIMEOUT: Duration = Duration::from_secs(10);

fn address_query(name: &str) -> Vec<u8> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).expect("a name"), RecordType::A));
    query.to_vec().expect("a query")
}

/// Queries until the result is `expected`: an address or a response code.
async fn wait_for_result(server: SocketAddr, name: &str, expected: &str) {
    let query = address_query(name);
    let probe = async || {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        socket.connect(server).await?;
        socket.send(&query).await?;
        let mut buffer = [0; 1500];
        let size = socket.recv(&mut buffer).await?;
        let response = Message::from_vec(&buffer[..size]).expect("a response");
        let code = response.metadata.response_code;
        let answer = response.answers.first().map_or(format!("{code:?}"), |record| record.data.to_string());
        if answer == expected { Ok(()) } else { Err(std::io::Error::other(answer)) }
    };
    wait_for_async(expected, TIMEOUT, async || tokio::time::timeout(TIMEOUT, probe()).await?).await;
}

#[tokio::test]
async fn names_follow_their_objects() {
    let api = FakeApi::default();
    let stop = CancellationToken::new();
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let sockets = Sockets::bind(any_port).expect("bind");
    let address = sockets.local_addr().expect("local address");
    let config = Config { listen: vec![address], upstreams: Upstreams::Fixed(Vec::new()), ..Config::default() };
    let server = Server::new(&config).expect("server");
    let (reader, writer) = tokio::io::duplex(64);
    let feed = Feed::start(&api.client(), "node-1", &stop);
    let feeding = tokio::spawn(async move { feed.write_to(writer).await });
    let mut reader = FeedReader::new(reader);
    reader.load(&server).await.expect("initial state");
    let running = tokio::spawn({
        let stop = stop.clone();
        async move { tokio::try_join!(reader.follow(&server), sockets.serve(&server, &stop)) }
    });
    let name = "web.default.svc.cluster.local.";
    wait_for_result(address, name, &format!("{:?}", ResponseCode::NXDomain)).await;
    let service = |ip: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"},
            "spec": {"clusterIP": ip, "clusterIPs": [ip]}})
    };
    api.put(SERVICES, service("10.96.0.1"));
    wait_for_result(address, name, "10.96.0.1").await;
    api.put(SERVICES, service("None"));
    api.put(
        SLICES,
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": "web-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.244.0.5"]}]}),
    );
    wait_for_result(address, name, "10.244.0.5").await;
    api.delete(SERVICES, "default", "web");
    wait_for_result(address, name, &format!("{:?}", ResponseCode::NXDomain)).await;
    api.put(SERVICES, service("10.96.0.2"));
    wait_for_result(address, name, "10.96.0.2").await;
    feeding.abort();
    assert!(feeding.await.is_err());
    wait_for_result(address, name, "10.96.0.2").await;
    stop.cancel();
    running.await.expect("no panic").expect("no error");
}

/// Starts a server that follows the API and has no upstream servers of its own.
async fn start_server(api: &FakeApi) -> SocketAddr {
    let sockets = Sockets::bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bind");
    let address = sockets.local_addr().expect("local address");
    let config = Config { listen: vec![address], upstreams: Upstreams::Fixed(Vec::new()), ..Config::default() };
    let server = Server::new(&config).expect("server");
    let stop = CancellationToken::new();
    let (reader, writer) = tokio::io::duplex(64);
    let feed = Feed::start(&api.client(), "node-1", &stop);
    tokio::spawn(async move { feed.write_to(writer).await });
    let mut reader = FeedReader::new(reader);
    reader.load(&server).await.expect("initial state");
    tokio::spawn(async move { tokio::try_join!(reader.follow(&server), sockets.serve(&server, &stop)) });
    address
}

#[tokio::test]
async fn the_config_map_sets_stub_domains_upstreams_and_hosts() {
    const CONFIG_MAPS: &str = "/api/v1/configmaps";
    let configure = |api: &FakeApi, data: coracle_json::Value| {
        api.put(CONFIG_MAPS, json!({"metadata": {"name": "kube-dns", "namespace": "kube-system"}, "data": data}));
    };
    let mut others = Vec::new();
    for address in ["192.0.2.1", "192.0.2.2"] {
        let api = FakeApi::default();
        configure(&api, json!({"hosts": format!("{address} db.corp.example www.example")}));
        others.push(json!([start_server(&api).await.to_string()]));
    }
    let api = FakeApi::default();
    let server = start_server(&api).await;
    let stubs = json!({"corp.example": others[0]}).to_string();
    configure(&api, json!({"stubDomains": stubs, "upstreamNameservers": others[1].to_string()}));
    wait_for_result(server, "db.corp.example.", "192.0.2.1").await;
    wait_for_result(server, "www.example.", "192.0.2.2").await;
    configure(&api, json!({"stubDomains": stubs, "hosts": "nonsense\n192.0.2.3 DB.corp.example"}));
    wait_for_result(server, "db.corp.example.", "192.0.2.3").await;
    api.delete(CONFIG_MAPS, "kube-system", "kube-dns");
    wait_for_result(server, "db.corp.example.", &format!("{:?}", ResponseCode::ServFail)).await;
}

#[tokio::test]
async fn a_server_in_the_cluster_is_queried_from_the_servers_own_address() {
    let stub = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let sockets = Sockets::bind(([127, 0, 0, 7], 0).into()).expect("bind");
    let address = sockets.local_addr().expect("local address");
    let config = Config {
        listen: vec![address],
        upstreams: Upstreams::Fixed(vec![stub.local_addr().expect("an address")]),
        cluster_networks: vec![([127, 0, 0, 0].into(), 8)],
        ..Config::default()
    };
    let server = Server::new(&config).expect("server");
    tokio::spawn(async move { sockets.serve(&server, &CancellationToken::new()).await });

    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    client.send_to(&address_query("db.corp.example."), address).await.expect("sent");
    let source = tokio::time::timeout(TIMEOUT, stub.peek_sender()).await.expect("in time").expect("a query");
    assert_eq!(source.ip(), address.ip());
}
