//! What differs between the proxy modes, and changes of mode.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_guest::{File, Guest, Options};
use coracle_host_net::{HostNet as _, Kernel, RulesetEvent};
use coracle_json::{Value, json};
use coracle_nft::{Change, Family};
use coracle_plan_policy::{LocalPod, Planner, Settings};
use coracle_proxy::{Config, Mode, Rules};

use crate::{Fixture, IN_GUEST, config, http, modes, service, set, slice};

const WEB: &str = "10.96.0.1:8000";

pub fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn web(pods: &[usize]) -> Vec<(Value, Vec<Value>)> {
    vec![(service("web", "10.96.0.1", json!({})), vec![slice("web", http(), pods)])]
}

impl Fixture {
    fn sh(&self, script: &'static str) -> String {
        self.host.run(move || sh(script))
    }

    fn tables(&self) -> Vec<String> {
        self.host.block_on(async || Kernel::new().expect("netlink").tables(Family::Ip).await.expect("the tables"))
    }

    fn reset(&self) {
        let reset = async || coracle_proxy::reset(&config(), &Kernel::new().expect("netlink")).await.expect("reset");
        self.host.block_on(reset);
    }

    fn mode_error(&self) -> Option<String> {
        let config = self.config.clone();
        self.host.block_on(async move || {
            let mut rules = Rules::new(&config, Arc::new(Kernel::new().expect("netlink")));
            rules.check_mode().await.err().map(|error| error.to_string())
        })
    }
}

#[test]
fn network_policies_apply_to_the_endpoint() {
    for mode in modes() {
        let fixture = Fixture::new(mode);
        fixture.proxy(web(&[0]));
        let settings = Settings { family: Family::Ip, bridge: "coracle0".to_owned() };
        let mut planner = Planner::new(settings);
        let pod = LocalPod { namespace: "default".to_owned(), workload: Some(Arc::default()) };
        planner
            .set_local_pods(&(2..5).map(|host| ([10, 244, 0, host].into(), pod.clone())).collect::<BTreeMap<_, _>>());
        let policy = json!({"metadata": {}, "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [{"ipBlock": {"cidr": "10.244.0.3/32"}}]}], "egress": [{"ports": [{"port": 80}]}]}});
        planner.set_policy(&ObjectKey::new("default", "p"), Some(&coracle_json::from_value(policy).expect("a policy")));
        let changes = [vec![Change::ReplaceTable], planner.plan()].concat();
        let apply = async move || Kernel::new().expect("netlink").apply(Family::Ip, "policy", &changes).await;
        fixture.host.block_on(apply).expect("apply");
        let clients = [&fixture.pods[0], &fixture.pods[1], &fixture.pods[2], &fixture.host];
        let expected = ["pod0 10.244.0.1", "pod0 10.244.0.3", "TimedOut", "pod0 10.244.0.1"];
        assert_eq!(clients.map(|client| client.call_tcp(WEB)), expected, "{mode:?}");
    }
}

#[test]
fn iptables_save_shows_kube_proxys_chains() {
    let fixture = Fixture::new(Mode::Iptables);
    fixture.proxy_then(web(&[0, 1, 2]), web(&[0, 1]));
    fixture.proxy(web(&[0, 1]));
    let saved = fixture.sh("iptables-save -t nat");
    let count = |text: &str| saved.matches(text).count();
    assert_eq!(count("-A PREROUTING"), 1, "{saved}");
    assert_eq!(count("--comment \"default/web:http cluster IP\" -j KUBE-SVC-"), 1, "{saved}");
    assert_eq!((count(":KUBE-SEP-"), count("--probability 0.5")), (2, 1), "{saved}");
    assert_eq!(count("-j DNAT --to-destination 10.244.0.2:80"), 1, "{saved}");
}

#[test]
fn iptables_rules_are_repaired() {
    let fixture = Fixture::new(Mode::Iptables);
    let config = fixture.config.clone();
    fixture.host.block_on(async move || {
        let mut rules = Rules::new(&config, Arc::new(Kernel::new().expect("netlink")));
        set(&mut rules, web(&[0]), &[]);
        rules.sync().await.expect("sync");
        sh("iptables -t nat -F");
        rules.repair(&RulesetEvent::Unknown).await.expect("repair");
    });
    assert_eq!(fixture.pods[1].call_tcp(WEB), "pod0 10.244.0.3");
}

#[test]
fn iptables_lists_many_chains_less_often_unless_they_are_flushed() {
    let fixture = Fixture::new(Mode::Iptables);
    let config = fixture.config.clone();
    fixture.host.block_on(async move || {
        let mut rules = Rules::new(&config, Arc::new(Kernel::new().expect("netlink")));
        let numbered = |number: u8| {
            let name = format!("web{number}");
            let spec = json!({"ports": [{"name": "http", "port": 8000}]});
            (service(&name, &format!("10.96.0.{number}"), spec), vec![slice(&name, http(), &[0, 1])])
        };
        set(&mut rules, (1..=200).map(numbered).collect(), &[]);
        rules.sync().await.expect("sync");
        let is_complete = || sh("iptables -t nat -S KUBE-MARK-MASQ").contains("-A ");
        sh("iptables -t nat -F KUBE-MARK-MASQ");
        for is_repaired in [false, true] {
            rules.repair(&RulesetEvent::Unknown).await.expect("repair");
            assert_eq!(is_complete(), is_repaired);
        }
        sh("iptables -t nat -F");
        rules.repair(&RulesetEvent::Unknown).await.expect("repair");
        assert!(is_complete());
    });
}

#[test]
fn iptables_mode_replaces_nftables_and_is_removed_again() {
    let mut fixture = Fixture::new(Mode::Nftables);
    fixture.sh("iptables -t nat -N KUBE-KUBELET-CANARY");
    let chains = |fixture: &Fixture| fixture.sh("(iptables-save; ip6tables-save) | grep -cE 'KUBE|CORACLE'");
    for (pod, mode) in [Mode::Nftables, Mode::Iptables, Mode::Nftables].into_iter().enumerate() {
        fixture.config.mode = mode;
        fixture.proxy(web(&[pod]));
        assert_eq!(fixture.host.call_tcp(WEB), format!("pod{pod} 10.244.0.1"));
        assert_eq!(fixture.tables().contains(&config().table), mode == Mode::Nftables);
        assert_eq!(chains(&fixture) == "1\n", mode == Mode::Nftables);
    }
    fixture.config.mode = Mode::Iptables;
    fixture.proxy(web(&[0]));
    fixture.reset();
    assert_eq!(chains(&fixture), "1\n");
    assert!(!fixture.tables().iter().any(|table| table.contains("proxy")));
}

#[test]
fn iptables_chains_of_another_proxy_are_left_alone() {
    let fixture = Fixture::new(Mode::Iptables);
    fixture.sh("iptables -t nat -N KUBE-SERVICES");
    assert!(fixture.mode_error().expect("an error").contains("belongs to another service proxy"));
    fixture.reset();
    fixture.sh("iptables -t nat -S KUBE-SERVICES");
}

#[test]
fn a_kernel_without_ipvs_is_reported() {
    let error = Fixture::new(Mode::Ipvs).mode_error();
    let expected = "--proxy-mode ipvs cannot be used: the kernel has no IPVS; install the module ip_vs (CONFIG_IP_VS), \
        or use --proxy-mode nftables";
    assert_eq!(error.as_deref(), (!std::path::Path::new("/proc/net/ip_vs").exists()).then_some(expected));
}

#[test]
fn two_scenarios_pass_in_ipvs_mode() {
    run_in_guest("--exact scenario::a_load_balancer_on_the_nodes_address scenario::an_endpoint_can_be_on_the_host");
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn ipvs_mode_in_a_guest() {
    run_in_guest("--include-ignored --skip iptables_ --skip two_scenarios_pass --skip in_a_guest");
}

#[test]
#[ignore = "runs in the guest"]
fn subprocess_ipvs_mode() {
    schedulers_can_be_changed();
    removed_endpoints_keep_their_connections();
    only_our_virtual_servers_are_removed();
}

/// Runs this test program in a guest, whose kernel has IPVS.
fn run_in_guest(arguments: &str) {
    let file = |source: &str, target: &str| File { source: source.into(), target: target.to_owned() };
    let program = std::env::current_exe().expect("this program");
    let mut files = vec![file(&program.to_string_lossy(), "/bin/traffic"), file("/sbin/ipvsadm", "/bin/ipvsadm")];
    for library in sh("ldd /sbin/ipvsadm").split_whitespace().filter(|word| word.starts_with('/')) {
        files.push(file(&std::fs::canonicalize(library).expect("a library").to_string_lossy(), library));
    }
    let guest = Guest::start(&Options { files, ..Options::default() }).expect("a guest");
    let script = format!("{IN_GUEST}=1 traffic {arguments} --test-threads 1");
    let output = guest.ok(&script, Duration::from_secs(900)).unwrap_or_else(|error| panic!("{error:#}"));
    assert!(!output.contains("running 0 tests"), "{output}");
}

/// The lines of `ipvsadm -Ln` after its header, with single spaces.
fn listing(fixture: &Fixture) -> Vec<String> {
    let text = fixture.sh("ipvsadm -Ln");
    text.lines().skip(3).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

fn without_node_port(pods: &[usize], port: u16) -> Vec<(Value, Vec<Value>)> {
    let spec = json!({"ports": [{"name": "http", "port": 8000}]});
    vec![(service("web", "10.96.0.1", spec), vec![slice("web", json!({"name": "http", "port": port}), pods)])]
}

fn schedulers_can_be_changed() {
    let mut fixture = Fixture::new(Mode::Ipvs);
    fixture.proxy(without_node_port(&[0, 1], 80));
    assert_eq!(
        listing(&fixture),
        ["TCP 10.96.0.1:8000 rr", "-> 10.244.0.2:80 Masq 1 0 0", "-> 10.244.0.3:80 Masq 1 0 0"]
    );
    for (scheduler, endpoints) in [("rr", 2), ("wrr", 2), ("lc", 2), ("sh", 1)] {
        fixture.config = Config { ipvs_scheduler: scheduler.to_owned(), ..fixture.config };
        fixture.proxy(without_node_port(&[0, 1], 80));
        assert!(listing(&fixture)[0].starts_with(&format!("TCP 10.96.0.1:8000 {scheduler}")));
        assert_eq!(fixture.replies(&fixture.pods[2], WEB, 8).len(), endpoints, "{scheduler}");
    }
}

fn removed_endpoints_keep_their_connections() {
    let fixture = Fixture::new(Mode::Ipvs);
    let listener = fixture.pods[0].run(|| TcpListener::bind("0.0.0.0:81").expect("bind"));
    fixture.proxy(without_node_port(&[0], 81));
    let mut client = fixture.pods[2].run(|| TcpStream::connect(WEB).expect("connect"));
    let (mut server, _) = listener.accept().expect("accept");
    fixture.proxy(without_node_port(&[1], 81));
    fixture.proxy(without_node_port(&[], 81));
    assert_eq!(listing(&fixture), ["TCP 10.96.0.1:8000 rr", "-> 10.244.0.2:81 Masq 0 1 0"]);
    server.set_read_timeout(Some(Duration::from_secs(60))).expect("set the timeout");
    client.write_all(b"?").expect("send");
    server.read_exact(&mut [0]).expect("receive");
    assert_eq!(fixture.pods[2].call_tcp(WEB), "ConnectionRefused");
}

fn only_our_virtual_servers_are_removed() {
    let mut fixture = Fixture::new(Mode::Ipvs);
    let host_state = "ip rule; ip -6 rule; ipvsadm -Ln";
    fixture.sh("ipvsadm -A -t 203.0.113.1:80 -s rr");
    let before = fixture.sh(host_state);
    fixture.proxy(web(&[0]));
    fixture.config.mode = Mode::Nftables;
    fixture.proxy(web(&[1]));
    assert_eq!(fixture.pods[2].call_tcp(WEB), "pod1 10.244.0.4");
    assert_eq!(fixture.sh(host_state), before);
    fixture.config.mode = Mode::Ipvs;
    fixture.proxy(web(&[0]));
    fixture.reset();
    assert_eq!(fixture.sh(host_state), before);
}
