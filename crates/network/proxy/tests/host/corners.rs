//! Scenarios in which a connection could hang or break: loopback, stray segments and gaps in the rules.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use coracle_host_net::{HostNet as _, Kernel, RulesetEvent};
use coracle_json::json;
use coracle_nft::{Change, Family};
use coracle_proxy::{Mode, Rules};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{Fixture, HOST, OUTSIDE, http, service, set, slice};

const TIMEOUT: Duration = Duration::from_secs(20);
const SOCK_RAW: i32 = 3;

pub fn a_node_port_works_or_refuses_at_once(fixture: &Fixture) {
    let web = |policy: &str| service("web", "10.96.0.1", json!({"type": "NodePort", "externalTrafficPolicy": policy}));
    let at_node = format!("{HOST}:30080");
    fixture.outside.serve_tcp(80, "far");
    let mut far = slice("web", http(), &[]);
    far["endpoints"] = json!([{"addresses": [OUTSIDE], "nodeName": "node-2"}]);
    for policy in ["Cluster", "Local"] {
        fixture.proxy(vec![(web(policy), vec![far.clone()])]);
        assert_eq!(fixture.host.call_tcp(&at_node), format!("far {HOST}"), "{policy}");
        assert_eq!(fixture.host.call_tcp("127.0.0.1:30080"), "ConnectionRefused", "{policy}");
    }

    let listeners = ["127.0.0.1:30080", "10.244.0.1:30080"];
    let _listeners = fixture.host.run(move || listeners.map(|at| TcpListener::bind(at).expect("a free port")));
    fixture.proxy(vec![(web("Cluster"), vec![slice("web", http(), &[0])])]);
    assert_eq!(fixture.outside.call_tcp(&at_node), "pod0 10.244.0.1");
    assert_eq!(fixture.host.call_tcp("127.0.0.2:30080"), "pod0 10.244.0.1");

    // Without endpoints, only a program of the host can accept.
    fixture.proxy(vec![(web("Cluster"), Vec::new())]);
    assert_eq!(fixture.outside.call_tcp(&at_node), "ConnectionRefused");
    for at in listeners {
        fixture.host.run(move || TcpStream::connect_timeout(&at.parse().expect("an address"), TIMEOUT)).expect(at);
    }
}

pub fn a_stray_segment_resets_no_connection(fixture: &Fixture) {
    let endpoints = slice("web", json!({"name": "http", "port": 81}), &[0]);
    fixture.proxy(vec![(service("web", "10.96.0.1", json!({})), vec![endpoints])]);
    let listener = fixture.pods[0].run(|| TcpListener::bind("0.0.0.0:81").expect("a free port"));
    let raw = fixture.pods[0].run(|| Socket::new(Domain::IPV4, Type::from(SOCK_RAW), Some(Protocol::TCP)));
    let raw = UdpSocket::from(raw.expect("a raw socket"));
    let mut client = fixture.pods[1].run(|| TcpStream::connect("10.96.0.1:8000").expect("a connection"));
    let (mut server, peer) = listener.accept().expect("a connection");
    client.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    server.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    raw.set_read_timeout(Some(TIMEOUT)).expect("a timeout");

    client.write_all(b"hello").expect("sent");
    server.read_exact(&mut [0; 5]).expect("received");
    let mut packet = [0; 200];
    loop {
        let size = raw.recv(&mut packet).expect("a packet");
        if packet[..size].ends_with(b"hello") {
            break;
        }
    }
    raw.send_to(&reply_beyond_the_window(&packet), (peer.ip(), 0)).expect("sent");

    for _ in 0..2 {
        server.write_all(b"?").expect("the connection goes on");
        client.read_exact(&mut [0]).expect("the connection goes on");
        client.write_all(b"!").expect("the connection goes on");
        server.read_exact(&mut [0]).expect("the connection goes on");
    }
}

/// Returns a TCP segment that answers an IPv4 packet with five bytes of data.
fn reply_beyond_the_window(packet: &[u8]) -> Vec<u8> {
    let number = |at: usize| u32::from_be_bytes(packet[at..at + 4].try_into().expect("four bytes"));
    let sequence = number(28).wrapping_add(5_000_000).to_be_bytes();
    let acknowledged = number(24).wrapping_add(5).to_be_bytes();
    let flags_and_window = [0x50, 0x18, 1, 0, 0, 0, 0, 0];
    let mut segment = [&packet[22..24], &packet[20..22], &sequence, &acknowledged, &flags_and_window, b"late"].concat();

    let summed = [&packet[12..20], &[0, 6, 0, 24], &segment].concat();
    let sum: u32 = summed.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
    let checksum = (0xffff - sum % 0xffff) as u16;
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
    segment
}

pub fn udp_flows_are_translated_after_a_repair(fixture: &Fixture) {
    let config = fixture.config.clone();
    fixture.host.block_on(async move || {
        let kernel = Arc::new(Kernel::new().expect("netlink"));
        let mut rules = Rules::new(&config, kernel.clone());
        let ports = json!([{"name": "dns", "port": 53, "protocol": "UDP", "nodePort": 30053}]);
        let endpoints = slice("dns", json!({"name": "dns", "port": 53, "protocol": "UDP"}), &[0]);
        set(&mut rules, vec![(service("dns", "10.96.0.10", json!({"ports": ports})), vec![endpoints])], &[]);
        rules.sync().await.expect("sync");

        if config.mode == Mode::Iptables {
            crate::modes::sh("iptables -t nat -F");
        } else {
            kernel.apply(Family::Ip, &config.table, &[Change::DeleteTable]).await.expect("deleted");
        }
        let socket = UdpSocket::bind("0.0.0.0:5353").expect("a free port");
        socket.send_to(b"?", "127.0.0.1:30053").expect("sent");
        rules.repair(&RulesetEvent::Unknown).await.expect("repair");
    });
    assert_eq!(fixture.host.call_udp("127.0.0.1:30053", 5353), "pod0 10.244.0.1", "from the same port");
}
