//! Hosts on a switch, each a network namespace, and the nodes that run on them.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{PodNetwork, PodNetworkRequest};
use coracle_host_net::Kernel;
use coracle_host_net::lab::Namespace;
use coracle_json::json;
use coracle_network::overlay::{self, Backend};
use coracle_network::{Config, Network};
use coracle_testkit::wait_for;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::overlay::api::FakeApi;

const TIMEOUT: Duration = Duration::from_secs(120);
/// An emulated guest on a busy host can stall for minutes.
const GUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// A switch for 192.0.2.0/24 and 2001:db8::/64.
pub struct Switch(Namespace);

/// A host with the addresses 192.0.2.N and 2001:db8::N on `eth0`.
#[derive(Clone)]
pub struct Host {
    pub netns: Arc<Namespace>,
    pub number: u8,
}

#[derive(Clone)]
pub struct Cluster {
    pub api: FakeApi,
    pub backend: Backend,
    pub cross_subnet: bool,
    /// Node N has the pod CIDRs 10.ID.N.0/24 and fd00:ID:N::/64.
    pub id: u8,
}

/// A node with one pod, which serves its node's name on TCP and UDP port 80.
pub struct Node {
    pub name: String,
    pub host: Host,
    pub pod: Namespace,
    cluster: Cluster,
    config: Config,
    /// Its threads are in the host's namespace. Dropping it is like killing the agent.
    agent: Option<(Arc<Network>, Runtime)>,
    _dir: TempDir,
}

impl Switch {
    pub fn new() -> Switch {
        let switch = Switch(Namespace::new());
        sh(&switch.0, "ip link add switch type bridge mcast_snooping 0; ip link set switch up");
        switch
    }

    pub fn sh(&self, script: &str) {
        sh(&self.0, script);
    }

    pub fn host(&self, number: u8) -> Host {
        let host = Host { netns: Arc::new(Namespace::new()), number };
        let path = host.netns.path().display();
        sh(&self.0, &format!("ip link add port{number} up master switch type veth peer name eth0 netns {path}"));
        host.sh(&format!(
            "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter; echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad
             ip addr add 192.0.2.{number}/24 dev eth0; ip addr add 2001:db8::{number}/64 dev eth0 nodad
             ip link set lo up; ip link set eth0 up"
        ));
        host
    }
}

impl Host {
    pub fn sh(&self, script: &str) -> String {
        sh(&self.netns, script)
    }

    /// The links, routes and firewall rules.
    pub fn dump(&self) -> String {
        self.sh("ip -o link | cut -d: -f2 | grep -v tunl0; ip route; ip -6 route; nft -s list ruleset 2>/dev/null
                 iptables-legacy-save 2>/dev/null | grep '^-' || true")
    }
}

impl Cluster {
    pub fn new(backend: Backend) -> Cluster {
        Cluster { api: FakeApi::default(), backend, cross_subnet: false, id: 244 }
    }

    /// Registers a Node for the host.
    pub fn register(&self, number: u8) {
        let addresses = [format!("192.0.2.{number}"), format!("2001:db8::{number}")];
        let addresses = addresses.map(|address| json!({"type": "InternalIP", "address": address}));
        let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"spec": {"podCIDRs": self.pod_cidrs(number)}, "status": status});
        self.api.merge("nodes", &format!("node{number}"), &node);
    }

    pub fn join(&self, host: &Host) -> Node {
        self.register(host.number);
        let dir = TempDir::new().expect("temp dir");
        let config = Config {
            bridge: format!("cor{}", self.id),
            table: format!("coracle-{}-network", self.id),
            pod_cidrs: self.pod_cidrs(host.number).iter().map(|cidr| cidr.parse().expect("a CIDR")).collect(),
            state_dir: Some(dir.path().to_owned()),
            ..Config::default()
        };
        let name = format!("node{}", host.number);
        let pod = Namespace::new();
        pod.serve_tcp(80, &name);
        pod.serve_udp(80, &name);
        let mut node = Node { name, host: host.clone(), pod, cluster: self.clone(), config, agent: None, _dir: dir };
        node.start();
        node.add_pod("pod", &node.pod);
        node
    }

    /// Waits for an Event with the text.
    pub fn wait_event(&self, text: &str) {
        wait(&format!("an Event with {text:?}"), || {
            let events = self.api.list("events");
            let messages: Vec<&str> = events.iter().filter_map(|event| event["message"].as_str()).collect();
            check(messages.iter().any(|message| message.contains(text)), messages.join("\n"))
        });
    }

    fn pod_cidrs(&self, number: u8) -> [String; 2] {
        [format!("10.{}.{number}.0/24", self.id), format!("fd00:{}:{number}::/64", self.id)]
    }
}

impl Node {
    /// Starts the agent, which adopts the pod if it exists.
    pub fn start(&mut self) {
        let Cluster { api, backend, cross_subnet, .. } = self.cluster.clone();
        let overlay = overlay::Config { node_name: self.name.clone(), backend, cross_subnet, ..Default::default() };
        let pod = PodNetworkRequest { ips: self.pod_ips().to_vec(), ..request("pod", &self.pod) };
        let config = self.config.clone();
        self.agent = Some(self.host.netns.run(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
            let runtime = runtime.expect("a runtime");
            let network = runtime.block_on(async {
                let network = Network::start(config, Arc::new(Kernel::new().expect("netlink"))).await.expect("start");
                network.reconcile(&[pod]).await.expect("reconcile");
                network
            });
            runtime.spawn(overlay::run(overlay, network.clone(), api.client(), CancellationToken::new()));
            (network, runtime)
        }));
    }

    pub fn stop(&mut self) {
        self.agent = None;
    }

    pub fn add_pod(&self, name: &str, netns: &Namespace) {
        let (network, runtime) = self.agent.as_ref().expect("running");
        let network = network.clone();
        let request = request(name, netns);
        let setup = runtime.spawn(async move { network.setup(&request).await });
        runtime.block_on(setup).expect("no panic").expect("pod network");
    }

    pub fn reset(&mut self) {
        self.stop();
        let config = self.config.clone();
        let reset = async move || coracle_network::reset(&config, &Kernel::new().expect("netlink")).await;
        assert_eq!(self.host.netns.block_on(reset), []);
    }

    /// Waits until the status contains the text, and returns whether it is healthy.
    pub fn wait_status(&self, text: &str) -> bool {
        let mut healthy = false;
        wait(&format!("{text:?} in the status"), || {
            let config = self.config.clone();
            let status = self.host.netns.block_on(async move || overlay::status(&config).await.expect("a status"));
            healthy = status.as_ref().is_some_and(overlay::Status::is_healthy);
            let printed = status.map_or("none".to_owned(), |status| status.to_string());
            check(printed.contains(text), printed)
        });
        healthy
    }

    pub fn pod_ips(&self) -> [String; 2] {
        let id = self.cluster.id;
        let number = self.host.number;
        [format!("10.{id}.{number}.2"), format!("fd00:{id}:{number}::2")]
    }

    /// Waits until this pod reaches the other's with its own address, in both families.
    pub fn wait_reaches(&self, other: &Node) {
        let [ipv4, ipv6] = other.pod_ips();
        for (to, source) in [format!("{ipv4}:80"), format!("[{ipv6}]:80")].iter().zip(self.pod_ips()) {
            self.wait_reply(&self.pod, to, &format!("{} {source}", other.name));
        }
    }

    pub fn wait_reply(&self, from: &Namespace, to: &str, expected: &str) {
        wait(&format!("{expected:?} from {to}, called on {}", self.name), || {
            let reply = from.call_tcp(to);
            if reply == expected {
                return Ok(());
            }
            let events = self.cluster.api.list("events");
            let events: Vec<&str> = events.iter().filter_map(|event| event["message"].as_str()).collect();
            Err(format!("{reply}\n{}{events:#?}", self.host.sh("ip route; ip -6 route")))
        });
    }

    /// Waits until the node's routes do or do not contain the text.
    pub fn wait_route(&self, text: &str, present: bool) {
        wait(&format!("route {text:?} on {} (present: {present})", self.name), || {
            let routes = self.host.sh("ip route; ip -6 route");
            check(routes.contains(text) == present, routes)
        });
    }
}

pub fn wait_connected(nodes: &[&Node]) {
    for from in nodes {
        nodes.iter().filter(|to| to.name != from.name).for_each(|to| from.wait_reaches(to));
    }
}

pub fn wait(what: &str, condition: impl FnMut() -> Result<(), String>) {
    let timeout = if std::env::var_os(super::guest::IN_GUEST).is_some() { GUEST_TIMEOUT } else { TIMEOUT };
    wait_for(what, timeout, condition);
}

pub fn check(holds: bool, state: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(state) }
}

pub fn sh(netns: &Namespace, script: &str) -> String {
    let owned = script.to_owned();
    let output = netns.run(move || Command::new("sh").args(["-ec", &owned]).output().expect("sh"));
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn request(name: &str, netns: &Namespace) -> PodNetworkRequest {
    let netns_path = netns.path().display().to_string();
    PodNetworkRequest { sandbox_id: format!("{name} {netns_path}"), netns_path, ..PodNetworkRequest::default() }
}
