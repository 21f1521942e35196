//! Real traffic between real network namespaces.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use coracle_cri::{PodNetwork, PodNetworkRequest, PortMapping, Protocol};
use coracle_host_net::lab::{self, Namespace};
use coracle_host_net::{HostNet, Kernel};
use coracle_network::{Config, Network, Proto, reset};
use coracle_testkit::wait_for_async;
use tempfile::TempDir;

/// A host and an outside peer, in two namespaces joined by an uplink.
struct Fixture {
    host: Arc<Namespace>,
    outside: Namespace,
    dir: TempDir,
}

const HOST: &str = "192.0.2.1";
const OUTSIDE: &str = "192.0.2.2";

impl Fixture {
    fn new() -> Fixture {
        let host = Arc::new(Namespace::new());
        let outside = Namespace::new();
        let path = outside.path().to_owned();
        // A new namespace inherits the machine's values.
        host.run(|| {
            for (key, value) in [("ip_forward", "0"), ("conf/all/send_redirects", "1")] {
                std::fs::write(format!("/proc/sys/net/ipv4/{key}"), value).expect("a sysctl");
            }
        });
        host.block_on(async move || uplink(&path).await);
        Fixture { host, outside, dir: TempDir::new().expect("temp dir") }
    }

    fn config(&self) -> Config {
        Config {
            pod_cidrs: vec!["10.244.0.0/24".parse().expect("a CIDR")],
            service_cidrs: vec!["10.96.0.0/12".parse().expect("a CIDR")],
            host_sockets: vec![(Proto::Tcp, SocketAddr::from((Ipv4Addr::LOCALHOST, 8083)))],
            state_dir: Some(self.dir.path().to_owned()),
            ..Config::default()
        }
    }

    /// Starts a network as a new process would, and runs `job` with it.
    fn network<T: Send + 'static>(&self, job: impl AsyncFnOnce(Arc<Network>) -> T + Send + 'static) -> T {
        let config = self.config();
        self.host.block_on(async move || {
            let host = Arc::new(Kernel::new().expect("netlink"));
            job(Network::start(config, host).await.expect("a network")).await
        })
    }
}

/// A veth stands in for the host's Ethernet interface.
async fn uplink(outside: &std::path::Path) {
    lab::add_uplink(outside, 1400, HOST, OUTSIDE).await;
    lab::ip(&format!("route add default via {OUTSIDE}"));
}

fn request(name: &str, netns: &Namespace, port_mappings: Vec<PortMapping>) -> PodNetworkRequest {
    PodNetworkRequest {
        sandbox_id: format!("{name}-sandbox"),
        pod_name: name.to_owned(),
        pod_namespace: "default".to_owned(),
        pod_uid: format!("{name}-uid"),
        netns_path: netns.path().display().to_string(),
        port_mappings,
        ..PodNetworkRequest::default()
    }
}

fn mapping(protocol: Protocol, host_ip: &str, host_port: u16, container_port: u16) -> PortMapping {
    PortMapping { protocol, container_port, host_port, host_ip: host_ip.to_owned() }
}

#[test]
fn pods_reach_each_other_the_host_and_the_outside() {
    let fixture = Fixture::new();
    let (a, b) = (Namespace::new(), Namespace::new());
    let requests = [request("a", &a, Vec::new()), request("b", &b, Vec::new())];
    let ips = fixture.network(async move |network| {
        let mut ips = Vec::new();
        for request in &requests {
            ips.push(network.setup(request).await.expect("set up").ips);
            let again = network.setup(request).await.expect("set up again");
            assert_eq!(Some(&again.ips), ips.last());
        }
        ips
    });
    assert_eq!(ips, [["10.244.0.2"], ["10.244.0.3"]]);
    b.serve_tcp(80, "b");
    fixture.host.serve_tcp(81, "host");
    fixture.outside.serve_tcp(82, "outside");
    assert_eq!(a.call_tcp("10.244.0.3:80"), "b 10.244.0.2");
    assert_eq!(a.call_tcp("127.0.0.1:80"), "ConnectionRefused");
    assert_eq!(fixture.host.call_tcp("10.244.0.3:80"), "b 10.244.0.1");
    assert_eq!(a.call_tcp("10.244.0.1:81"), "host 10.244.0.2");
    assert_eq!(a.call_tcp(&format!("{HOST}:81")), "host 10.244.0.2");
    assert_eq!(a.call_tcp(&format!("{OUTSIDE}:82")), format!("outside {HOST}"));
}

#[test]
fn host_ports_are_reachable_from_every_source() {
    let fixture = Fixture::new();
    let (a, b) = (Namespace::new(), Namespace::new());
    let ports = vec![
        mapping(Protocol::Tcp, "", 8080, 80),
        mapping(Protocol::Udp, "0.0.0.0", 8080, 80),
        mapping(Protocol::Tcp, HOST, 8081, 80),
        mapping(Protocol::Tcp, "127.0.0.1", 8082, 80),
        mapping(Protocol::Tcp, "", 8083, 80),
    ];
    let with_ports = request("a", &a, ports);
    let setup = with_ports.clone();
    let plain = request("b", &b, Vec::new());
    fixture.network(async move |network| {
        network.reconcile(&[]).await.expect("reconcile");
        network.setup(&setup).await.expect("set up");
        network.setup(&plain).await.expect("set up");
    });
    a.serve_tcp(80, "a");
    a.serve_udp(80, "a");
    let host = |port: u16| format!("{HOST}:{port}");
    assert_eq!(fixture.outside.call_tcp(&host(8080)), format!("a {OUTSIDE}"));
    assert_eq!(fixture.outside.call_udp(&host(8080), 0), format!("a {OUTSIDE}"));
    assert_eq!(fixture.host.call_tcp("127.0.0.1:8080"), "a 10.244.0.1");
    assert_eq!(fixture.host.call_tcp(&host(8080)), format!("a {HOST}"));
    assert_eq!(b.call_tcp(&host(8080)), "a 10.244.0.3");
    assert_eq!(a.call_tcp(&host(8080)), "a 10.244.0.1", "a pod calls its own host port");
    assert_eq!(fixture.outside.call_tcp(&host(8081)), format!("a {OUTSIDE}"));
    assert_eq!(fixture.host.call_tcp("127.0.0.1:8081"), "ConnectionRefused");
    assert_eq!(fixture.host.call_tcp("127.0.0.1:8082"), "a 10.244.0.1");
    assert_eq!(fixture.outside.call_tcp(&host(8082)), "ConnectionRefused");
    fixture.host.serve_tcp(8083, "host");
    assert_eq!(fixture.host.call_tcp("127.0.0.1:8083"), "host 127.0.0.1", "the host keeps its own socket");
    assert_eq!(fixture.outside.call_tcp(&host(8083)), format!("a {OUTSIDE}"));

    // A new process adopts the pod, then tears it down.
    let live = PodNetworkRequest { ips: vec!["10.244.0.2".to_owned()], ..with_ports };
    let adopted = live.clone();
    fixture.network(async move |network| network.reconcile(&[adopted]).await.expect("reconcile"));
    assert_eq!(fixture.outside.call_tcp(&host(8080)), format!("a {OUTSIDE}"));
    assert_ne!(b.call_tcp("10.244.0.2:80"), "a 10.244.0.3", "an unknown sandbox is disconnected");
    fixture.network(async move |network| {
        network.reconcile(std::slice::from_ref(&live)).await.expect("reconcile");
        network.teardown(&live).await.expect("tear down");
        network.teardown(&live).await.expect("tear down again");
    });
    assert_eq!(fixture.outside.call_tcp(&host(8080)), "ConnectionRefused");
}

#[test]
fn a_udp_host_port_moves_with_its_pod() {
    let fixture = Fixture::new();
    let (a, b) = (Namespace::new(), Namespace::new());
    let ports = || vec![mapping(Protocol::Udp, "", 8080, 80)];
    let first = request("a", &a, ports());
    let second = request("b", &b, ports());
    let to = format!("{HOST}:8080");
    let gone = first.clone();
    fixture.network(async move |network| {
        network.reconcile(&[]).await.expect("reconcile");
        network.setup(&first).await.expect("set up");
    });
    a.serve_udp(80, "a");
    b.serve_udp(80, "b");
    assert_eq!(fixture.outside.call_udp(&to, 5353), format!("a {OUTSIDE}"));
    let live = PodNetworkRequest { ips: vec!["10.244.0.2".to_owned()], ..gone };
    fixture.network(async move |network| {
        network.reconcile(std::slice::from_ref(&live)).await.expect("reconcile");
        network.teardown(&live).await.expect("tear down");
        network.setup(&second).await.expect("set up");
    });
    assert_eq!(fixture.outside.call_udp(&to, 5353), format!("b {OUTSIDE}"), "from the same port");
}

#[test]
fn a_released_address_loses_its_flows() {
    let fixture = Fixture::new();
    let pods = [Namespace::new(), Namespace::new(), Namespace::new()];
    let requests = [0, 1, 2].map(|index| request(&format!("pod{index}"), &pods[index], Vec::new()));
    let mut config = fixture.config();
    config.pod_cidrs.push("fd00:10:244::/64".parse().expect("a CIDR"));
    let first_config = config.clone();
    let live = fixture.host.block_on(async move || {
        let network = Network::start(first_config, Arc::new(Kernel::new().expect("netlink"))).await.expect("a network");
        let mut live = Vec::new();
        for request in requests {
            live.push(PodNetworkRequest { ips: network.setup(&request).await.expect("set up").ips, ..request });
        }
        live
    });
    fixture.outside.serve_tcp(80, "outside");
    for (pod, number) in pods.iter().zip(2..) {
        pod.serve_udp(53, "pod");
        assert_eq!(pod.call_tcp(&format!("{OUTSIDE}:80")), format!("outside {HOST}"));
        assert_eq!(fixture.host.call_udp(&format!("[fd00:10:244::{number}]:53"), 0), "pod fd00:10:244::1");
        fixture.host.run(move || {
            let ping = ["ping", "-c", "1", &format!("10.244.0.{number}")];
            assert!(std::process::Command::new("busybox").args(ping).output().expect("busybox").status.success());
        });
    }

    fixture.host.block_on(async move || {
        let flows = || {
            let list = |family| std::process::Command::new("conntrack").args(["-L", "-f", family]).output();
            let listing = ["ipv4", "ipv6"].map(|family| list(family).expect("conntrack").stdout).concat();
            let listing = String::from_utf8_lossy(&listing);
            [2, 3, 4].map(|number| {
                let names = [format!("src=10.244.0.{number} "), format!("src=fd00:10:244::{number} ")];
                listing.lines().filter(|line| names.iter().any(|name| line.contains(name))).count()
            })
        };
        assert_eq!(flows(), [3, 3, 3]);
        let network = Network::start(config, Arc::new(Kernel::new().expect("netlink"))).await.expect("a network");
        network.reconcile(&live[1..]).await.expect("reconcile");
        assert_eq!(flows(), [0, 3, 3], "the first pod has ended while no process was running");
        network.teardown(&live[1]).await.expect("tear down");
        assert_eq!(flows(), [0, 0, 3]);
    });
}

#[test]
fn flows_that_began_without_the_table_are_translated_afterwards() {
    let fixture = Fixture::new();
    let a = Namespace::new();
    let first = request("a", &a, vec![mapping(Protocol::Udp, "", 8080, 80)]);
    let live = PodNetworkRequest { ips: vec!["10.244.0.2".to_owned()], ..first.clone() };
    fixture.network(async move |network| network.setup(&first).await.map(drop).expect("set up"));
    a.serve_udp(80, "a");
    for chain in [&["flush chain ip coracle-network host-ports"], &["flush chain ip coracle-network nat-postrouting"]] {
        nft(&fixture.host, chain);
    }
    let to_pod = format!("{HOST}:8080");
    let to_outside = format!("{OUTSIDE}:53");
    assert_eq!(fixture.outside.call_udp(&to_pod, 5353), "ConnectionRefused");
    a.run(|| std::net::UdpSocket::bind("0.0.0.0:5353")?.send_to(b"?", (OUTSIDE, 53))).expect("sent");

    fixture.network(async move |network| network.reconcile(&[live]).await.expect("reconcile"));
    fixture.outside.serve_udp(53, "outside");
    assert_eq!(fixture.outside.call_udp(&to_pod, 5353), format!("a {OUTSIDE}"));
    assert_eq!(a.call_udp(&to_outside, 5353), format!("outside {HOST}"));
}

#[test]
fn pods_do_not_reach_the_loopback_of_the_host() {
    let fixture = Fixture::new();
    let a = Namespace::new();
    let request = request("a", &a, Vec::new());
    fixture.network(async move |network| {
        network.setup(&request).await.expect("set up");
    });
    fixture.host.run(|| {
        let listener = std::net::TcpListener::bind("127.0.0.1:99").expect("the port is free");
        std::thread::spawn(move || listener.incoming().for_each(drop));
    });
    // As a pod with CAP_NET_ADMIN could: route 127.0.0.1 to the gateway.
    lab::ip_in(a.path(), "address del 127.0.0.1/8 dev lo");
    lab::ip_in(a.path(), "route replace 127.0.0.1/32 via 10.244.0.1");
    a.run(|| std::fs::write("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1").expect("a sysctl"));
    assert_eq!(a.call_tcp("127.0.0.1:99"), "TimedOut");
}

#[test]
fn pods_cannot_spoof_other_pods() {
    let fixture = Fixture::new();
    let (a, b) = (Namespace::new(), Namespace::new());
    let requests = [request("a", &a, Vec::new()), request("b", &b, Vec::new())];
    fixture.network(async move |network| {
        for request in &requests {
            network.setup(request).await.expect("set up");
        }
    });
    b.serve_tcp(80, "b");
    fixture.host.serve_tcp(81, "host");
    assert_eq!(fixture.host.call_tcp("10.244.0.3:80"), "b 10.244.0.1");
    // As a pod with CAP_NET_ADMIN could: take the other pod's MAC and IP addresses.
    a.run(|| {
        for arguments in
            ["link set eth0 address 0a:58:0a:f4:00:03", "addr flush dev eth0", "addr add 10.244.0.3/32 dev eth0"]
        {
            let status = std::process::Command::new("ip").args(arguments.split(' ')).status().expect("ip");
            assert!(status.success(), "{arguments}");
        }
        for route in ["10.244.0.1 dev eth0", "default via 10.244.0.1"] {
            let status = std::process::Command::new("ip").args(["route", "replace"]).args(route.split(' ')).status();
            assert!(status.expect("ip").success(), "{route}");
        }
    });
    assert_eq!(a.call_tcp("10.244.0.1:81"), "TimedOut", "the reply goes to the real owner of the address");
    assert_eq!(fixture.host.call_tcp("10.244.0.3:80"), "b 10.244.0.1");
}

/// ICMP from a pod reaches the host and every other pod on the bridge.
#[test]
fn router_advertisements_and_redirects_are_ignored() {
    const KEYS: [&str; 2] = ["ipv4/conf/eth0/accept_redirects", "ipv6/conf/eth0/accept_ra"];
    let path = |key: &str| format!("/proc/sys/net/{key}");
    let fixture = Fixture::new();
    let a = Namespace::new();
    let first = request("a", &a, Vec::new());
    let live = PodNetworkRequest { ips: vec!["10.244.0.2".to_owned()], ..first.clone() };
    fixture.network(async move |network| {
        network.setup(&first).await.expect("set up");
    });
    let accepts_routers = move |pod: &Namespace| {
        pod.run(move || KEYS.map(|key| std::fs::read_to_string(path(key)).expect("a sysctl").trim() != "0"))
    };
    assert_eq!(accepts_routers(&a), [false, false]);
    let bridge = || std::fs::read_to_string("/proc/sys/net/ipv6/conf/coracle0/accept_ra").expect("a sysctl");
    assert_eq!(fixture.host.run(bridge).trim(), "0");
    // As an older release left it.
    a.run(move || KEYS.map(|key| std::fs::write(path(key), "1").expect("a sysctl")));
    fixture.network(async move |network| network.reconcile(&[live]).await.expect("reconcile"));
    assert_eq!(accepts_routers(&a), [false, false]);
}

#[test]
fn dual_stack_pods() {
    let fixture = Fixture::new();
    let (a, b) = (Namespace::new(), Namespace::new());
    let ports = vec![mapping(Protocol::Tcp, "", 8080, 80)];
    let requests = [request("a", &a, ports), request("b", &b, Vec::new())];
    let mut config = fixture.config();
    config.pod_cidrs.push("fd00:10:244::/64".parse().expect("a CIDR"));
    config.service_cidrs.push("fd00:10:96::/112".parse().expect("a CIDR"));
    let ips = fixture.host.block_on(async move || {
        let network = Network::start(config, Arc::new(Kernel::new().expect("netlink"))).await.expect("a network");
        let mut ips = Vec::new();
        for request in &requests {
            ips.push(network.setup(request).await.expect("set up").ips);
            assert_eq!(Some(&network.setup(request).await.expect("set up again").ips), ips.last());
        }
        ips
    });
    assert_eq!(ips, [["10.244.0.2", "fd00:10:244::2"], ["10.244.0.3", "fd00:10:244::3"]]);
    a.serve_tcp(80, "a");
    assert_eq!(b.call_tcp("10.244.0.2:80"), "a 10.244.0.3");
    assert_eq!(b.call_tcp("[fd00:10:244::2]:80"), "a fd00:10:244::3");
    assert_eq!(b.call_tcp("[fd00:10:244::1]:8080"), "a fd00:10:244::3", "a host port");
    assert_eq!(a.call_tcp("[fd00:10:244::1]:8080"), "a fd00:10:244::1", "its own host port");
    assert_eq!(fixture.host.call_tcp("[::1]:8080"), "ConnectionRefused");
    assert_eq!(fixture.host.call_tcp("[fd00:10:244::2]:80"), "a fd00:10:244::1");
}

/// The chains that Docker and ufw create.
const FIREWALL: &str = "
    table ip filter {
        chain INPUT { type filter hook input priority 0; policy drop; ct state established accept; }
        chain FORWARD { type filter hook forward priority 0; policy drop; ct state established accept; }
    }";

fn nft(host: &Namespace, arguments: &'static [&'static str]) -> String {
    host.run(move || {
        let output = std::process::Command::new("nft").args(arguments).output().expect("nft");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    })
}

#[test]
fn pods_pass_a_drop_policy() {
    let fixture = Fixture::new();
    nft(&fixture.host, &[FIREWALL]);
    let before = nft(&fixture.host, &["list", "table", "ip", "filter"]);
    let (a, b) = (Namespace::new(), Namespace::new());
    let ports = vec![mapping(Protocol::Tcp, "", 8080, 80)];
    let requests = [request("a", &a, ports), request("b", &b, Vec::new())];
    fixture.network(async move |network| {
        for request in &requests {
            network.setup(request).await.expect("set up");
        }
    });
    a.serve_tcp(80, "a");
    fixture.host.serve_tcp(81, "host");
    fixture.outside.serve_tcp(82, "outside");
    assert_eq!(b.call_tcp("10.244.0.2:80"), "a 10.244.0.3");
    assert_eq!(b.call_tcp("10.244.0.1:81"), "host 10.244.0.3");
    assert_eq!(b.call_tcp(&format!("{OUTSIDE}:82")), format!("outside {HOST}"));
    assert_eq!(fixture.outside.call_tcp(&format!("{HOST}:8080")), format!("a {OUTSIDE}"));
    let config = fixture.config();
    fixture.host.block_on(async move || {
        let host = Kernel::new().expect("netlink");
        assert_eq!(
            host.admit(&config.bridge, coracle_host_net::HostAccess::All).await.expect("rules").changes,
            0,
            "no rule is missing"
        );
        assert_eq!(reset(&config, &host).await, []);
    });
    assert_eq!(nft(&fixture.host, &["list", "table", "ip", "filter"]), before);
}

#[test]
fn flushed_rules_are_restored() {
    let fixture = Fixture::new();
    let a = Namespace::new();
    let request = request("a", &a, vec![mapping(Protocol::Tcp, "", 8080, 80)]);
    fixture.network(async move |network| {
        network.setup(&request).await.expect("set up");
        let list = async || {
            let list = tokio::process::Command::new("nft").args(["list", "ruleset"]).output().await.expect("nft");
            String::from_utf8_lossy(&list.stdout).into_owned()
        };
        for damage in [&["flush", "ruleset"][..], &["flush", "chain", "ip", "coracle-network", "host-ports"]] {
            assert!(list().await.contains("map @host-ports-any-ip"));
            let status = tokio::process::Command::new("nft").args(damage).status().await.expect("nft");
            assert!(status.success(), "{damage:?}");
            // Well before the periodic check.
            let back = async {
                while !list().await.contains("map @host-ports-any-ip") {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(std::time::Duration::from_secs(10), back).await.expect("the rules are back");
        }
    });
}

/// `pod` is the address and port of the first pod, and `reply` is what the second pod receives from it.
fn survives_bridge_deletion(
    config: Config,
    fixture: &Fixture,
    pod: &'static str,
    reply: &'static str,
    forwarding: &'static str,
) {
    let (a, b) = (Namespace::new(), Arc::new(Namespace::new()));
    let requests = [request("a", &a, Vec::new()), request("b", &b, Vec::new())];
    a.serve_tcp(80, "a");
    fixture.host.block_on(async move || {
        let network = Network::start(config, Arc::new(Kernel::new().expect("netlink"))).await.expect("a network");
        for request in &requests {
            network.setup(request).await.expect("set up");
        }
        let call = async || {
            let from = Arc::clone(&b);
            tokio::task::spawn_blocking(move || from.call_tcp(pod)).await.expect("a call")
        };
        assert_eq!(call().await, reply);
        std::fs::write(forwarding, "0").expect("a sysctl");
        let removed = tokio::process::Command::new("ip").args(["link", "delete", "coracle0"]).status().await;
        assert!(removed.expect("ip").success());
        let back =
            async || call().await == reply && std::fs::read_to_string(forwarding).expect("a sysctl").trim() == "1";
        wait_for_async("the pods to be connected again", std::time::Duration::from_secs(60), back).await;
    });
}

#[test]
fn deleted_bridge_is_restored() {
    let fixture = Fixture::new();
    survives_bridge_deletion(
        fixture.config(),
        &fixture,
        "10.244.0.2:80",
        "a 10.244.0.3",
        "/proc/sys/net/ipv4/ip_forward",
    );
}

#[test]
fn deleted_ipv6_only_bridge_is_restored() {
    let fixture = Fixture::new();
    let config = Config {
        pod_cidrs: vec!["fd00:10:244::/64".parse().expect("a CIDR")],
        service_cidrs: vec!["fd00:10:96::/112".parse().expect("a CIDR")],
        ..fixture.config()
    };
    let forwarding = "/proc/sys/net/ipv6/conf/all/forwarding";
    survives_bridge_deletion(config, &fixture, "[fd00:10:244::2]:80", "a fd00:10:244::3", forwarding);
}

#[test]
fn reset_leaves_nothing() {
    let fixture = Fixture::new();
    let a = Namespace::new();
    let request = request("a", &a, vec![mapping(Protocol::Tcp, "", 8080, 80)]);
    fixture.network(async move |network| {
        network.setup(&request).await.expect("set up");
    });
    let config = fixture.config();
    let journals = || std::fs::read_dir(fixture.dir.path()).into_iter().flatten().count();
    assert_eq!(journals(), 1);
    let before_and_after = fixture.host.block_on(async move || {
        let host = Kernel::new().expect("netlink");
        let forwards = host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl");
        assert_eq!(reset(&config, &host).await, []);
        assert_eq!(reset(&config, &host).await, [], "reset is idempotent");
        assert!(!host.has_table(coracle_nft::Family::Ip, &config.table).await.expect("tables"));
        assert_eq!(host.bridge_ports(&config.bridge).await.expect("ports"), []);
        (forwards, host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl"))
    });
    assert_eq!(before_and_after, (Some("1".to_owned()), Some("0".to_owned())));
    assert_eq!(journals(), 0);
    let links = fixture.host.run(|| std::fs::read_to_string("/proc/thread-self/net/dev").expect("links"));
    assert!(!links.contains("cor"), "{links}");
}
