//! Lookups against mock servers on loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

/// What a mock server has received.
struct Request {
    message: Vec<u8>,
    tcp: bool,
}

impl Request {
    fn has_edns(&self) -> bool {
        self.message[11] == 1
    }

    /// Header and question.
    fn head(&self) -> &[u8] {
        &self.message[..self.message.len() - if self.has_edns() { 11 } else { 0 }]
    }

    fn is_aaaa(&self) -> bool {
        self.head().ends_with(&[0, 28, 0, 1])
    }

    fn reply(&self, code: ResponseCode) -> Vec<u8> {
        let mut response = self.head().to_vec();
        (response[2], response[3], response[11]) = (0x81, 0x80 | code.low(), 0);
        response
    }

    /// The address 192.0.2.`last`, or no record for AAAA.
    fn address(&self, last: u8) -> Vec<u8> {
        let mut response = self.reply(ResponseCode::NoError);
        if !self.is_aaaa() {
            response[7] = 1;
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, last]);
        }
        response
    }

    /// Cut in the middle of a record.
    fn truncated(&self) -> Vec<u8> {
        let mut response = self.address(0);
        response[2] |= 0x02;
        response.truncate(self.head().len() + 5);
        response
    }
}

type Handler = fn(&Request) -> Option<Vec<u8>>;

async fn server(handler: Handler) -> SocketAddr {
    slow_server(Duration::ZERO, handler).await
}

async fn slow_server(latency: Duration, handler: Handler) -> SocketAddr {
    let (udp, tcp, address) = loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = tcp.local_addr().unwrap();
        if let Ok(udp) = UdpSocket::bind(address).await {
            break (Arc::new(udp), tcp, address);
        }
    };
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, peer)) = udp.recv_from(&mut buffer).await {
            let Some(response) = handler(&Request { message: buffer[..length].to_vec(), tcp: false }) else { continue };
            let udp = udp.clone();
            tokio::spawn(async move {
                tokio::time::sleep(latency).await;
                udp.send_to(&response, peer).await
            });
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut message = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut message).await.unwrap();
            let Some(response) = handler(&Request { message, tcp: true }) else { continue };
            stream.write_u16(response.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    });
    address
}

fn conf(servers: &[SocketAddr], text: &str) -> ResolvConf {
    ResolvConf { nameservers: servers.iter().map(|server| (*server).into()).collect(), ..ResolvConf::parse(text) }
}

/// The first address of `a.test`, or the error.
async fn resolve(servers: &[SocketAddr], text: &str) -> String {
    let result = search(&Resolver::default(), &conf(servers, text), "a.test").await;
    result.map_or_else(|error| error.to_string(), |addresses| addresses[0].to_string())
}

#[tokio::test]
async fn only_the_third_server_is_alive() {
    let servers = [server(|_| None).await, server(|_| None).await, server(|request| Some(request.address(3))).await];
    // Waiting out the timeouts in turn would take a minute.
    let lookup = tokio::time::timeout(Duration::from_secs(25), resolve(&servers, "options timeout:30"));
    assert_eq!(lookup.await.unwrap(), "192.0.2.3");
}

#[tokio::test]
async fn nxdomain_does_not_wait_out_a_dead_server() {
    let servers = [server(|_| None).await, server(|request| Some(request.reply(ResponseCode::NXDomain))).await];
    let lookup = tokio::time::timeout(Duration::from_secs(25), resolve(&servers, "options timeout:30"));
    assert_eq!(lookup.await.unwrap(), "lookup a.test: no such host");
}

#[tokio::test]
async fn fails_over_on_error_responses() {
    let failing: [Handler; 4] = [
        |request| Some(request.reply(ResponseCode::ServFail)),
        |request| Some(request.reply(ResponseCode::Refused)[..12].to_vec()),
        |request| Some(request.reply(ResponseCode::NotImp)),
        |request| {
            let mut referral = request.reply(ResponseCode::NoError);
            referral[3] = 0;
            Some(referral)
        },
    ];
    let working = server(|request| Some(request.address(2))).await;
    for handler in failing {
        assert_eq!(resolve(&[server(handler).await, working], "").await, "192.0.2.2");
    }
    assert_eq!(resolve(&[server(failing[0]).await], "").await, "lookup a.test: server misbehaving (code 2)");
}

#[tokio::test]
async fn waits_for_a_slow_server() {
    let slow = slow_server(Duration::from_secs(4), |request| Some(request.address(1))).await;
    assert_eq!(resolve(&[slow], "").await, "192.0.2.1");
}

#[tokio::test]
async fn slow_preferred_server_wins_over_nxdomain() {
    let internal = slow_server(Duration::from_secs(1), |request| Some(request.address(1))).await;
    let public = server(|request| Some(request.reply(ResponseCode::NXDomain))).await;
    assert_eq!(resolve(&[internal, public], "").await, "192.0.2.1");
}

#[tokio::test]
async fn reports_a_timeout() {
    let dead = server(|_| None).await;
    assert_eq!(
        resolve(&[dead], "options timeout:1 attempts:1").await,
        format!("lookup a.test: on {dead}: i/o timeout")
    );
}

#[tokio::test]
async fn copes_with_limited_servers() {
    let cases: [(&str, &str, Handler); 6] = [
        ("rejects EDNS", "options edns0", |request| {
            Some(if request.has_edns() {
                request.reply(ResponseCode::FormErr)[..12].to_vec()
            } else {
                request.address(1)
            })
        }),
        ("drops EDNS", "options edns0 attempts:1", |request| (!request.has_edns()).then(|| request.address(1))),
        ("truncates", "", |request| Some(if request.tcp { request.address(1) } else { request.truncated() })),
        ("has no TCP", "", |request| {
            (!request.tcp).then(|| if request.has_edns() { request.address(1) } else { request.truncated() })
        }),
        ("has only TCP", "options use-vc", |request| request.tcp.then(|| request.address(1))),
        ("drops AAAA", "", |request| (!request.is_aaaa()).then(|| request.address(1))),
    ];
    for (case, options, handler) in cases {
        assert_eq!(resolve(&[server(handler).await], options).await, "192.0.2.1", "{case}");
    }
}

#[tokio::test]
async fn rotate_spreads_queries() {
    let servers = [server(|request| Some(request.address(1))).await, server(|request| Some(request.address(2))).await];
    let resolver = Resolver::default();
    let conf = conf(&servers, "options rotate");
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..10 {
        seen.extend(addresses(&resolver, &conf, "a.test", RecordType::A).await.unwrap());
    }
    assert_eq!(seen.len(), 2);
}

#[test]
fn candidates_follow_ndots() {
    let conf = ResolvConf::parse("nameserver 192.0.2.1\nsearch a.test b.test.\noptions ndots:2 edns0\n");
    assert_eq!(candidates("x.y", &conf), ["x.y.a.test", "x.y.b.test", "x.y"]);
    assert_eq!(candidates("x.y.z", &conf), ["x.y.z", "x.y.z.a.test", "x.y.z.b.test"]);
    assert_eq!(candidates("x.", &conf), ["x"]);
}

#[test]
fn reads_hosts_files() {
    let addresses = hosts_entries("127.0.0.1 localhost\n192.0.2.7 A.test b # c\n", "a.test.");
    assert_eq!(addresses, [IpAddr::from([192, 0, 2, 7])]);
    assert!(hosts_entries("192.0.2.7 a # c\n", "c").is_empty());
}

#[tokio::test]
async fn addresses_resolve_to_themselves() {
    assert_eq!(lookup("[::1]").await.unwrap(), [IpAddr::from(Ipv6Addr::LOCALHOST)]);
    assert_eq!(lookup("192.0.2.1").await.unwrap(), [IpAddr::from([192, 0, 2, 1])]);
}
