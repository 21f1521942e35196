//! Two clusters on one fake host.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use coracle_host_net::{DeviceRoute, HostNet, Recorder};
use coracle_network::{Config, Network, reset};
use coracle_nft::{Change, Family};
use expect_test::expect;
use tempfile::TempDir;

fn config(dir: &TempDir, name: &str, pod_cidr: &str) -> Config {
    Config {
        bridge: name.to_owned(),
        table: format!("coracle-{name}-network"),
        pod_cidrs: vec![pod_cidr.parse().expect("a CIDR")],
        service_cidrs: vec!["10.96.0.0/12".parse().expect("a CIDR")],
        state_dir: Some(dir.path().to_owned()),
        ..Config::default()
    }
}

#[tokio::test]
async fn last_cluster_restores_the_original_sysctls() {
    let host = Arc::new(Recorder::new());
    let dir = TempDir::new().expect("temp dir");
    let (a, b) = (config(&dir, "a", "10.1.0.0/24"), config(&dir, "b", "10.2.0.0/24"));
    let _a = Network::start(a.clone(), host.clone()).await.expect("a network");
    expect![[r#"
        bridge a mtu 1500 10.1.0.1/24
        sysctl net/ipv4/ip_forward = 1
        sysctl net/ipv4/conf/a/send_redirects = 0
        sysctl net/ipv4/conf/a/route_localnet = 1
        route 10.96.0.0/12 dev a src 10.1.0.1
        admit a
        27 changes to table ip coracle-a-network"#]]
    .assert_eq(&host.take().join("\n"));
    let _b = Network::start(b.clone(), host.clone()).await.expect("a network");
    assert_eq!(reset(&a, &*host).await, []);
    assert_eq!(host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl").as_deref(), Some("1"));
    assert_eq!(reset(&b, &*host).await, []);
    assert_eq!(host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl").as_deref(), Some("0"));
    assert!(!dir.path().exists());
}

#[tokio::test]
async fn a_reset_keeps_the_forwarding_of_a_later_docker() {
    let host = Arc::new(Recorder::new());
    let dir = TempDir::new().expect("temp dir");
    let config = config(&dir, "a", "10.1.0.0/24");
    drop(Network::start(config.clone(), host.clone()).await.expect("a network"));
    host.set_routes(vec![DeviceRoute { net: "172.17.0.0/16".parse().expect("a CIDR"), device: "docker0".to_owned() }]);

    assert_eq!(reset(&config, &*host).await, []);
    assert_eq!(host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl").as_deref(), Some("1"));
}

/// Takes the changes of forwarding and of its policy.
fn forwarding(host: &Recorder) -> Vec<String> {
    host.take().into_iter().filter(|line| line.contains("ip_forward") || line.starts_with("policy")).collect()
}

#[tokio::test]
async fn only_who_turns_forwarding_on_sets_the_policy() {
    let on = "sysctl net/ipv4/ip_forward = 1";
    let off = "sysctl net/ipv4/ip_forward = 0";
    for (was_on, first_drops, expected) in [
        (false, true, &["policy ip FORWARD Drop", on, off, "policy ip FORWARD Unset"][..]),
        (false, false, &[on, off]),
        (true, true, &[on]),
    ] {
        let host = Arc::new(Recorder::new());
        let dir = TempDir::new().expect("temp dir");
        if was_on {
            host.set_sysctl("net/ipv4/ip_forward", "1").await.expect("a sysctl");
        }
        let first = Config { drops_forwarded: first_drops, ..config(&dir, "a", "10.1.0.0/24") };
        let second = Config { drops_forwarded: true, ..config(&dir, "b", "10.2.0.0/24") };
        for config in [&first, &second] {
            drop(Network::start(config.clone(), host.clone()).await.expect("a network"));
        }
        for config in [&first, &second] {
            assert_eq!(reset(config, &*host).await, []);
        }
        assert_eq!(forwarding(&host), expected);
    }
}

#[tokio::test]
async fn a_host_of_release_0_8_is_upgraded_and_reset() {
    let sysctls = r#""sysctls":{"net/ipv4/ip_forward":"0"}"#;
    let of_engine = |no_drop: bool| {
        let links = format!(r#""from":["eth0"],"to":["eth0"],"bridges":[],"noDrop":{no_drop}"#);
        format!(r#"{{{sysctls},"closedPaths":{{"net/ipv4/ip_forward":{{{links}}}}}}}"#)
    };
    let of_cluster = format!("{{{sysctls}}}");
    let off = "sysctl net/ipv4/ip_forward = 0";
    let closed = ["policy ip FORWARD Drop", off, "policy ip FORWARD Unset"];
    // The second value is `drops_forwarded` of the start before the reset, if there is one.
    for (journal, start, expected) in [
        (of_engine(false), Some(false), &closed[..]),
        (of_engine(false), None, &[off]),
        (of_engine(true), Some(true), &[off]),
        (of_cluster.clone(), Some(true), &closed),
        (of_cluster, Some(false), &[off]),
    ] {
        let host = Arc::new(Recorder::new());
        let dir = TempDir::new().expect("temp dir");
        let namespace = std::fs::metadata("/proc/thread-self/ns/net").expect("a namespace").ino();
        std::fs::write(dir.path().join(format!("{namespace}.json")), &journal).expect("write");
        host.set_sysctl("net/ipv4/ip_forward", "1").await.expect("a sysctl");
        if journal == of_engine(false) {
            host.apply(Family::Ip, "coracle-forwarding", &[Change::ReplaceTable]).await.expect("a table");
        }
        host.take();

        let config = Config { drops_forwarded: start == Some(true), ..config(&dir, "a", "10.1.0.0/24") };
        if start.is_some() {
            drop(Network::start(config.clone(), host.clone()).await.expect("a network"));
            assert_eq!(host.tables(Family::Ip).await.expect("tables"), ["coracle-a-network"]);
        }
        assert_eq!(reset(&config, &*host).await, []);
        assert_eq!(forwarding(&host), expected, "{journal}");
        assert_eq!(host.tables(Family::Ip).await.expect("tables"), [""; 0]);
    }
}

#[test]
fn clusters_start_and_reset_at_the_same_time() {
    let host = Arc::new(Recorder::new());
    let dir = TempDir::new().expect("temp dir");
    let forwarding = async || host.sysctl("net/ipv4/ip_forward").await.expect("a sysctl");
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let cycle = async |number: u8| {
        let config = config(&dir, &format!("c{number}"), &format!("10.{number}.0.0/24"));
        for _ in 0..200 {
            let network = Network::start(config.clone(), host.clone()).await.expect("a network");
            assert_eq!(forwarding().await.as_deref(), Some("1"));
            drop(network);
            assert_eq!(reset(&config, &*host).await, []);
        }
    };
    std::thread::scope(|scope| {
        for number in 1..=3 {
            scope.spawn(move || runtime().block_on(cycle(number)));
        }
    });
    assert_eq!(runtime().block_on(forwarding()).as_deref(), Some("0"));
    assert!(!dir.path().exists());
}

#[tokio::test]
async fn added_service_cidrs_are_routed() {
    let host = Arc::new(Recorder::new());
    let dir = TempDir::new().expect("temp dir");
    let network = Network::start(config(&dir, "a", "10.1.0.0/24"), host.clone()).await.expect("a network");
    host.set_routes(vec![DeviceRoute { net: "192.168.1.0/24".parse().expect("a CIDR"), device: "eth0".to_owned() }]);
    host.take();
    let set = async |cidrs: &[&str]| {
        let cidrs: Vec<ipnet::IpNet> = cidrs.iter().map(|cidr| cidr.parse().expect("a CIDR")).collect();
        network.set_service_cidrs(&cidrs).await.expect("routes");
        host.take()
    };
    assert_eq!(set(&["10.96.0.0/12"]).await, [""; 0], "already routed");
    assert_eq!(set(&["10.96.0.0/12", "10.50.0.0/24"]).await, ["route 10.50.0.0/24 dev a src 10.1.0.1"]);
    assert_eq!(set(&["10.50.0.0/24", "192.168.0.0/16"]).await, [""; 0], "the host's own route is kept");
    assert_eq!(set(&[]).await, ["delete route 10.50.0.0/24 dev a"]);
}

#[tokio::test]
async fn rejects_cidrs_routed_elsewhere() {
    let host = Arc::new(Recorder::new());
    let dir = TempDir::new().expect("temp dir");
    let start = async |net: &str| {
        let net = net.parse().expect("a CIDR");
        host.set_routes(vec![DeviceRoute { net, device: "docker0".to_owned() }]);
        let started = Network::start(config(&dir, "a", "10.1.0.0/24"), host.clone()).await;
        started.map_or_else(|error| error.to_string(), |_| "started".to_owned())
    };
    let conflict = |what, net, flag| {
        format!(
            "the {what} cannot be used: {net} is routed to docker0 on this host: choose another network with {flag} for a new cluster; one that is stopped frees its networks with `coracle reset --keep-data --data-dir DIR`, and a named one with `coracle cluster stop NAME`"
        )
    };
    assert_eq!(start("10.1.0.0/24").await, conflict("pod CIDR 10.1.0.0/24", "10.1.0.0/24", "--pod-cidr"));
    assert_eq!(start("10.1.0.7/32").await, conflict("pod CIDR 10.1.0.0/24", "10.1.0.7/32", "--pod-cidr"));
    assert_eq!(start("10.100.0.0/16").await, conflict("service CIDR 10.96.0.0/12", "10.100.0.0/16", "--service-cidr"));
    assert_eq!(start("10.0.0.0/8").await, "started", "a wider route is no conflict");

    host.set_routes(vec![DeviceRoute { net: "10.100.0.0/16".parse().expect("a CIDR"), device: "wg0".to_owned() }]);
    let restarted = Network::start(Config { has_run: true, ..config(&dir, "a", "10.1.0.0/24") }, host.clone()).await;
    assert!(restarted.is_ok(), "a narrower route that has come since the first start");
}
