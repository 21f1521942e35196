//! The targets for what other machines and pods send: BGP, tunnels and DNS. And for the rules of the host's firewall.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_bgp::{Config, PeerConfig, Speaker};
use coracle_host_net::PortAccess;
use coracle_json::json;

use crate::corpus::bgp_open;

const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
const OWN_AS: u32 = 64512;

/// It opens port 80 and not port 22.
pub(crate) const FIREWALL_SEED: &str = r#"-P INPUT DROP
-N web
-N rest
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT ! -i cni+ -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN -m comment --comment "a \"b\"" -j web
-A INPUT -g rest
-A web -s 127.0.0.0/8 -j RETURN
-A web -p tcp -m multiport --dports 80,8000:8080 -j ACCEPT
-A rest -m limit --limit 3/min -j LOG --log-prefix "[drop] "
"#;

/// Passes the input to a speaker as a stream, and as the body of an OPEN and of an UPDATE, from an internal and an
/// external peer.
pub fn bgp(data: &[u8]) {
    let message = |kind: u8, body: &[u8]| {
        let length = u16::try_from(19 + body.len()).unwrap_or(u16::MAX);
        [&[0xff; 16][..], &length.to_be_bytes(), &[kind], body].concat()
    };
    for as_number in [OWN_AS, OWN_AS + 1] {
        let established = [message(1, &bgp_open(as_number)), message(4, &[])].concat();
        let streams = [
            [message(1, data), message(4, &[])],
            [established.clone(), message(2, data)],
            [established, data.to_vec()],
        ];
        for (stream, piece_bytes) in streams.into_iter().zip([usize::MAX, usize::MAX, 7]) {
            let routes = bgp_routes(as_number, &stream.concat(), piece_bytes);
            assert!(
                routes.iter().all(|route| route.starts_with("10.") || route.starts_with("fd")),
                "accepted {routes:?}"
            );
        }
    }
}

/// Returns the prefixes that a speaker learns from what its peer sends.
#[must_use]
pub fn bgp_routes(as_number: u32, stream: &[u8], piece_bytes: usize) -> Vec<String> {
    let net = |text: &str| text.parse().expect("a CIDR");
    let config = Config {
        as_number: OWN_AS,
        router_id: Ipv4Addr::new(192, 0, 2, 1),
        reflector: true,
        networks: vec![net("10.0.1.0/24")],
        next_hops: vec![Ipv4Addr::new(192, 0, 2, 1).into()],
        accepted: [net("10.0.0.0/8"), net("fd00::/8")].into(),
        whole: Default::default(),
        origins: Default::default(),
        peers: [(PEER, PeerConfig { as_number, port: 179 })].into(),
    };
    let now = Instant::now();
    let mut speaker = Speaker::new(config, false, now);
    let connection = speaker.accepted(PEER, now).expect("the peer is configured");
    for piece in stream.chunks(piece_bytes) {
        speaker.received(connection, piece, now);
        speaker.poll(now);
    }
    let routes = speaker.routes().keys().map(ToString::to_string).collect();
    speaker.poll(now + Duration::from_secs(10_000));
    routes
}

/// Passes a packet to the tunnels in user space: as a datagram from outside, and through a session from a peer.
pub fn tunnel(data: &[u8]) {
    for packet in coracle_network::overlay::internals::deliveries(data) {
        let is_from_peer = packet[0] >> 4 == 4 && packet[12..15] == [10, 0, 1];
        assert!(is_from_peer && data.starts_with(&packet), "delivered {packet:?}");
    }
}

/// Answers a query from the cluster's records.
pub fn dns(data: &[u8]) {
    let Some(response) = dns_response(data) else { return };
    // Only an OPT record, which is an additional one, offers more than 512 bytes.
    let bytes_max = if data[10..12] == [0, 0] { 512 } else { 65_507 };
    assert!((12..=bytes_max).contains(&response.len()), "a response of {} bytes", response.len());
    assert!(response[..2] == data[..2] && response[2] & 0x80 != 0, "not a response to this query");
    assert_eq!(dns_response(&response), None, "two servers would answer each other for ever");
}

/// Returns what a server with a few Services answers over UDP, without asking another.
#[must_use]
pub fn dns_response(query: &[u8]) -> Option<Vec<u8>> {
    static SERVER: LazyLock<Arc<coracle_dns::Server>> = LazyLock::new(dns_server);
    SERVER.answer_locally(query, PEER)
}

/// Returns what the input, as the output of `iptables -S`, does with connections to the ports 80 and 22.
#[must_use]
pub fn firewall(data: &[u8]) -> [PortAccess; 2] {
    [80, 22].map(|port| coracle_host_net::internals::listing_access(&String::from_utf8_lossy(data), port))
}

/// Returns the same for the input as the expressions of a rule of nftables.
#[must_use]
pub fn nftables(data: &[u8]) -> [PortAccess; 2] {
    [80, 22].map(|port| coracle_host_net::internals::rule_access(data, port))
}

fn dns_server() -> Arc<coracle_dns::Server> {
    let config = coracle_dns::Config { upstreams: coracle_dns::Upstreams::Fixed(Vec::new()), ..Default::default() };
    let server = coracle_dns::Server::new(&config).expect("the default domain");
    let ports = json!([{"name": "http", "port": 80, "protocol": "TCP"}]);
    let endpoints: Vec<_> = (1..100).map(|host| json!({"addresses": [format!("10.0.1.{host}")]})).collect();
    let slice = json!({"metadata": {"name": "all", "namespace": "a", "labels": {"kubernetes.io/service-name": "all"}},
        "addressType": "IPv4", "ports": ports.clone(), "endpoints": endpoints});
    server.update(|index| {
        index.set_namespace("a", true);
        for (name, spec) in [
            ("web", json!({"clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.5", "fd00::5"], "ports": ports.clone()})),
            ("all", json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": ports.clone()})),
            ("loop", json!({"type": "ExternalName", "externalName": "loop.a.svc.cluster.local"})),
        ] {
            let service = Service::from_value(&json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec}));
            index.set_service("a", name, Some(&service.expect("a Service")));
        }
        index.set_slice(None, Some(&EndpointSlice::from_value(&slice).expect("an EndpointSlice")));
    });
    server.set_complete();
    server
}
