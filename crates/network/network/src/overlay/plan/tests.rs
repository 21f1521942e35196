//! Tests of the planner.

use expect_test::{Expect, expect};

use super::*;
use crate::overlay::nodes::Published;

fn node(name: &str, address: &str, cidr: &str, backend: Backend) -> NodeInfo {
    let address: IpAddr = address.parse().expect("an address");
    let family = Family::of(address);
    let published = Published {
        backend: Some(backend.to_string()),
        addresses: [(family, address)].into(),
        vteps: [(family, (VNI, [2, 0, 0, 0, 0, name.as_bytes()[0]]))].into(),
        public_key: Some([name.as_bytes()[0]; 32]),
        ..Published::default()
    };
    NodeInfo {
        name: name.to_owned(),
        addresses: vec![address],
        pod_cidrs: vec![net(cidr)],
        published,
        ..NodeInfo::default()
    }
}

fn net(text: &str) -> IpNet {
    text.parse().expect("a CIDR")
}

fn route(cidr: &str, gateway: &str, device: &str) -> RouteEntry {
    RouteEntry { net: net(cidr), gateway: gateway.parse().ok(), device: device.to_owned(), onlink: false }
}

/// Node `b` is on the local link and `c` is behind a router.
fn near_and_far(backend: Backend) -> Vec<NodeInfo> {
    vec![node("b", "192.0.2.2", "10.244.2.0/24", backend), node("c", "198.51.100.3", "10.244.3.0/24", backend)]
}

fn check(backend: Backend, cross_subnet: bool, peers: &[NodeInfo], expected: &Expect) {
    let foreign = vec![
        route("0.0.0.0/0", "192.0.2.254", "eth0"),
        route("192.0.2.0/24", "", "eth0"),
        route("10.244.9.0/24", "", "docker0"),
    ];
    let learned = peers.iter().filter(|_| backend.uses_bgp()).map(|peer| (peer.pod_cidrs[0], peer.addresses[0]));
    let plan = plan(&Inputs {
        prefers_ipv4: false,
        config: &Config { node_name: "a".to_owned(), backend, cross_subnet, ..Config::default() },
        names: &Names::of(&crate::Config::default()),
        local: &node("a", "192.0.2.1", "10.244.1.0/24", backend),
        pod_cidrs: &[net("10.244.1.0/24")],
        peers: &peers.iter().collect::<Vec<_>>(),
        routes: &RouteTable { peers: Vec::new(), foreign },
        learned: &learned.collect(),
    });
    let mut lines: Vec<String> = plan.routes.values().map(RouteEntry::to_string).collect();
    for entries in plan.vxlan.values() {
        lines.extend(entries.neighbors.iter().map(|(hop, mac)| format!("{hop} is at {}", entries.fdb[mac])));
    }
    lines.extend(plan.endpoints.iter().map(|(cidr, endpoint)| format!("{cidr} is at {endpoint}")));
    lines.extend(plan.wireguard.values().map(|peer| format!("{:?} are at {}", peer.allowed, peer.endpoint)));
    lines.extend(plan.problems);
    expected.assert_eq(&lines.join("\n"));
}

#[test]
fn vxlan_tunnels_to_every_node() {
    let mut peers = near_and_far(Backend::Vxlan);
    peers[1].published.port = Some(8473);
    let expected = expect![[r#"
        10.244.2.0/24 via 10.244.2.0 dev coracle0-vx4 onlink
        10.244.3.0/24 via 10.244.3.0 dev coracle0-vx4 onlink
        10.244.2.0 is at 192.0.2.2:8472
        10.244.3.0 is at 198.51.100.3:8473"#]];
    check(Backend::Vxlan, false, &peers, &expected);
}

#[test]
fn cross_subnet_tunnels_only_beyond_the_link() {
    let expected = expect![[r#"
        10.244.2.0/24 via 192.0.2.2 dev eth0
        10.244.3.0/24 via 10.244.3.0 dev coracle0-vx4 onlink
        10.244.3.0 is at 198.51.100.3:8472"#]];
    check(Backend::Vxlan, true, &near_and_far(Backend::Vxlan), &expected);
}

#[test]
fn host_gw_needs_a_common_link_but_no_annotations() {
    let mut peers = near_and_far(Backend::HostGw);
    peers[0].published = Published::default();
    let expected = expect![[r#"
        10.244.2.0/24 via 192.0.2.2 dev eth0
        No route to the pods of node c (10.244.3.0/24): it has no address in a subnet of this node, which --network host-gw needs; use --network vxlan"#]];
    check(Backend::HostGw, false, &peers, &expected);
}

#[test]
fn udp_waits_for_the_peers_annotations() {
    let mut peers = near_and_far(Backend::Udp);
    peers[0].published = Published::default();
    let expected = expect![[r#"
        10.244.3.0/24 dev coracle0-tun
        10.244.3.0/24 is at 198.51.100.3:8285"#]];
    check(Backend::Udp, false, &peers, &expected);
}

#[test]
fn bgp_resolves_distant_next_hops() {
    let expected = expect![[r#"
        10.244.2.0/24 via 192.0.2.2 dev eth0
        10.244.3.0/24 via 192.0.2.254 dev eth0"#]];
    check(Backend::Bgp, false, &near_and_far(Backend::Bgp), &expected);
}

#[test]
fn ipip_tunnels_always_or_across_subnets() {
    let always = expect![[r#"
        10.244.2.0/24 via 192.0.2.2 dev coracle0-ip4 onlink
        10.244.3.0/24 via 198.51.100.3 dev coracle0-ip4 onlink"#]];
    check(Backend::Ipip, false, &near_and_far(Backend::Ipip), &always);
    let across = expect![[r#"
        10.244.2.0/24 via 192.0.2.2 dev eth0
        10.244.3.0/24 via 198.51.100.3 dev coracle0-ip4 onlink"#]];
    check(Backend::Ipip, true, &near_and_far(Backend::Ipip), &across);
}

#[test]
fn mesh_relays_pods_but_not_probes() {
    let mut peers = near_and_far(Backend::Mesh);
    peers[1].published.silent_nodes.insert("a".to_owned());
    let expected = expect![[r#"
        10.244.2.0/24 dev coracle0-wg
        10.244.3.0/24 dev coracle0-wg
        {10.244.2.0/24, 10.244.2.255/32, 10.244.3.0/24} are at 192.0.2.2:51820
        {10.244.3.255/32} are at 198.51.100.3:51820"#]];
    check(Backend::Mesh, false, &peers, &expected);
}

#[test]
fn unusable_nodes_do_not_affect_the_others() {
    let vxlan = |name, address, cidr| node(name, address, cidr, Backend::Vxlan);
    let peers = [
        vxlan("b", "192.0.2.2", "10.244.2.0/24"),
        vxlan("c", "192.0.2.3", "10.244.2.0/24"),
        vxlan("d", "192.0.2.4", "10.244.0.0/16"),
        vxlan("e", "192.0.2.5", "192.0.2.0/25"),
        vxlan("f", "192.0.2.6", "10.244.9.0/24"),
        vxlan("g", "2001:db8::7", "10.244.7.0/24"),
        node("h", "192.0.2.8", "10.244.8.0/24", Backend::Udp),
    ];
    let expected = expect![[r#"
        10.244.2.0/24 via 10.244.2.0 dev coracle0-vx4 onlink
        10.244.2.0 is at 192.0.2.2:8472
        No route to the pods of node c (10.244.2.0/24): another node has the same pod CIDR; delete one of them and join it again
        No route to the pods of node d (10.244.0.0/16): it overlaps this node's pod CIDR 10.244.1.0/24; delete one of the nodes and join it again
        No route to the pods of node e (192.0.2.0/25): it contains the node address 192.0.2.1; choose a pod network that is not in use
        No route to the pods of node f (10.244.9.0/24): this host has the route 10.244.9.0/24 dev docker0; delete that route, or choose a pod network that is not in use
        No route to the pods of node g (10.244.7.0/24): the two nodes have no address family in common; set --node-ip
        No route to the pods of node h (10.244.8.0/24): it uses the network backend "udp" and this node uses vxlan; use one for all"#]];
    check(Backend::Vxlan, false, &peers, &expected);
}

#[test]
fn names_a_node_whose_address_this_host_has_too() {
    let mut peers = near_and_far(Backend::Mesh);
    peers[1].is_behind_nat = true;
    let own = [peers[0].addresses[0], peers[1].addresses[0]];
    let problems = shared_addresses(&peers.iter().collect::<Vec<_>>(), &own);
    assert!(matches!(&problems[..], [only] if only.contains("192.0.2.2 of node b") && only.contains("--node-ip")));
}
