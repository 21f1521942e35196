//! BGP between nodes, and with BIRD as a node and as a router.

use std::process::{Child, Command, Stdio};

use coracle_json::json;
use coracle_network::overlay::Backend;
use tempfile::TempDir;

use crate::overlay::site::{Cluster, Host, Switch, check, wait, wait_connected};

/// A BIRD that installs what it learns, and announces one network per family from its loopback interface.
struct Bird {
    host: Host,
    process: Child,
    dir: TempDir,
}

impl Bird {
    /// `neighbors` are host numbers with their AS numbers.
    fn start(host: &Host, as_number: u32, neighbors: &[(u8, u32)], networks: [&str; 2]) -> Bird {
        let number = host.number;
        let [ipv4, ipv6] = networks;
        let mut config = format!(
            "router id 192.0.2.{number}; protocol device {{}}
             protocol kernel {{ ipv4 {{ export where source = RTS_BGP; }}; }}
             protocol kernel {{ ipv6 {{ export where source = RTS_BGP; }}; }}
             protocol static {{ ipv4; route {ipv4}.0/24 blackhole; route 203.0.113.0/24 blackhole; }}
             protocol static {{ ipv6; route {ipv6}::/64 blackhole; }}\n"
        );
        for (neighbor, neighbor_as) in neighbors {
            config += &format!(
                "protocol bgp node{neighbor} {{
                     local 192.0.2.{number} as {as_number}; neighbor 192.0.2.{neighbor} as {neighbor_as}; direct;
                     graceful restart on; connect delay time 1; error wait time 1, 2;
                     ipv4 {{ import all; export all; next hop self; }};
                     ipv6 {{ import all; export all; next hop address 2001:db8::{number}; }};
                 }}\n"
            );
        }
        let dir = TempDir::new().expect("temp dir");
        std::fs::write(dir.path().join("bird.conf"), config).expect("the configuration is written");
        host.sh(&format!(
            "ip addr add {ipv4}.2/32 dev lo; ip addr add {ipv6}::2/128 dev lo; bird -p -c {}/bird.conf
             cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding; echo 0 | tee ipv4/conf/*/send_redirects",
            dir.path().display()
        ));
        host.netns.serve_tcp(80, "bird");
        let mut command = Command::new("bird");
        command.args(["-f", "-c", "bird.conf", "-s", "bird.ctl"]).current_dir(dir.path()).stdout(Stdio::null());
        Bird { host: host.clone(), process: host.netns.run(move || command.spawn().expect("bird is installed")), dir }
    }

    fn wait_shows(&self, command: &str, text: &str) {
        wait(&format!("{text:?} in BIRD's {command}"), || {
            let output =
                self.host.sh(&format!("birdc -s {}/bird.ctl {command} 2>&1 || true", self.dir.path().display()));
            check(output.contains(text), output)
        });
    }
}

impl Drop for Bird {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn configure(cluster: &Cluster, text: &str) {
    cluster.api.merge(
        "configmaps",
        "coracle-bgp",
        &json!({"metadata": {"namespace": "kube-system"}, "data": {"config.yaml": text}}),
    );
}

#[test]
fn bird_as_a_node_keeps_routes_across_a_restart() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Bgp);
    let mut node = cluster.join(&switch.host(1));
    cluster.register(2);
    let bird = Bird::start(&switch.host(2), 64512, &[(1, 64512)], ["10.244.2", "fd00:244:2"]);
    node.wait_reply(&node.pod, "10.244.2.2:80", "bird 10.244.1.2");
    node.wait_reply(&node.pod, "[fd00:244:2::2]:80", "bird fd00:244:1::2");
    node.wait_route("203.0.113.0/24", false);

    // A route that was removed and added again would have lost its marker.
    let hosts = [(node.host.clone(), "10.244.2.0/24"), (bird.host.clone(), "10.244.1.0/24")];
    for (host, net) in &hosts {
        host.sh(&format!("ip route change $(ip route show {net}) hoplimit 77"));
    }
    node.stop();
    bird.wait_shows("show protocols all node1", "Neighbor graceful restart active");
    node.wait_reply(&node.pod, "10.244.2.2:80", "bird 10.244.1.2");
    node.start();
    bird.wait_shows("show protocols node1", "Established");
    configure(&cluster, "accept: [203.0.113.0/24]");
    node.wait_route("203.0.113.0/24", true);
    for (host, net) in &hosts {
        let route = host.sh(&format!("ip route show {net}"));
        assert!(route.contains("hoplimit 77"), "{route}");
    }
}

#[test]
fn bird_as_the_router_between_racks() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Bgp);
    let settings = "
asNumber: 65001
nodeToNodeMesh: false
nodes: [{nodeSelector: rack=b, asNumber: 4200000002}]
peers: [{address: 192.0.2.9, asNumber: 65000}]
accept: [10.9.0.0/16]";
    configure(&cluster, settings);
    let bird = Bird::start(&switch.host(9), 65000, &[(1, 65001), (2, 4_200_000_002)], ["10.9.9", "fd00:9:9"]);
    // A single node peers with the router too.
    let a = cluster.join(&switch.host(1));
    a.wait_reply(&a.pod, "10.9.9.2:80", "bird 10.244.1.2");
    cluster.api.merge("nodes", "node2", &json!({"metadata": {"labels": {"rack": "b"}}}));
    let b = cluster.join(&switch.host(2));
    wait_connected(&[&a, &b]);
    a.wait_route("10.244.2.0/24 via 192.0.2.9", true);
    a.wait_status("BGP session with 192.0.2.9: established");
    bird.wait_shows("show route 10.244.2.0/24 all", "BGP.as_path: 4200000002\n");

    configure(&cluster, "asNumber: none");
    cluster.wait_event("ConfigMap kube-system/coracle-bgp is invalid");
    wait_connected(&[&a, &b]);

    cluster.api.delete("configmaps", "coracle-bgp");
    a.wait_route("10.244.2.0/24 via 192.0.2.2", true);
    a.wait_route("10.9.9.0/24", false);
    wait_connected(&[&a, &b]);
}

#[test]
fn a_reflector_serves_nodes_and_bird() {
    let switch = Switch::new();
    let cluster = Cluster::new(Backend::Bgp);
    configure(&cluster, "routeReflectorSelector: reflector");
    cluster.api.merge("nodes", "node1", &json!({"metadata": {"labels": {"reflector": ""}}}));
    let [a, b, c] = [1, 2, 3].map(|number| cluster.join(&switch.host(number)));
    cluster.register(4);
    let bird = Bird::start(&switch.host(4), 64512, &[(1, 64512)], ["10.244.4", "fd00:244:4"]);
    wait_connected(&[&a, &b, &c]);
    b.wait_route("10.244.3.0/24 via 192.0.2.3", true);
    b.wait_reply(&b.pod, "10.244.4.2:80", "bird 10.244.2.2");
    bird.wait_shows("show route 10.244.2.0/24 all", "BGP.originator_id: 192.0.2.2");
    let sessions = b.host.sh("ss -Htn state established");
    assert!(sessions.contains("192.0.2.1") && !sessions.contains("192.0.2.3"), "{sessions}");
}
