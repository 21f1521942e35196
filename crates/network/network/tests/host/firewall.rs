//! Pod traffic under real firewalls, each in network namespaces of its own.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{PodNetwork, PodNetworkRequest, PortMapping, Protocol};
use coracle_host_net::PortAccess::{Blocked, Open, Redirected, Unknown};
use coracle_host_net::lab::Namespace;
use coracle_host_net::{FirewallFinding, HostAccess, HostNet, Kernel, Opening, PortAccess};
use coracle_network::{Config, Network, OpenToPods, Proto, reset};
use coracle_testkit::wait_for;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Prints every firewall without counters and timestamps.
const DUMP: &str =
    "nft --stateless list ruleset 2>/dev/null; iptables-legacy-save | grep -v '^#' | sed 's/\\[.*\\]$//'";

/// A host with an uplink and two pods. The host has its own mount namespace, so it sees no D-Bus but its own.
struct Lab {
    host: Namespace,
    outside: Namespace,
    pods: [Namespace; 2],
    config: Config,
    /// Its threads are in the host's namespaces.
    runtime: Arc<tokio::runtime::Runtime>,
    network: Option<Arc<Network>>,
    daemons: Vec<Child>,
    dir: TempDir,
}

impl Lab {
    fn new() -> Lab {
        let host = Namespace::new();
        let outside = Namespace::new();
        let dir = TempDir::new().expect("temp dir");
        host.isolate_mounts();
        let runtime = host.run(|| {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
            Arc::new(runtime.expect("runtime"))
        });
        let config = Config {
            pod_cidrs: vec!["10.244.0.0/24".parse().expect("CIDR"), "fd00:244::/64".parse().expect("CIDR")],
            state_dir: Some(dir.path().join("state")),
            open_to_pods: OpenToPods::Ports(vec![(Proto::Tcp, 81)]),
            ..Config::default()
        };
        let pods = [Namespace::new(), Namespace::new()];
        let lab = Lab { host, outside, pods, config, runtime, network: None, daemons: Vec::new(), dir };
        lab.sh(&format!(
            "mount -t tmpfs tmpfs /run; ip link set lo up
             ip link add uplink type veth peer name uplink netns {outside}
             ip addr add 192.0.2.1/24 dev uplink; ip link set uplink up
             nsenter --net={outside} sh -ec 'ip addr add 192.0.2.2/24 dev uplink; ip link set uplink up'",
            outside = lab.outside.path().display()
        ));
        lab.pods[0].serve_tcp(80, "pod");
        lab.host.serve_tcp(81, "host");
        lab.host.serve_tcp(5432, "database");
        lab.outside.serve_tcp(82, "outside");
        lab
    }

    fn try_sh(&self, script: &str) -> Result<String, String> {
        let script = script.to_owned();
        let output = self.host.run(move || Command::new("sh").args(["-ec", &script]).output().expect("sh"));
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn sh(&self, script: &str) -> String {
        self.try_sh(script).unwrap_or_else(|output| panic!("{script}\n{output}"))
    }

    /// Starts a process that is killed with the lab.
    fn daemon(&mut self, command: &str) -> &mut Child {
        let command = format!("exec {command}");
        let spawn =
            move || Command::new("sh").args(["-c", &command]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        self.daemons.push(self.host.run(spawn).expect("daemon"));
        self.daemons.last_mut().expect("just pushed")
    }

    fn with_kernel<T: Send + 'static>(&self, job: impl AsyncFnOnce(Kernel) -> T + Send + 'static) -> T {
        let runtime = self.runtime.clone();
        self.host.run(move || runtime.block_on(async { job(Kernel::new().expect("netlink")).await }))
    }

    fn start(&mut self) {
        let request = |index: usize, port_mappings| PodNetworkRequest {
            sandbox_id: index.to_string(),
            netns_path: self.pods[index].path().display().to_string(),
            port_mappings,
            ..PodNetworkRequest::default()
        };
        let port = PortMapping { protocol: Protocol::Tcp, container_port: 80, host_port: 8080, host_ip: String::new() };
        let config = self.config.clone();
        let requests = [request(0, vec![port]), request(1, Vec::new())];
        self.network = Some(self.with_kernel(async move |kernel| {
            let network = Network::start(config, Arc::new(kernel)).await.expect("network starts");
            for request in &requests {
                network.setup(request).await.expect("pod network");
            }
            network
        }));
    }

    fn reset(&mut self) {
        let config = self.config.clone();
        let network = self.network.take().expect("started");
        self.with_kernel(async move |kernel| {
            network.stop_repairing().await;
            assert_eq!(reset(&config, &kernel).await, []);
        });
    }

    fn findings(&self) -> Vec<FirewallFinding> {
        self.with_kernel(async |kernel| kernel.firewall_findings().await.expect("findings"))
    }

    /// Returns the verdict on a port of the host, for clients outside.
    fn access(&self, port: u16) -> PortAccess {
        let pods = ["10.244.0.0/16".parse().expect("CIDR")];
        let found =
            self.with_kernel(async move |kernel| kernel.port_findings([192, 0, 2, 1].into(), &[port], &pods).await);
        found.expect("findings").first().map_or(Open, |finding| finding.access)
    }

    /// Checks the verdict on port 81, and that a real connection agrees with it.
    fn assert_access(&self, script: &str, expected: PortAccess) {
        self.sh(script);
        assert_eq!(self.access(81), expected, "{script}");
        if expected != Unknown {
            assert_eq!(self.outside.call_tcp("192.0.2.1:81").starts_with("host"), expected == Open, "{script}");
        }
    }

    /// Waits until every path of pod traffic works.
    fn assert_connected(&self, case: &str) {
        let paths = [
            (&self.pods[1], "10.244.0.2:80", "pod"),
            (&self.pods[1], "[fd00:244::2]:80", "pod"),
            (&self.pods[1], "10.244.0.1:81", "host"),
            (&self.pods[1], "[fd00:244::1]:81", "host"),
            (&self.pods[1], "192.0.2.2:82", "outside"),
            (&self.host, "10.244.0.2:80", "pod"),
            (&self.outside, "192.0.2.1:8080", "pod"),
        ];
        for (from, to, server) in paths {
            wait_for(&format!("{to} under {case}"), TIMEOUT, || from.call_tcp(to).starts_with(server));
        }
    }

    /// The firewall is reported, lets pods through, and is as before after a reset.
    fn check(&mut self, script: &str) {
        self.sh(script);
        let before = self.sh(DUMP);
        let findings = self.findings();
        assert!(!findings.is_empty() && findings.iter().all(|finding| finding.handled), "{script}: {findings:?}");
        assert_eq!(self.sh(DUMP), before, "findings are read-only");
        self.start();
        self.assert_connected(script);
        let again = self.with_kernel(async |kernel| kernel.admit("coracle0", HostAccess::Marked).await.expect("admit"));
        assert_eq!((again.changes, again.unhandled), (0, Vec::new()), "{script}");
        self.reset();
        assert_eq!(self.sh(DUMP), before, "{script}");
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for daemon in self.daemons.iter_mut().rev() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

#[test]
fn nftables_chains_that_end_in_a_drop() {
    for (family, hook, rules) in [
        ("ip", "forward", "reject"),
        ("ip6", "forward", "counter log drop"),
        ("inet", "input", "ct state established accept; reject with icmpx type admin-prohibited"),
        ("inet", "output", "drop"),
        ("inet", "forward", "jump middle"),
        ("inet", "forward", "iifname != lo goto last; tcp dport 22 accept"),
        ("inet", "input", "meta l4proto tcp reject with tcp reset"),
        ("ip", "forward", "ct state new drop"),
    ] {
        Lab::new().check(&format!(
            "nft 'table {family} wall {{ chain last {{ drop; }}; chain middle {{ jump last; }};
                  chain base {{ type filter hook {hook} priority 10; policy accept; {rules}; }}; }}'"
        ));
    }
}

#[test]
fn iptables_rules_of_both_backends() {
    for backend in ["nft", "legacy"] {
        for rules in [
            // RHEL's iptables service and Oracle Cloud's images.
            "$t -A INPUT -m state --state ESTABLISHED -j ACCEPT; $t -A INPUT -j REJECT; $t -A FORWARD -j REJECT",
            // Docker.
            "$t -P FORWARD DROP; $t -N DOCKER-USER; $t -A DOCKER-USER -j RETURN; $t -A FORWARD -j DOCKER-USER",
            "$t -N WALL; $t -A WALL -m comment --comment 'the \"end\"' -j DROP; $t -A FORWARD -j WALL",
            "$t -A FORWARD ! -i lo -p tcp -m conntrack --ctstate NEW -j REJECT",
        ] {
            Lab::new().check(&format!("for t in iptables-{backend} ip6tables-{backend}; do {rules}; done"));
        }
    }
}

#[test]
fn the_firewall_decides_on_the_ports_that_coracle_does_not_serve() {
    let nft = "nft 'table inet wall { chain input { type filter hook input priority 0; tcp dport 83 accept;
               meta l4proto tcp reject with tcp reset; }; }'";
    let iptables = |backend: &str| {
        format!(
            "t=iptables-{backend}; $t -A INPUT -p tcp --dport 83 -j ACCEPT; $t -A INPUT -p tcp -j REJECT --reject-with tcp-reset"
        )
    };
    for script in [nft.to_owned(), iptables("nft"), iptables("legacy")] {
        let mut lab = Lab::new();
        lab.host.serve_tcp(83, "allowed");
        lab.sh(&script);
        // The rule of a cluster that opens every port, which a later start replaces.
        lab.with_kernel(async |kernel| kernel.admit("coracle0", HostAccess::All).await.expect("admit"));
        lab.start();
        lab.assert_connected(&script);
        assert_eq!(lab.pods[1].call_tcp("192.0.2.1:83"), "allowed 10.244.0.3", "{script}");
        assert_eq!(lab.pods[1].call_tcp("192.0.2.1:5432"), "ConnectionRefused", "{script}");
        assert_eq!(lab.pods[1].call_tcp("10.244.0.1:5432"), "ConnectionRefused", "{script}");
    }
}

#[test]
fn the_verdict_on_a_port_follows_nftables() {
    let lab = Lab::new();
    for (rules, expected) in [
        ("tcp dport { 22, 81 } accept", Open),
        ("tcp dport { 22, 443 } accept", Blocked),
        ("tcp dport { 22, 70-90 } accept", Open),
        ("tcp dport { 22, 70-80, 82-90 } accept", Blocked),
        ("tcp dport != { 22, 81 } accept; tcp dport != 80-82 accept", Blocked),
        ("tcp dport vmap { 22 : drop, 81 : accept }", Open),
        ("ct state vmap { established : accept, invalid : drop }; ct status dnat accept", Blocked),
        ("iifname { lo, docker0 } accept; ip saddr 10.244.2.0/23 accept; meta nfproto ipv6 accept", Blocked),
        ("ip saddr { 203.0.113.1, 203.0.113.9 } drop; iif uplink fib daddr type local accept", Open),
        ("ip saddr 192.0.2.0/24 tcp dport 81 accept", Open),
        ("ip saddr 203.0.113.0/24 accept", Unknown),
        ("meta mark 1 drop; accept", Unknown),
        ("meta l4proto . th dport { tcp . 22 } accept", Unknown),
    ] {
        let chain = format!("type filter hook input priority 0; {rules}; meta l4proto tcp reject with tcp reset");
        lab.assert_access(&format!("nft 'flush ruleset; table inet wall {{ chain base {{ {chain}; }}; }}'"), expected);
    }

    for (rules, expected) in [
        ("tcp dport 81 dnat to 192.0.2.1:82", Redirected),
        ("ip daddr 192.0.2.0/24 tcp dport { 22, 81 } redirect to 82", Redirected),
        ("ip daddr 10.96.0.1 dnat to 192.0.2.99; tcp dport 80 redirect to 82; meta mark 1 dnat to 192.0.2.99", Open),
    ] {
        let chain = format!("type nat hook prerouting priority -100; {rules}");
        lab.assert_access(&format!("nft 'flush ruleset; table ip wall {{ chain base {{ {chain}; }}; }}'"), expected);
    }
}

#[test]
fn the_verdict_on_a_port_follows_both_backends_of_iptables() {
    for backend in ["nft", "legacy"] {
        let lab = Lab::new();
        lab.sh(&format!("iptables-{backend} -A INPUT -p tcp -j REJECT --reject-with tcp-reset"));
        // Each rule goes before the earlier ones.
        for (rule, expected) in [
            ("-m state --state ESTABLISHED -j ACCEPT", Blocked),
            ("! -i up+ -j ACCEPT", Blocked),
            ("-s 10.244.1.0/24 -j ACCEPT", Blocked),
            ("-p tcp -m multiport --dports 22,82:90 -j ACCEPT", Blocked),
            ("-m mark --mark 1 -j ACCEPT", Unknown),
            ("-p tcp --syn --dport 80:81 -m addrtype --dst-type LOCAL -m comment --comment -j -j ACCEPT", Open),
            ("-s 203.0.113.1 -j DROP", Open),
            ("-p tcp ! --syn -m state --state NEW -j DROP", Open),
        ] {
            lab.assert_access(&format!("iptables-{backend} -I INPUT {rule}"), expected);
        }
    }
}

#[test]
fn a_host_port_leaves_a_program_its_port() {
    let mut lab = Lab::new();
    lab.start();
    let call = |to: &str| lab.outside.call_tcp(to);
    wait_for("the pod at its host port", TIMEOUT, || call("192.0.2.1:8080").starts_with("pod"));
    let listen = |address: &'static str| lab.host.run(move || std::net::TcpListener::bind(address).expect("listen"));
    let is_spared = |address: &str| lab.sh("nft list chain ip coracle-network host-ports").contains(address);
    let on_loopback = listen("127.0.0.53:8080");
    wait_for("the exemption of the listener", TIMEOUT, || is_spared("127.0.0.53"));
    assert!(call("192.0.2.1:8080").starts_with("pod"), "the pod keeps the other addresses");
    drop(on_loopback);
    lab.host.serve_tcp(8080, "host");
    wait_for("the program at its port", TIMEOUT, || call("192.0.2.1:8080").starts_with("host"));
}

#[test]
fn specific_drops_are_left_in_force() {
    let mut lab = Lab::new();
    lab.sh("for t in iptables-nft iptables-legacy; do
              $t -A FORWARD -d 192.0.2.2 -p tcp --dport 83 -j REJECT; $t -A FORWARD -o docker0 -j DROP
              $t -A FORWARD -m conntrack --ctstate INVALID -j DROP; $t -A INPUT -p icmp -j DROP
            done
            nft 'table inet wall { chain base { type filter hook forward priority 0; ct state invalid drop; }; }'");
    assert_eq!(lab.findings(), []);
    lab.start();
    assert!(!lab.sh(DUMP).contains("coracle: "));
}

#[test]
fn iptables_can_save_and_restore_our_rules() {
    let mut lab = Lab::new();
    lab.sh("iptables-nft -A FORWARD -j REJECT");
    let before = lab.sh("iptables-nft -S");
    lab.start();
    let listed = lab.sh("iptables-nft -L -v -n >/dev/null; iptables-nft -Z; iptables-nft -S");
    assert!(listed.contains(r#"-A FORWARD -i coracle0 -m comment --comment "coracle: from coracle0" -j ACCEPT"#));
    lab.sh("iptables-nft-save -t filter >/run/rules; iptables-nft-restore /run/rules");
    assert_eq!(
        lab.with_kernel(async |kernel| kernel.admit("coracle0", HostAccess::Marked).await.expect("admit")).changes,
        0
    );
    assert_eq!(lab.sh("iptables-nft -S"), listed);
    lab.sh("iptables-nft -I FORWARD -j DROP");
    lab.assert_connected("a drop above our rules");
    lab.sh("iptables-nft -D FORWARD -j DROP");
    lab.reset();
    assert_eq!(lab.sh("iptables-nft -S"), before);
}

#[test]
fn ufw_with_its_defaults() {
    // ufw also writes sysctls, of which some are not per namespace.
    let mut lab = Lab::new();
    lab.check(
        "cp -a /etc/ufw /run/ufw; : >/run/ufw/sysctl.conf; mount --bind /run/ufw /etc/ufw
         ufw logging off; ufw --force enable",
    );
    assert_eq!(lab.access(81), Blocked);
    lab.assert_access("ufw limit 81/tcp", Open);
}

#[test]
fn owned_table_is_reported_and_does_not_stop_the_start() {
    let mut lab = Lab::new();
    let table = "add table inet firewalld { flags owner; chain f { type filter hook forward priority 10; reject; }; }";
    writeln!(lab.daemon("nft -i").stdin.as_mut().expect("piped"), "{table}").expect("write");
    wait_for("the owned table", TIMEOUT, || lab.sh("nft list ruleset").contains("flags owner"));
    lab.sh("iptables-nft -P INPUT DROP");
    lab.start();
    let admitted = lab.with_kernel(async |kernel| kernel.admit("coracle0", HostAccess::Marked).await.expect("admit"));
    let [finding] = admitted.unhandled.as_slice() else { panic!("{admitted:?}") };
    assert_eq!(finding.remedy, "run `firewall-cmd --zone=trusted --change-interface=coracle0`");
    assert_eq!(lab.pods[1].call_tcp("10.244.0.1:81"), "host 10.244.0.3", "other tables are still handled");
    lab.reset();
}

#[test]
fn firewalld_trusts_the_bridge_across_reloads_and_restarts() {
    const FIREWALLD: &str = "firewalld --nofork --nopid --log-file /run/firewalld.log";
    let mut lab = Lab::new();
    let bus = lab.dir.path().join("bus.conf");
    let config = r#"<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default">
        <allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"#;
    std::fs::write(&bus, config).expect("write");
    lab.sh("mkdir /run/dbus; cp -a /etc/firewalld /run/config; mount --bind /run/config /etc/firewalld");
    lab.daemon(&format!("dbus-daemon --nofork --config-file {}", bus.display()));
    wait_for("D-Bus", TIMEOUT, || lab.try_sh("test -S /run/dbus/system_bus_socket").is_ok());
    lab.daemon(FIREWALLD);
    wait_for("firewalld", TIMEOUT, || lab.try_sh("firewall-cmd --state").is_ok());
    let trusted =
        |lab: &Lab| lab.try_sh("firewall-cmd --zone=trusted --list-interfaces").map(|text| text.trim().to_owned());
    assert!(lab.findings().iter().any(|finding| finding.handled && finding.remedy.contains("trusted zone")));
    lab.start();
    assert_eq!(trusted(&lab).as_deref(), Ok("coracle0"));
    lab.assert_connected("firewalld");
    assert_eq!(lab.pods[1].call_tcp("192.0.2.1:5432"), "TimedOut", "the trusted zone does not open the host");
    a_bridge_without_marks_reaches_what_firewalld_opens(&lab);
    lab.sh("firewall-cmd --reload");
    lab.assert_connected("firewalld after a reload");
    let mut daemon = lab.daemons.pop().expect("firewalld");
    lab.sh(&format!("kill {}", daemon.id()));
    daemon.wait().expect("firewalld exits");
    lab.daemon(FIREWALLD);
    wait_for("the bridge in the trusted zone", TIMEOUT, || trusted(&lab).as_deref() == Ok("coracle0"));
    lab.assert_connected("firewalld after a restart");
    let openings = [Opening::Udp(8472), Opening::Protocol(4), Opening::Network("10.244.1.0/24".parse().expect("CIDR"))];
    let opened = "echo $(for list in ports protocols; do firewall-cmd --zone=public --list-$list; done
                  firewall-cmd --zone=trusted --list-sources)";
    for (desired, expected) in [(openings.to_vec(), "8472/udp 4 10.244.1.0/24"), (Vec::new(), "")] {
        let admitted = lab.with_kernel(async move |kernel| kernel.set_openings("coracle0", &desired, &openings).await);
        assert_eq!(admitted.expect("openings").unhandled, []);
        assert_eq!(lab.sh(opened).trim(), expected);
        assert_eq!([22, 81].map(|port| lab.access(port)), [Open, Blocked]);
    }
    lab.reset();
    assert_eq!(trusted(&lab).as_deref(), Ok(""));
    assert!(!lab.sh(DUMP).contains("coracle"));
}

/// As that of containers or of added nodes is.
fn a_bridge_without_marks_reaches_what_firewalld_opens(lab: &Lab) {
    let client = Namespace::new();
    lab.sh(&format!(
        "ip link add other type veth peer name eth0 netns {client}
         ip addr add 198.51.100.1/24 dev other; ip addr add fd00:1::1/64 dev other nodad; ip link set other up
         nsenter --net={client} sh -ec 'ip addr add 198.51.100.2/24 dev eth0; ip addr add fd00:1::2/64 dev eth0 nodad
             ip link set eth0 up'",
        client = client.path().display()
    ));
    [22, 7001, 7003].into_iter().for_each(|port| lab.host.serve_tcp(port, "host"));
    let reached = || [22, 7001, 7003].map(|port| client.call_tcp(&format!("198.51.100.1:{port}")).starts_with("host"));

    lab.with_kernel(async |kernel| kernel.admit("other", HostAccess::Marked).await.expect("admit"));
    wait_for("SSH alone, which the default zone has", TIMEOUT, || reached() == [true, false, false]);
    wait_for("SSH over IPv6", TIMEOUT, || client.call_tcp("[fd00:1::1]:22").starts_with("host"));
    assert_eq!(client.call_tcp("[fd00:1::1]:7001"), "ConnectionRefused");

    lab.sh("firewall-cmd --zone=trusted --add-port=7000-7002/tcp
            firewall-cmd --add-rich-rule='rule family=ipv4 source address=203.0.113.1 port port=7003 protocol=tcp accept'");
    let follow = || {
        lab.with_kernel(async |kernel| kernel.follow_firewalld("other").await.expect("followed"));
        lab.sh("nft --handle --stateless list table inet coracle-trusted-other")
    };
    assert_eq!(follow(), follow(), "an unchanged table is not written again");
    assert_eq!(reached(), [true, true, false]);

    lab.with_kernel(async |kernel| kernel.admit("other", HostAccess::All).await.expect("admit"));
    assert_eq!(reached(), [true; 3]);
    lab.with_kernel(async |kernel| {
        kernel.admit("other", HostAccess::Marked).await.expect("admit");
        kernel.withdraw("other").await.expect("withdraw")
    });
}

#[test]
fn reset_restores_the_side_effects_of_forwarding() {
    const SYSCTLS: &str = "cd /proc/sys/net; grep . ipv4/ip_forward ipv4/conf/all/*_redirects ipv6/conf/*/accept_ra \
                           ipv?/conf/*/*forwarding";
    let mut lab = Lab::new();
    lab.sh("ip link add unplugged up type veth peer name socket");
    lab.sh("sysctl -w net.ipv4.ip_forward=0 net.ipv4.conf.all.accept_redirects=0 net.ipv6.conf.all.forwarding=0 \
            net.ipv6.conf.uplink.accept_ra=1");
    lab.sh("cd /proc/sys/net; echo 1 | tee ipv4/conf/uplink/forwarding ipv6/conf/socket/f*rwarding");
    let before = lab.sh(SYSCTLS);
    lab.start();
    for link in ["uplink", "unplugged", "default"] {
        assert!(lab.sh(SYSCTLS).contains(&format!("{link}/accept_ra:2")), "{link} ignores router advertisements");
    }
    lab.reset();
    assert_eq!(lab.sh(SYSCTLS), before);
}
