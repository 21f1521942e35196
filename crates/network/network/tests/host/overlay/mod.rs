//! Real traffic between the pods of several nodes, each a network namespace.

mod api;
mod bgp;
mod guest;
mod site;

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use coracle_host_net::lab::Namespace;
use coracle_json::json;
use coracle_network::overlay::Backend;
use site::{Cluster, Node, Switch, check, sh, wait, wait_connected};

/// Drops by default at every hook. Neighbor discovery and replies pass, as in any usable firewall.
const NFT_FIREWALL: &str = "for hook in input forward output; do
    nft add table inet host; nft add chain inet host $hook \"{ type filter hook $hook priority 0; policy drop; }\"
    nft add rule inet host $hook ct state established,related accept; nft add rule inet host $hook meta l4proto icmpv6 accept
done";

fn iptables_firewall(program: &str) -> String {
    format!(
        "for chain in INPUT FORWARD OUTPUT; do
             {program} -P $chain DROP; {program} -A $chain -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
         done"
    )
}

/// The life of a cluster whose hosts have three kinds of firewall.
fn lifecycle(cluster: &Cluster, pod_mtu: u32) {
    let firewalls = [NFT_FIREWALL, &iptables_firewall("iptables-nft"), &iptables_firewall("iptables-legacy -w")];
    lifecycle_behind(cluster, pod_mtu, firewalls);
}

fn lifecycle_behind(cluster: &Cluster, pod_mtu: u32, firewalls: [&str; 3]) {
    let switch = Switch::new();
    let hosts = [1, 2, 3].map(|number| switch.host(number));
    let before: Vec<String> =
        hosts.iter().zip(&firewalls).map(|(host, script)| host.sh(script) + &host.dump()).collect();
    let mut a = cluster.join(&hosts[0]);
    let alone = a.host.dump();
    let mut b = cluster.join(&hosts[1]);
    let mut c = cluster.join(&hosts[2]);
    wait_connected(&[&a, &b, &c]);
    if firewalls[1].contains("iptables-nft") {
        // Fails if iptables cannot parse the inserted rules.
        b.host.sh("iptables-nft -S");
    }

    a.wait_status("   yes, ");
    assert_eq!(a.host.sh("cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait"), "3600\n");

    // Hosts and the pods of other nodes reach each other.
    a.wait_reply(&a.host.netns, "10.244.2.2:80", "node2 10.244.1.1");
    c.host.netns.serve_tcp(81, "host");
    b.wait_reply(&b.pod, "10.244.3.1:81", "host 10.244.2.2");

    loopback_reaches_pods_through_a_tunnel(&a);

    // The pod on `a` predates the tunnel and has the larger MTU.
    transfer(&a, &b, 0);
    let new_pod = Namespace::new();
    a.add_pod("new", &new_pod);
    let link = sh(&new_pod, "ip link show eth0");
    assert!(link.contains(&format!("mtu {pod_mtu} ")), "{link}");

    let agent_forwards = !b.host.sh("ip link show type tun").is_empty();
    b.stop();
    if !agent_forwards {
        wait_connected(&[&a, &b]);
    }
    // The restarted agent removes the node that left meanwhile.
    c.reset();
    cluster.api.delete("nodes", "node3");
    b.start();
    for node in [&a, &b] {
        node.wait_route("10.244.3.0/24", false);
        node.wait_route("fd00:244:3::/64", false);
        wait("the entries of the removed node to go", || {
            let entries = node.host.sh("bridge fdb; ip neigh show nud permanent; nft list ruleset 2>/dev/null");
            check(!entries.contains("192.0.2.3") && !entries.contains("10.244.3.0"), entries)
        });
    }
    wait_connected(&[&a, &b]);

    b.host.sh("ip addr del 192.0.2.2/24 dev eth0; ip addr add 192.0.2.22/24 dev eth0");
    let addresses = ["192.0.2.22", "2001:db8::2"].map(|address| json!({"type": "InternalIP", "address": address}));
    cluster.api.merge("nodes", "node2", &json!({"status": {"addresses": addresses}}));
    wait_connected(&[&a, &b]);

    b.reset();
    b.host.sh("ip addr del 192.0.2.22/24 dev eth0; ip addr add 192.0.2.2/24 dev eth0");
    cluster.api.delete("nodes", "node2");
    let is_overlay =
        |line: &str| ["proto 67", "-overlay", "cor244-", "coracle: cor244"].iter().any(|mark| line.contains(mark));
    assert!(!is_overlay(&alone), "{alone}");
    wait("the last node to remove its overlay", || {
        let dump = a.host.dump();
        check(!is_overlay(&dump), dump)
    });
    a.reset();
    assert_eq!(hosts.map(|host| host.dump()).to_vec(), before);
}

/// As a node port on 127.0.0.1 does. A link that allows this must be guarded, and a plain link must not allow it.
fn loopback_reaches_pods_through_a_tunnel(node: &Node) {
    let route = node.host.sh("ip route get 10.244.2.2");
    let link = route.split(' ').skip_while(|word| *word != "dev").nth(1).expect("a link");
    let is_tunnel = link != "eth0";
    let setting = node.host.sh(&format!("cat /proc/sys/net/ipv4/conf/{link}/route_localnet"));
    assert_eq!(setting == "1\n", is_tunnel, "{link}");
    if is_tunnel && std::env::var_os(guest::IN_GUEST).is_none() {
        let rules = node.host.sh("nft list table ip coracle-244-network-overlay");
        assert!(rules.contains(&format!("iifname \"{link}\" ip daddr 127.0.0.0/8 ct status")), "{rules}");
    }
}

/// Sends many full-sized packets to the pod's first or second address.
fn transfer(from: &Node, to: &Node, family: usize) {
    const BYTES: usize = 200_000;
    let address = (to.pod_ips()[family].clone(), 90);
    let own = address.clone();
    let listener = to.pod.run(|| TcpListener::bind(own).expect("a free port"));
    let mut sender = from.pod.run(move || TcpStream::connect(address).expect("a connection"));
    std::thread::spawn(move || sender.write_all(&vec![7; BYTES]));
    let (mut receiver, _) = listener.accept().expect("a connection");
    receiver.set_read_timeout(Some(Duration::from_secs(120))).expect("a timeout");
    assert_eq!(receiver.read_to_end(&mut Vec::new()).expect("the data"), BYTES);
}

#[test]
fn vxlan_lifecycle() {
    lifecycle(&Cluster::new(Backend::Vxlan), 1430);
}

#[test]
fn host_gw_lifecycle() {
    lifecycle(&Cluster::new(Backend::HostGw), 1500);
}

#[test]
fn udp_lifecycle() {
    lifecycle(&Cluster::new(Backend::Udp), 1452);
}

#[test]
fn bgp_lifecycle() {
    lifecycle(&Cluster::new(Backend::Bgp), 1500);
}

/// In user space if the host's kernel has no WireGuard.
#[test]
fn mesh_lifecycle() {
    lifecycle(&Cluster::new(Backend::Mesh), 1420);
}

#[test]
fn tunnels_send_from_the_nodes_address() {
    [Backend::Udp, Backend::Mesh].into_iter().for_each(sends_from_the_nodes_address);
}

/// The kernel prefers an address that no Node lists.
fn sends_from_the_nodes_address(backend: Backend) {
    let switch = Switch::new();
    let cluster = Cluster::new(backend);
    let [a, b] = [1, 2].map(|number| {
        let host = switch.host(number);
        host.sh(&format!("ip address add 192.0.2.10{number}/24 dev eth0"));
        host.sh(&format!("ip route replace 192.0.2.0/24 dev eth0 src 192.0.2.10{number}"));
        host.sh(&format!("ip address add 2001:db8::10{number}/64 dev eth0 nodad"));
        host.sh(&format!("ip route add 2001:db8::/64 dev eth0 metric 1 src 2001:db8::10{number}"));
        cluster.join(&host)
    });
    wait_connected(&[&a, &b]);
}

#[test]
fn the_mtu_follows_the_link_and_keeps_room_for_ipv6() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Vxlan);
    let hosts = [1, 2].map(|number| switch.host(number));
    let set_mtu = |mtu: u32| hosts.iter().for_each(|host| drop(host.sh(&format!("ip link set eth0 mtu {mtu}"))));
    set_mtu(1280);
    hosts.iter().for_each(|host| drop(host.sh("ip route add default via 192.0.2.254")));
    let [a, mut b] = hosts.each_ref().map(|host| cluster.join(host));
    wait_connected(&[&a, &b]);
    a.wait_status("Pod MTU:  1280");
    transfer(&a, &b, 0);
    transfer(&a, &b, 1);

    // Release 0.7.0 could shrink the bridge until it had no IPv6.
    b.stop();
    b.host.sh("ip link set cor244 mtu 900; ip link set cor244-vx4 mtu 900; ip link set cor244-vx6 mtu 900");
    set_mtu(1500);
    b.start();
    for node in [&a, &b] {
        node.wait_status("Pod MTU:  1430");
        let links = sh(&node.pod, "ip link show eth0") + &node.host.sh("ip link show cor244");
        assert_eq!(links.matches("mtu 1430 ").count(), 2, "{links}");
    }
    wait_connected(&[&a, &b]);
}

#[test]
fn mesh_relays_around_a_broken_link() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Mesh);
    let [a, b, c] = [1, 2, 3].map(|number| cluster.join(&switch.host(number)));
    wait_connected(&[&a, &b, &c]);
    a.host.sh("ip route add blackhole 192.0.2.3");
    c.host.sh("ip route add blackhole 192.0.2.1");
    wait_connected(&[&a, &b, &c]);
    let silent = || cluster.api.list("nodes").iter().any(|node| node.to_string().contains("network-silent-nodes"));
    assert!(silent());
    a.wait_status("Node node3 is reached through node node2");
    a.host.sh("ip route del blackhole 192.0.2.3");
    c.host.sh("ip route del blackhole 192.0.2.1");
    wait("the direct link to be used again", || check(!silent(), String::new()));
    b.host.sh("ip link set eth0 down");
    wait_connected(&[&a, &c]);
}

#[test]
fn restores_what_other_programs_remove() {
    for backend in [Backend::Vxlan, Backend::Udp] {
        let switch = Switch::new();
        let cluster = Cluster::new(backend);
        let [a, b] = [1, 2].map(|number| cluster.join(&switch.host(number)));
        wait_connected(&[&a, &b]);
        a.host.sh("ip link del cor244-vx4 || ip link del cor244-tun; nft flush ruleset");
        a.host.sh(NFT_FIREWALL);
        wait_connected(&[&a, &b]);
        wait("the table", || check(a.host.dump().contains("not from a node"), a.host.dump()));
    }
}

#[test]
fn cross_subnet_tunnels_only_through_the_router() {
    let switch = Switch::new();
    let cluster = Cluster { cross_subnet: true, ..Cluster::new(Backend::Vxlan) };
    let [router, a, b, far] = [9, 1, 2, 3].map(|number| switch.host(number));
    router.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects
               ip addr add 198.51.100.9/24 dev eth0");
    a.sh("ip route add default via 192.0.2.9");
    far.sh("ip -4 addr flush eth0; ip addr add 198.51.100.3/24 dev eth0; ip route add default via 198.51.100.9");
    let [a, b, far] = [a, b, far].map(|host| cluster.join(&host));
    let addresses = ["198.51.100.3", "2001:db8::3"].map(|address| json!({"type": "InternalIP", "address": address}));
    cluster.api.merge("nodes", "node3", &json!({"status": {"addresses": addresses}}));
    wait_connected(&[&a, &b]);
    wait_connected(&[&a, &far]);
    a.wait_route("10.244.2.0/24 via 192.0.2.2 dev eth0", true);
    a.wait_route("10.244.3.0/24 via 10.244.3.0 dev cor244-vx4", true);
}

#[test]
fn clusters_share_hosts() {
    let switch = Switch::new();
    let hosts = [1, 2].map(|number| switch.host(number));
    let first = Cluster::new(Backend::Vxlan);
    let second = Cluster { id: 245, ..Cluster::new(Backend::Vxlan) };
    let [mut a1, b1] = hosts.each_ref().map(|host| first.join(host));
    wait_connected(&[&a1, &b1]);
    // Only the first host is shared, so the second cluster's nodes listen on different ports.
    let [a2, b2] = [&hosts[0], &switch.host(3)].map(|host| second.join(host));
    wait_connected(&[&a2, &b2]);
    wait_connected(&[&a1, &b1]);
    a1.reset();
    assert!(a2.host.sh("ip route").contains("10.245.3.0/24"));
    wait_connected(&[&a2, &b2]);
}

/// The other node is configured with the commands that flannel's VXLAN backend amounts to.
#[test]
fn exchanges_packets_with_a_flannel_node() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Vxlan);
    let node = cluster.join(&switch.host(1));
    let flannel = switch.host(2);
    cluster.register(2);
    let annotations = json!({
        "flannel.alpha.coreos.com/backend-type": "vxlan",
        "flannel.alpha.coreos.com/backend-data": r#"{"VNI":1,"VtepMAC":"02:00:00:00:00:02"}"#,
        "flannel.alpha.coreos.com/public-ip": "192.0.2.2",
    });
    cluster.api.merge("nodes", "node2", &json!({"metadata": {"annotations": annotations}}));
    let annotation = |name: &str| {
        let nodes = cluster.api.list("nodes");
        nodes[0]["metadata"]["annotations"][&format!("flannel.alpha.coreos.com/{name}")[..]].as_str().map(str::to_owned)
    };
    wait("the annotations", || check(annotation("backend-data").is_some(), String::new()));
    let data: coracle_json::Value =
        coracle_json::from_slice(annotation("backend-data").expect("set").as_bytes()).expect("JSON");
    let mac = data["VtepMAC"].as_str().expect("a MAC address");
    let address = annotation("public-ip").expect("set");
    flannel.sh(&format!(
        "ip link add flannel.1 address 02:00:00:00:00:02 type vxlan id 1 local 192.0.2.2 dev eth0 dstport 8472 nolearning
         ip addr add 10.244.2.0/32 dev flannel.1; ip addr add 10.244.2.2/32 dev lo; ip link set flannel.1 up
         ip neigh add 10.244.1.0 lladdr {mac} dev flannel.1 nud permanent; bridge fdb add {mac} dev flannel.1 dst {address}
         ip route add 10.244.1.0/24 via 10.244.1.0 dev flannel.1 onlink"
    ));
    flannel.netns.serve_tcp(80, "flannel");
    node.wait_reply(&node.pod, "10.244.2.2:80", "flannel 10.244.1.2");
    node.wait_reply(&flannel.netns, "10.244.1.2:80", "node1 10.244.2.0");
}

#[test]
fn drops_tunnel_packets_that_are_not_from_a_node() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Vxlan);
    let [a, b] = [1, 2].map(|number| cluster.join(&switch.host(number)));
    wait_connected(&[&a, &b]);
    let other_host = switch.host(9);
    for (sender, filter, rule) in [(&*other_host.netns, &a, "not from a node"), (&b.pod, &b, "from a pod")] {
        wait(&format!("a packet to be dropped as {rule}"), || {
            let send = || UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.send_to(b"test", "192.0.2.1:8472"));
            sender.run(send).expect("a datagram is sent");
            let rules = filter.host.sh("nft list table ip coracle-244-network-overlay");
            let dropped = |line: &str| line.contains(&format!("drop comment \"{rule}")) && !line.contains("packets 0");
            check(rules.lines().any(dropped), rules)
        });
    }
}

#[test]
fn reports_a_node_that_it_cannot_route_to() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::HostGw);
    let [a, b] = [1, 2].map(|number| cluster.join(&switch.host(number)));
    let status = json!({"addresses": [{"type": "InternalIP", "address": "203.0.113.7"}]});
    cluster.api.merge("nodes", "far", &json!({"spec": {"podCIDR": "10.244.7.0/24"}, "status": status}));
    cluster.wait_event("No route to the pods of node far (10.244.7.0/24): it has no address in a subnet");
    wait_connected(&[&a, &b]);
}

#[test]
fn status_finds_an_mtu_black_hole_and_a_dead_node() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Vxlan);
    let a = cluster.join(&switch.host(1));
    a.wait_status("none");
    let b = cluster.join(&switch.host(2));
    wait_connected(&[&a, &b]);
    a.wait_status("10.244.2.0/24 via 10.244.2.0 dev cor244-vx4 onlink");
    wait("a healthy status", || check(a.wait_status("Pod MTU:  1430"), String::new()));
    switch.sh("ip link set port2 mtu 1300");
    assert!(!a.wait_status("no: packets of 1430 bytes are lost"));
    switch.sh("ip link set port2 down");
    a.wait_status("no: no reply");
}

#[test]
fn reports_a_blocked_port_and_an_mtu_black_hole() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Vxlan);
    let [a, b] = [1, 2].map(|number| cluster.join(&switch.host(number)));
    wait_connected(&[&a, &b]);
    switch.sh("nft add table netdev path
               nft add chain netdev path in '{ type filter hook ingress device port1 priority 0; }'
               nft add rule netdev path in udp dport 8472 drop");
    cluster.wait_event("node2 failed: no reply. The path must pass UDP port 8472");
    switch.sh("nft flush ruleset; ip link set port2 mtu 1300");
    // The switch may fragment what it sends to that port, but not what it receives on it.
    cluster.wait_event("node1 failed: packets of 1430 bytes are lost");
    switch.sh("ip link set port2 mtu 1500");
    wait("a healthy status", || check(a.wait_status("Pod MTU"), String::new()));
}
