//! Queries over real sockets, with the responses compared as text.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_dns::{Config, Server, Upstreams};
use coracle_json::json;
use expect_test::{Expect, expect};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

const TIMEOUT: Duration = Duration::from_secs(20);

fn service(name: &str, spec: coracle_json::Value) -> (String, Service) {
    let object = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
    (name.to_owned(), coracle_json::from_value(object).expect("a Service"))
}

fn slice(service: &str, endpoints: coracle_json::Value) -> EndpointSlice {
    coracle_json::from_value(json!({
        "metadata": {"name": format!("{service}-1"), "namespace": "default",
            "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": endpoints,
    }))
    .expect("a slice")
}

fn fill(server: &Server) {
    let ports =
        json!([{"name": "http", "port": 80, "protocol": "TCP"}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
    let services = [
        service("web", json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00::7"], "ports": ports})),
        service("db", json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": [ports[0]]})),
        service("empty", json!({"clusterIP": "None", "ports": []})),
        service("alias", json!({"type": "ExternalName", "externalName": "web.default.svc.cluster.local"})),
        service("outside", json!({"type": "ExternalName", "externalName": "www.example.com"})),
        service("address", json!({"type": "ExternalName", "externalName": "192.0.2.7"})),
    ];
    let db = json!([
        {"addresses": ["10.244.0.5"], "hostname": "db-0", "conditions": {"ready": true}},
        {"addresses": ["10.244.0.6"]},
        {"addresses": ["10.244.0.9"], "conditions": {"ready": false}},
    ]);
    server.update(|index| {
        index.set_namespace("default", true);
        for (name, service) in &services {
            index.set_service("default", name, Some(service));
        }
        index.set_slice(None, Some(&slice("db", db)));
        index.set_slice(None, Some(&slice("web", json!([{"addresses": ["10.244.0.5"]}]))));
    });
    server.set_complete();
}

/// A server on its own port, with an upstream server that counts queries.
struct Fixture {
    address: SocketAddr,
    upstream_queries: Arc<AtomicUsize>,
    server: Arc<Server>,
}

impl Fixture {
    async fn new() -> Fixture {
        let upstream_queries = Arc::new(AtomicUsize::new(0));
        let upstream = upstream(upstream_queries.clone()).await;
        Fixture::with(Upstreams::Fixed(vec![upstream]), upstream_queries).await
    }

    async fn with(upstreams: Upstreams, upstream_queries: Arc<AtomicUsize>) -> Fixture {
        let (udp, tcp, address) = pair().await;
        // The server skips its own addresses, so a file without a `nameserver` leaves it no upstream server.
        let config = Config { listen: vec![address, (Ipv4Addr::LOCALHOST, 53).into()], upstreams, ..Config::default() };
        let server = Server::new(&config).expect("a server");
        tokio::spawn(server.clone().serve_udp(udp));
        tokio::spawn(server.clone().serve_tcp(tcp));
        Fixture { address, upstream_queries, server }
    }

    async fn resolve(&self, name: &str, kind: RecordType) -> Message {
        let query = query(name, kind);
        Message::from_vec(&udp_exchange(self.address, &query.to_vec().expect("a query")).await).expect("a response")
    }
}

/// Binds UDP and TCP to the same free port.
async fn pair() -> (UdpSocket, TcpListener, SocketAddr) {
    loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = tcp.local_addr().expect("an address");
        if let Ok(udp) = UdpSocket::bind(address).await {
            return (udp, tcp, address);
        }
    }
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    message
}

async fn udp_exchange(server: SocketAddr, query: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    socket.send_to(query, server).await.expect("sent");
    let mut buffer = vec![0; 65_535];
    let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await.expect("in time");
    buffer.truncate(received.expect("received"));
    buffer
}

async fn tcp_exchange(stream: &mut TcpStream, query: &[u8]) -> Vec<u8> {
    stream.write_u16(query.len() as u16).await.expect("sent");
    stream.write_all(query).await.expect("sent");
    let length = tokio::time::timeout(TIMEOUT, stream.read_u16()).await.expect("in time").expect("received");
    let mut bytes = vec![0; length.into()];
    stream.read_exact(&mut bytes).await.expect("received");
    bytes
}

/// A mock upstream: `www.example.com` has one address, `many.example.com` a hundred, `slow.example.com` never gets a
/// response, and no other name exists.
async fn upstream(upstream_queries: Arc<AtomicUsize>) -> SocketAddr {
    let (udp, tcp, address) = pair().await;
    let counter = upstream_queries.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        while let Ok((size, peer)) = udp.recv_from(&mut buffer).await {
            counter.fetch_add(1, Ordering::SeqCst);
            if let Some(response) = upstream_response(&buffer[..size], true) {
                udp.send_to(&response, peer).await.expect("sent");
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let length = stream.read_u16().await.expect("a query");
            let mut bytes = vec![0; length.into()];
            stream.read_exact(&mut bytes).await.expect("a query");
            let response = upstream_response(&bytes, false).expect("a response");
            stream.write_u16(response.len() as u16).await.expect("sent");
            stream.write_all(&response).await.expect("sent");
        }
    });
    address
}

fn upstream_response(bytes: &[u8], udp: bool) -> Option<Vec<u8>> {
    let query = Message::from_vec(bytes).expect("a query");
    let name = query.queries[0].name.clone();
    let mut response = Message::response(query.metadata.id, OpCode::Query);
    response.queries = query.queries.clone();
    response.metadata.authentic_data =
        query.metadata.authentic_data || query.edns.is_some_and(|it| it.flags().dnssec_ok);
    let address = |last: u8| Record::from_rdata(name.clone(), 300, RData::A(A(Ipv4Addr::new(192, 0, 2, last))));
    match name.to_ascii().as_str() {
        "www.example.com." => drop(response.add_answer(address(1))),
        "many.example.com." if udp => response.metadata.truncation = true,
        "many.example.com." => drop(response.add_answers((0..100).map(address))),
        "slow.example.com." => return None,
        _ => {
            response.metadata.response_code = ResponseCode::NXDomain;
            let root = Name::root();
            let soa = SOA::new(root.clone(), root.clone(), 1, 1, 1, 1, 900);
            response.add_authority(Record::from_rdata(root, 900, RData::SOA(soa)));
        }
    }
    response.to_vec().ok()
}

fn text(message: &Message) -> String {
    let mut lines = vec![format!("{:?}", message.metadata.response_code)];
    if message.metadata.authoritative {
        lines[0].push_str(" authoritative");
    }
    if message.metadata.truncation {
        lines[0].push_str(" truncated");
    }
    let sections =
        [("", &message.answers), ("authority ", &message.authorities), ("additional ", &message.additionals)];
    for (section, records) in sections {
        let mut section_lines: Vec<String> = records
            .iter()
            .map(|record| format!("{section}{} {} {} {}", record.name, record.ttl, record.record_type(), record.data))
            .collect();
        section_lines.sort();
        lines.extend(section_lines);
    }
    lines.join("\n")
}

async fn check(fixture: &Fixture, name: &str, kind: RecordType, expect: Expect) {
    let response = fixture.resolve(name, kind).await;
    assert_eq!(response.metadata.id, 4711);
    assert!(response.metadata.recursion_desired);
    expect.assert_eq(&text(&response));
}

#[tokio::test]
async fn services_have_addresses() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "web.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        web.default.svc.cluster.local. 30 A 10.96.0.7"#]],
    )
    .await;
    check(
        &fixture,
        "web.default.svc.cluster.local.",
        RecordType::AAAA,
        expect![[r#"
        NoError authoritative
        web.default.svc.cluster.local. 30 AAAA fd00::7"#]],
    )
    .await;
    check(
        &fixture,
        "WEB.Default.svc.Cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        WEB.Default.svc.Cluster.local. 30 A 10.96.0.7"#]],
    )
    .await;
    check(
        &fixture,
        "web.default.svc.cluster.local.",
        RecordType::TXT,
        expect![[r#"
        NoError authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    check(
        &fixture,
        "db.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        db.default.svc.cluster.local. 30 A 10.244.0.5
        db.default.svc.cluster.local. 30 A 10.244.0.6"#]],
    )
    .await;
    check(
        &fixture,
        "empty.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NXDomain authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
}

#[tokio::test]
async fn endpoints_and_pods_have_names() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "db-0.db.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        db-0.db.default.svc.cluster.local. 30 A 10.244.0.5"#]],
    )
    .await;
    check(
        &fixture,
        "10-244-0-6.db.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        10-244-0-6.db.default.svc.cluster.local. 30 A 10.244.0.6"#]],
    )
    .await;
    check(
        &fixture,
        "10-244-0-9.db.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NXDomain authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    check(
        &fixture,
        "10-244-0-5.default.pod.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        10-244-0-5.default.pod.cluster.local. 30 A 10.244.0.5"#]],
    )
    .await;
    check(
        &fixture,
        "fd00--5.default.pod.cluster.local.",
        RecordType::AAAA,
        expect![[r#"
        NoError authoritative
        fd00--5.default.pod.cluster.local. 30 AAAA fd00::5"#]],
    )
    .await;
    check(
        &fixture,
        "10-244-0-5.missing.pod.cluster.local.",
        RecordType::A,
        expect![[r#"
        NXDomain authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
}

#[tokio::test]
async fn named_ports_have_srv_records() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "_http._tcp.web.default.svc.cluster.local.",
        RecordType::SRV,
        expect![[r#"
            NoError authoritative
            _http._tcp.web.default.svc.cluster.local. 30 SRV 0 50 80 web.default.svc.cluster.local.
            additional web.default.svc.cluster.local. 30 A 10.96.0.7
            additional web.default.svc.cluster.local. 30 AAAA fd00::7"#]],
    )
    .await;
    check(
        &fixture,
        "_http._tcp.db.default.svc.cluster.local.",
        RecordType::SRV,
        expect![[r#"
        NoError authoritative
        _http._tcp.db.default.svc.cluster.local. 30 SRV 0 50 8080 10-244-0-6.db.default.svc.cluster.local.
        _http._tcp.db.default.svc.cluster.local. 30 SRV 0 50 8080 db-0.db.default.svc.cluster.local.
        additional 10-244-0-6.db.default.svc.cluster.local. 30 A 10.244.0.6
        additional db-0.db.default.svc.cluster.local. 30 A 10.244.0.5"#]],
    )
    .await;
    check(
        &fixture,
        "web.default.svc.cluster.local.",
        RecordType::SRV,
        expect![[r#"
            NoError authoritative
            web.default.svc.cluster.local. 30 SRV 0 25 53 web.default.svc.cluster.local.
            web.default.svc.cluster.local. 30 SRV 0 25 80 web.default.svc.cluster.local.
            additional web.default.svc.cluster.local. 30 A 10.96.0.7
            additional web.default.svc.cluster.local. 30 AAAA fd00::7"#]],
    )
    .await;
    check(
        &fixture,
        "_http._udp.web.default.svc.cluster.local.",
        RecordType::SRV,
        expect![[r#"
        NXDomain authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    check(
        &fixture,
        "_tcp.web.default.svc.cluster.local.",
        RecordType::SRV,
        expect![[r#"
            NXDomain authoritative
            authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
}

#[tokio::test]
async fn serves_ptr_records() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "7.0.96.10.in-addr.arpa.",
        RecordType::PTR,
        expect![[r#"
        NoError authoritative
        7.0.96.10.in-addr.arpa. 30 PTR web.default.svc.cluster.local."#]],
    )
    .await;
    check(
        &fixture,
        "5.0.244.10.in-addr.arpa.",
        RecordType::PTR,
        expect![[r#"
        NoError authoritative
        5.0.244.10.in-addr.arpa. 30 PTR 10-244-0-5.web.default.svc.cluster.local.
        5.0.244.10.in-addr.arpa. 30 PTR db-0.db.default.svc.cluster.local."#]],
    )
    .await;
    let v6 = "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa.";
    check(&fixture, v6, RecordType::PTR, expect![[r#"
        NoError authoritative
        7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa. 30 PTR web.default.svc.cluster.local."#]]).await;
    check(
        &fixture,
        "1.2.0.192.in-addr.arpa.",
        RecordType::PTR,
        expect![[r#"
            NXDomain
            authority . 30 SOA . . 1 1 1 1 900"#]],
    )
    .await;
}

#[tokio::test]
async fn external_names_are_aliases() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    for (name, kind, code) in [
        ("outside", RecordType::SRV, ResponseCode::NoError),
        ("outside", RecordType::TXT, ResponseCode::NoError),
        ("_http._tcp.outside", RecordType::A, ResponseCode::NXDomain),
    ] {
        let response = fixture.resolve(&format!("{name}.default.svc.cluster.local."), kind).await;
        assert_eq!((response.metadata.response_code, response.answers.len()), (code, 0), "{name} {kind}");
    }

    check(
        &fixture,
        "alias.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        alias.default.svc.cluster.local. 30 CNAME web.default.svc.cluster.local.
        web.default.svc.cluster.local. 30 A 10.96.0.7"#]],
    )
    .await;
    check(
        &fixture,
        "outside.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
            NoError authoritative
            outside.default.svc.cluster.local. 30 CNAME www.example.com.
            www.example.com. 30 A 192.0.2.1"#]],
    )
    .await;
    check(
        &fixture,
        "outside.default.svc.cluster.local.",
        RecordType::CNAME,
        expect![[r#"
        NoError authoritative
        outside.default.svc.cluster.local. 30 CNAME www.example.com."#]],
    )
    .await;
    check(
        &fixture,
        "address.default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NXDomain authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
}

#[tokio::test]
async fn serves_zone_metadata() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "cluster.local.",
        RecordType::SOA,
        expect![[r#"
        NoError authoritative
        cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    check(
        &fixture,
        "cluster.local.",
        RecordType::NS,
        expect![[r#"
        NoError authoritative
        cluster.local. 30 NS ns.dns.cluster.local."#]],
    )
    .await;
    check(
        &fixture,
        "dns-version.cluster.local.",
        RecordType::TXT,
        expect![[r#"
        NoError authoritative
        dns-version.cluster.local. 30 TXT 1.1.0"#]],
    )
    .await;
    check(
        &fixture,
        "svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    check(
        &fixture,
        "default.svc.cluster.local.",
        RecordType::A,
        expect![[r#"
        NoError authoritative
        authority cluster.local. 30 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 30"#]],
    )
    .await;
    for missing in
        ["x.cluster.local.", "x.svc.cluster.local.", "x.default.svc.cluster.local.", "a.b.c.d.e.svc.cluster.local."]
    {
        let response = fixture.resolve(missing, RecordType::A).await;
        assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{missing}");
    }
}

#[tokio::test]
async fn index_changes_are_visible_immediately() {
    let fixture = Fixture::new().await;
    let address = |fixture: Fixture| async move {
        let response = fixture.resolve("web.default.svc.cluster.local.", RecordType::A).await;
        (text(&response).replace('\n', " "), fixture)
    };
    let (before, fixture) = address(fixture).await;
    assert_eq!(before, "ServFail", "SERVFAIL until the index is complete");
    fill(&fixture.server);
    fixture.server.update(|index| {
        index.set_service("default", "web", Some(&service("web", json!({"clusterIP": "10.96.0.8"})).1));
    });
    let (after, fixture) = address(fixture).await;
    assert_eq!(after, "NoError authoritative web.default.svc.cluster.local. 30 A 10.96.0.8");
    fixture.server.update(|index| index.set_service("default", "web", None));
    let (deleted, fixture) = address(fixture).await;
    assert!(deleted.starts_with("NXDomain authoritative authority cluster.local. 30 SOA"), "{deleted}");
    let old = fixture.resolve("7.0.96.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(old.metadata.response_code, ResponseCode::NXDomain);
}

#[tokio::test]
async fn caches_and_coalesces_forwarded_queries() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    check(
        &fixture,
        "www.example.com.",
        RecordType::A,
        expect![[r#"
            NoError
            www.example.com. 30 A 192.0.2.1"#]],
    )
    .await;
    fixture.resolve("WWW.example.com.", RecordType::A).await;
    assert_eq!(fixture.upstream_queries.load(Ordering::SeqCst), 1, "the second query is served from the cache");
    fixture.resolve("missing.example.com.", RecordType::A).await;
    check(
        &fixture,
        "missing.example.com.",
        RecordType::A,
        expect![[r#"
            NXDomain
            authority . 30 SOA . . 1 1 1 1 900"#]],
    )
    .await;
    assert_eq!(fixture.upstream_queries.load(Ordering::SeqCst), 2, "NXDOMAIN is cached too");
    let (a, b, c) = tokio::join!(
        fixture.resolve("slow.example.com.", RecordType::A),
        fixture.resolve("slow.example.com.", RecordType::A),
        fixture.resolve("slow.example.com.", RecordType::A),
    );
    for response in [a, b, c] {
        assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    }
    assert_eq!(fixture.upstream_queries.load(Ordering::SeqCst), 4, "two attempts for all three");
}

#[tokio::test]
async fn a_name_below_a_search_domain_is_missing_without_an_upstream_query() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    for kind in [RecordType::A, RecordType::CNAME, RecordType::MX] {
        let response = fixture.resolve("www.example.com.default.svc.cluster.local.", kind).await;
        assert_eq!((response.metadata.response_code, response.answers.len()), (ResponseCode::NXDomain, 0));
    }
    assert_eq!(fixture.upstream_queries.load(Ordering::SeqCst), 0);

    let metrics = fixture.server.metrics();
    for line in [
        r#"coredns_dns_requests_total{server="dns://:53",zone=".",view="",proto="udp",family="1",type="A"} 1"#,
        r#"coredns_dns_responses_total{server="dns://:53",zone=".",view="",rcode="NXDOMAIN"} 3"#,
        r#"coredns_dns_request_duration_seconds_count{server="dns://:53",zone=".",view=""} 3"#,
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}\n{metrics}");
    }
}

#[tokio::test]
async fn a_client_that_asks_learns_that_the_upstream_server_has_validated() {
    let fixture = Fixture::new().await;
    for (authentic_data, dnssec_ok) in [(false, false), (true, false), (false, true), (false, false)] {
        let mut message = query("www.example.com.", RecordType::A);
        message.metadata.authentic_data = authentic_data;
        message.edns.insert(Edns::new()).set_dnssec_ok(dnssec_ok);
        let response = udp_exchange(fixture.address, &message.to_vec().expect("a query")).await;
        let response = Message::from_vec(&response).expect("a response");
        assert_eq!(response.metadata.authentic_data, authentic_data || dnssec_ok);
    }
}

#[tokio::test]
async fn srv_records_fill_the_size_that_the_client_accepts() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let set_endpoints = |count: u32| {
        let endpoint = |index: u32| json!({"addresses": [Ipv4Addr::from(0x0af4_0000 + index)]});
        let endpoints = slice("db", (0..count).map(endpoint).collect());
        fixture.server.update(|index| index.set_slice(None, Some(&endpoints)));
    };
    let mut message = query("_http._tcp.db.default.svc.cluster.local.", RecordType::SRV);
    let plain = message.to_vec().expect("a query");
    message.edns.insert(Edns::new()).set_max_payload(8192);

    set_endpoints(80);
    let response = udp_exchange(fixture.address, &message.to_vec().expect("a query")).await;
    let response = Message::from_vec(&response).expect("a response");
    assert_eq!((response.answers.len(), response.additionals.len(), response.metadata.truncation), (80, 80, false));

    set_endpoints(900);
    let mut stream = TcpStream::connect(fixture.address).await.expect("a connection");
    let response = tcp_exchange(&mut stream, &plain).await;
    let mut decoder = BinDecoder::new(&response);
    assert_eq!(Message::read(&mut decoder).expect("a response").answers.len(), 900);
    assert!(decoder.is_empty(), "trailing bytes");
}

#[tokio::test]
async fn the_full_name_of_a_service_needs_no_upstream_server() {
    let conf = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&conf, "search corp.test\n").expect("written");
    let fixture = Fixture::with(Upstreams::ResolvConf(conf.path().into()), Arc::default()).await;
    fill(&fixture.server);

    for (name, code) in [
        ("web.default.svc.cluster.local.other.test.", ResponseCode::ServFail),
        ("web.cluster.local.corp.test.", ResponseCode::ServFail),
        ("web.default.svc.cluster.local.Corp.test.", ResponseCode::NXDomain),
    ] {
        assert_eq!(fixture.resolve(name, RecordType::A).await.metadata.response_code, code, "{name}");
    }
}

#[tokio::test]
async fn outside_names_fail_without_upstreams() {
    let (_, _, own) = pair().await;
    let fixture = Fixture::with(Upstreams::Fixed(Vec::new()), Arc::default()).await;
    fill(&fixture.server);
    assert_eq!(fixture.resolve("www.example.com.", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
    // The same when the only upstream is the server itself.
    let looped = Config { listen: vec![own], upstreams: Upstreams::Fixed(vec![own]), ..Config::default() };
    let server = Server::new(&looped).expect("a server");
    let udp = UdpSocket::bind(own).await.expect("the port");
    tokio::spawn(server.serve_udp(udp));
    let response = udp_exchange(own, &query("www.example.com.", RecordType::A).to_vec().expect("a query")).await;
    assert_eq!(Message::from_vec(&response).expect("a response").metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn long_responses_are_truncated_only_over_udp() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let endpoints: Vec<coracle_json::Value> =
        (1..=200).map(|i| json!({"addresses": [format!("10.244.3.{i}")]})).collect();
    let many = service("many", json!({"clusterIP": "None"})).1;
    fixture.server.update(|index| {
        index.set_service("default", "many", Some(&many));
        index.set_slice(None, Some(&slice("many", json!(endpoints))));
    });
    let name = "many.default.svc.cluster.local.";
    let plain = query(name, RecordType::A).to_vec().expect("a query");
    let bytes = udp_exchange(fixture.address, &plain).await;
    let response = Message::from_vec(&bytes).expect("a response");
    assert!(bytes.len() <= 512 && response.metadata.truncation && !response.answers.is_empty());
    let mut with_edns = query(name, RecordType::A);
    let mut edns = Edns::new();
    edns.set_max_payload(2048);
    with_edns.set_edns(edns);
    let with_edns = with_edns.to_vec().expect("a query");
    let bytes = udp_exchange(fixture.address, &with_edns).await;
    let response = Message::from_vec(&bytes).expect("a response");
    assert!(bytes.len() <= 2048 && bytes.len() > 2032 && response.metadata.truncation);
    assert_eq!(response.edns.map(|edns| edns.max_payload()), Some(2048));
    let mut stream = TcpStream::connect(fixture.address).await.expect("a connection");
    for _ in 0..2 {
        let response = Message::from_vec(&tcp_exchange(&mut stream, &plain).await).expect("a response");
        assert_eq!((response.answers.len(), response.metadata.truncation), (200, false));
    }
    let forwarded = query("many.example.com.", RecordType::A).to_vec().expect("a query");
    let response = Message::from_vec(&tcp_exchange(&mut stream, &forwarded).await).expect("a response");
    assert_eq!(response.answers.len(), 100, "the upstream query was retried over TCP");
    let response = Message::from_vec(&udp_exchange(fixture.address, &forwarded).await).expect("a response");
    assert_eq!((response.answers.len(), response.metadata.truncation), (29, true));
}

/// A user who can create Services must not be able to stall the server.
#[tokio::test]
async fn serves_services_with_thousands_of_ports() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let port = |number: u32| json!({"name": format!("p{number}"), "port": number, "protocol": "TCP"});
    let ports: Vec<coracle_json::Value> = (1..=20_000).map(port).collect();
    let endpoints: Vec<coracle_json::Value> =
        (1..=200).map(|i| json!({"addresses": [format!("10.244.3.{i}")]})).collect();
    let mut endpoints = slice("headless", json!(endpoints));
    endpoints.ports = coracle_json::from_value(json!(ports)).expect("ports");
    let services = [
        service("many", json!({"clusterIP": "10.96.0.9", "ports": ports})),
        service("headless", json!({"clusterIP": "None", "ports": ports})),
    ];
    fixture.server.update(|index| {
        services.iter().for_each(|(name, service)| index.set_service("default", name, Some(service)));
        index.set_slice(None, Some(&endpoints));
    });
    for name in ["many", "headless"] {
        let response = fixture.resolve(&format!("{name}.default.svc.cluster.local."), RecordType::SRV).await;
        assert!(response.metadata.truncation && !response.answers.is_empty(), "{name}");
    }
    let one = fixture.resolve("_p20000._tcp.many.default.svc.cluster.local.", RecordType::SRV).await;
    assert_eq!(one.answers.len(), 1);
}

#[tokio::test]
async fn rotates_addresses() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let mut first = std::collections::BTreeSet::new();
    for _ in 0..4 {
        let response = fixture.resolve("db.default.svc.cluster.local.", RecordType::A).await;
        first.insert(response.answers[0].data.to_string());
    }
    assert_eq!(first.len(), 2);
}

#[tokio::test]
async fn rejects_unsupported_queries() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let code = |message: Message| {
        let address = fixture.address;
        async move {
            let response = udp_exchange(address, &message.to_vec().expect("a message")).await;
            Message::from_vec(&response).expect("a response").metadata.response_code
        }
    };
    let mut chaos = query("version.bind.", RecordType::TXT);
    chaos.queries[0].query_class = DNSClass::CH;
    assert_eq!(code(chaos).await, ResponseCode::Refused);
    assert_eq!(code(query("cluster.local.", RecordType::AXFR)).await, ResponseCode::Refused);
    let mut update = query("cluster.local.", RecordType::A);
    update.metadata.op_code = OpCode::Notify;
    assert_eq!(code(update).await, ResponseCode::NotImp);
    let mut none = query("cluster.local.", RecordType::A);
    none.queries.clear();
    assert_eq!(code(none).await, ResponseCode::FormErr);
    let mut edns = Edns::new();
    edns.set_version(1);
    let mut newer = query("cluster.local.", RecordType::A);
    newer.set_edns(edns);
    assert_eq!(u16::from(code(newer).await), 16, "BADVERS");
}

/// After every prefix of a query, every single-byte mutation and random noise, the server still answers.
#[tokio::test]
async fn survives_malformed_packets() {
    let fixture = Fixture::new().await;
    fill(&fixture.server);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let good = query("web.default.svc.cluster.local.", RecordType::A).to_vec().expect("a query");
    let mut packets: Vec<Vec<u8>> = (0..good.len()).map(|end| good[..end].to_vec()).collect();
    for position in 0..good.len() {
        for value in [0x00, 0x3f, 0x40, 0x80, 0xc0, 0xff] {
            let mut packet = good.clone();
            packet[position] = value;
            packets.push(packet);
        }
    }
    let mut seed = 0x2545_f491_4f6c_dd1d_u64;
    for length in (0..600).step_by(3) {
        let noise = (0..length).map(|_| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as u8
        });
        packets.push(noise.collect());
    }
    // A name that points at itself.
    let mut looping = good[..12].to_vec();
    looping.extend([0xc0, 12, 0, 1, 0, 1]);
    packets.push(looping);
    for packet in packets {
        socket.send_to(&packet, fixture.address).await.expect("sent");
        let mut stream = TcpStream::connect(fixture.address).await.expect("a connection");
        // The server may close the connection early.
        let _ = stream.write_u16(packet.len() as u16).await;
        let _ = stream.write_all(&packet).await;
    }
    let response = fixture.resolve("web.default.svc.cluster.local.", RecordType::A).await;
    assert_eq!(response.answers.len(), 1);
}

#[tokio::test]
async fn queries_that_get_no_useful_response_are_reported() {
    // It passes on an error, as a server does that forwards back to cluster DNS.
    let (udp, _tcp, failing) = pair().await;
    tokio::spawn(async move {
        let mut message = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut message).await {
            message[2..4].copy_from_slice(&[0x81, 0x82]);
            udp.send_to(&message[..length], client).await.expect("sent");
        }
    });

    let itself = (Ipv4Addr::LOCALHOST, 53).into();
    for (upstream, reason) in [(failing, "fail or do not respond"), (itself, "only name server is cluster DNS")] {
        let fixture = Fixture::with(Upstreams::Fixed(vec![upstream]), Arc::default()).await;
        for name in ["a.test.", "b.test.", "c.test."] {
            fixture.resolve(name, RecordType::A).await;
        }
        let reasons = fixture.server.upstream_failures();
        assert!(matches!(&reasons[..], [only] if only.contains(reason)), "{reasons:?}");
    }
}
