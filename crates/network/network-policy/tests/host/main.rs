//! Real traffic between network namespaces, in both address families, with a fake API server.

#![allow(clippy::disallowed_methods)]

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{PodNetwork, PodNetworkRequest};
use coracle_fake_api::FakeApi;
use coracle_host_net::Kernel;
use coracle_host_net::lab::Namespace;
use coracle_json::{Value, json};
use coracle_network::Network;
use coracle_network_policy::{Config, Gate};
use coracle_testkit::wait_for_async;
use tokio_util::sync::{CancellationToken, DropGuard};

const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";
const TIMEOUT: Duration = Duration::from_secs(120);
/// A connection that takes longer counts as dropped. Tests retry until they see what they expect.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

struct Node {
    api: FakeApi,
    gate: Gate,
    _running: DropGuard,
}

struct Pod {
    namespace: Namespace,
    request: PodNetworkRequest,
}

impl Node {
    async fn start(api: &FakeApi, live: &[&Pod]) -> Node {
        let pod_cidrs = ["10.244.0.0/24", "fd00:10:244::/64"].map(|cidr| cidr.parse().expect("a CIDR")).into();
        let kernel = || Kernel::new().expect("netlink");
        let network = coracle_network::Config { pod_cidrs, ..Default::default() };
        let network = Network::start(network, Arc::new(kernel())).await.expect("a network");
        let config = Config {
            node_name: "here".to_owned(),
            table: "coracle-policy".to_owned(),
            bridge: "coracle0".to_owned(),
            pod_cidrs: network.pod_cidrs(),
            peer_cidrs: network.peer_pod_cidrs(),
            service_cidrs: Vec::new(),
            port_name: coracle_network::veth_name,
        };
        let stop = CancellationToken::new();
        let (gate, enforcer) = coracle_network_policy::new(config, api.client(), kernel(), network, &stop);
        tokio::spawn(stop.clone().run_until_cancelled_owned(enforcer.run()));
        let live: Vec<PodNetworkRequest> = live.iter().map(|pod| pod.request.clone()).collect();
        gate.reconcile(&live).await.expect("reconcile");
        Node { api: api.clone(), gate, _running: stop.drop_guard() }
    }

    fn put_pod(&self, name: &str, app: &str) {
        let metadata = json!({"namespace": "x", "name": name, "uid": name, "labels": {"app": app}});
        let containers = json!([{"name": "main", "ports": [{"name": "http", "containerPort": 80}]}]);
        self.api
            .put("/api/v1/pods", json!({"metadata": metadata, "spec": {"nodeName": "here", "containers": containers}}));
    }

    async fn run_pod(&self, name: &str) -> Pod {
        self.put_pod(name, name);
        let mut pod = Pod::new(name);
        pod.request.ips = self.gate.setup(&pod.request).await.expect("set up").ips;
        pod
    }

    /// Creates or replaces the one policy, which selects the pods labelled `app`.
    fn put_policy(&self, app: &str, direction: &str, rules: Value) {
        let mut spec = json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]});
        spec[direction.to_lowercase().as_str()] = rules;
        self.api.put(POLICIES, json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec}));
    }
}

impl Pod {
    fn new(name: &str) -> Pod {
        let namespace = Namespace::new();
        [80, 81, 65535].into_iter().for_each(|port| namespace.serve_tcp(port, name));
        let request = PodNetworkRequest {
            sandbox_id: name.to_owned(),
            pod_name: name.to_owned(),
            pod_namespace: "x".to_owned(),
            pod_uid: name.to_owned(),
            netns_path: namespace.path().display().to_string(),
            ..PodNetworkRequest::default()
        };
        Pod { namespace, request }
    }

    /// Whether a connection succeeds, in each family.
    fn reaches(&self, to: &Pod, port: u16) -> Vec<bool> {
        let sockets = to.sockets(port);
        self.namespace.run(move || sockets.iter().map(connects).collect())
    }

    fn sockets(&self, port: u16) -> Vec<SocketAddr> {
        self.request.ips.iter().map(|ip| SocketAddr::new(ip.parse().expect("an address"), port)).collect()
    }

    fn sh(&self, script: String) {
        self.namespace.run(move || sh(&script));
    }
}

fn connects(socket: &SocketAddr) -> bool {
    TcpStream::connect_timeout(socket, CONNECT_TIMEOUT).is_ok()
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
fn eventually(mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let what = format!("the condition at {}", std::panic::Location::caller());
    async move {
        let probe = async || {
            // The condition blocks, so the tasks under test get their turn first.
            tokio::time::sleep(Duration::from_millis(20)).await;
            if condition() { Ok(()) } else { Err(sh("nft list ruleset")) }
        };
        wait_for_async(&what, TIMEOUT, probe).await;
    }
}

/// Waits until, of the ports 80, 81 and 65535, exactly the `open` ones can be reached.
#[track_caller]
fn expect_ports(from: &Pod, to: &Pod, open: &[u16]) -> impl Future<Output = ()> {
    eventually(move || [80, 81, 65535].iter().all(|port| from.reaches(to, *port) == [open.contains(port); 2]))
}

/// The kernel gives a new table a new handle.
fn table_handles() -> String {
    sh("for family in ip ip6; do nft -a list table $family coracle-policy | grep ^table; done")
}

#[test]
fn follows_policies_and_pods_without_rebuilding() {
    Namespace::new().block_on(async || {
        let node = Node::start(&FakeApi::default(), &[]).await;
        let web = node.run_pod("web").await;
        let client = node.run_pod("client").await;
        assert!(!sh("nft list tables").contains("policy"));
        node.put_policy("web", "Ingress", json!([]));
        expect_ports(&client, &web, &[]).await;
        expect_ports(&web, &client, &[80, 81, 65535]).await;
        eventually(|| web.sockets(80).iter().all(connects)).await;
        let handles = table_handles();

        let clients = json!([{"podSelector": {"matchLabels": {"app": "client"}}}]);
        let ports = json!([{"port": 82, "endPort": 65535}, {"port": "http"}]);
        let strangers = json!({"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}], "ports": [{"port": 81}]});
        node.put_policy("web", "Ingress", json!([{"from": clients, "ports": ports}, strangers]));
        expect_ports(&client, &web, &[80, 65535]).await;
        node.put_pod("client", "other");
        expect_ports(&client, &web, &[]).await;

        let blocks = |except: [&str; 2]| {
            json!([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": [except[0]]}},
                {"ipBlock": {"cidr": "::/0", "except": [except[1]]}}]}])
        };
        node.put_policy("other", "Egress", blocks(["10.244.0.1/32", "fd00:10:244::1/128"]));
        expect_ports(&client, &web, &[80, 81, 65535]).await;
        node.put_policy("other", "Egress", blocks(["10.244.0.2/32", "fd00:10:244::2/128"]));
        expect_ports(&client, &web, &[]).await;
        node.put_policy("other", "Egress", json!([{"ports": [{"port": "http"}]}]));
        expect_ports(&client, &web, &[80]).await;
        assert_eq!(table_handles(), handles);

        node.api.delete(POLICIES, "x", "p");
        eventually(|| !sh("nft list tables").contains("policy")).await;
        expect_ports(&client, &web, &[80, 81, 65535]).await;
    });
}

#[test]
fn pods_are_isolated_from_their_start_and_across_restarts() {
    Namespace::new().block_on(async || {
        let api = FakeApi::default();
        let node = Node::start(&api, &[]).await;
        let client = node.run_pod("client").await;
        node.put_policy("web", "Ingress", json!([{"ports": [{"port": 81}]}]));
        let web = node.run_pod("web").await;
        assert_eq!(client.reaches(&web, 80), [false; 2]);

        let late = Pod::new("late");
        let mut setup = Box::pin(node.gate.setup(&late.request));
        assert!(tokio::time::timeout(Duration::from_millis(300), &mut setup).await.is_err(), "its Pod is unknown");
        node.put_pod("late", "web");
        setup.await.expect("set up");

        drop(node);
        expect_ports(&client, &web, &[81]).await;
        let node = Node::start(&api, &[&client, &web]).await;
        node.put_policy("web", "Ingress", json!([{"ports": [{"port": 80}]}]));
        expect_ports(&client, &web, &[80]).await;

        sh("nft flush ruleset");
        expect_ports(&client, &web, &[80]).await;
        eventually(|| sh("nft list tables").contains("table bridge coracle-policy")).await;
        drop(node);
        coracle_network_policy::reset("coracle-policy", &Kernel::new().expect("netlink")).await.expect("reset");
        assert!(!sh("nft list tables").contains("policy"));
    });
}

#[test]
fn marked_traffic_is_the_ingress_pod_and_pod_addresses_from_outside_are_dropped() {
    Namespace::new().block_on(async || {
        let node = Node::start(&FakeApi::default(), &[]).await;
        let web = node.run_pod("web").await;
        let client = node.run_pod("client").await;
        let outside = Namespace::new();
        node.api.put("/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}}));
        // Connections to port 81 get the mark that the Ingress controller sets on its sockets.
        sh("nft 'table inet test { chain o { type filter hook output priority -300; tcp dport 81 meta mark set 0x2000; }; }'");
        let from_host = |port| web.sockets(port).iter().map(connects).collect::<Vec<_>>();
        node.put_policy("web", "Ingress", json!([]));
        eventually(|| from_host(81) == [false; 2] && from_host(80) == [true; 2]).await;
        let ingress = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app.kubernetes.io/name": "coracle-ingress"}}});
        node.put_policy("web", "Ingress", json!([{"from": [ingress, {"podSelector": {}}]}]));
        eventually(|| from_host(81) == [true; 2]).await;
        let reply = std::io::read_to_string(TcpStream::connect(web.sockets(81)[0]).expect("connect"));
        assert_eq!(reply.expect("a reply"), "web 10.244.0.255");

        let path = outside.path().display();
        let forged = client.request.ips[0].clone();
        sh(&format!(
            "sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
             ip link add up0 type veth peer name up0 netns {path}; ip addr add 192.0.2.1/24 dev up0; ip link set up0 up
             nsenter --net={path} sh -ec 'ip addr add 192.0.2.2/24 dev up0; ip addr add {forged} dev up0; ip link set up0 up
                 ip route add 10.244.0.0/24 via 192.0.2.1'"
        ));
        let listener = web.namespace.run(|| std::net::UdpSocket::bind("0.0.0.0:53").expect("bind"));
        listener.set_read_timeout(Some(CONNECT_TIMEOUT)).expect("set the timeout");
        let arrives = || {
            let from = forged.clone();
            let to = web.sockets(53)[0];
            outside.run(move || std::net::UdpSocket::bind((from, 0))?.send_to(b"?", to)).expect("send");
            listener.recv(&mut [0; 8]).is_ok()
        };
        eventually(|| !arrives() && sh("nft list chain ip coracle-policy source-prerouting").contains("counter packets 1")).await;
        node.api.delete(POLICIES, "x", "p");
        eventually(arrives).await;
    });
}

#[test]
fn pods_cannot_bypass_the_host_or_use_other_addresses() {
    Namespace::new().block_on(async || {
        sh("for key in /proc/sys/net/bridge/bridge-nf-call-ip*; do test ! -e $key || echo 0 > $key; done");
        let node = Node::start(&FakeApi::default(), &[]).await;
        let web = node.run_pod("web").await;
        let client = node.run_pod("client").await;
        let other = node.run_pod("other").await;
        let address = |pod: &Pod| pod.request.ips[0].clone();
        let listener = web.namespace.run(|| std::net::UdpSocket::bind("0.0.0.0:53").expect("bind"));
        listener.set_read_timeout(Some(CONNECT_TIMEOUT)).expect("set the timeout");
        let arrives = |from: &Pod, source: String| {
            let destination = address(&web);
            let send = move || std::net::UdpSocket::bind((source, 0))?.send_to(b"?", (destination, 53));
            from.namespace.run(send).expect("send");
            listener.recv(&mut [0; 8]).is_ok()
        };
        let direct = "ip route add 10.244.0.2 dev eth0; ip neighbor add 10.244.0.2 dev eth0 lladdr 0a:58:0a:f4:00:02";
        other.sh(direct.to_owned());
        eventually(|| arrives(&other, address(&other))).await;
        let from_client = json!([{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}]);
        node.put_policy("web", "Ingress", from_client);
        eventually(|| !arrives(&other, address(&other))).await;
        other.sh(format!("ip route del 10.244.0.2; ip address add {} dev eth0", address(&client)));
        eventually(|| !arrives(&other, address(&client))).await;
        eventually(|| arrives(&client, address(&client))).await;
    });
}
