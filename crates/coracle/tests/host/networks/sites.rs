//! Plays the stories of `coracle-sites` on real machines, and checks its three rules with real traffic.
//!
//! `cargo xtask judge real-sites 17` replays a story, and a range searches for more.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use coracle_sites::{CONTROL_PLANE, Event, Owner, SECOND_LINK, Story, seeds};
use coracle_testkit::Lab;

use crate::networks::apply;
use crate::networks::dual_stack::{gets, server, service};
use crate::networks::host::{self, Host, IMAGE};

const NAMES: [&str; 2] = ["a", "b"];
/// A dual-stack site with a restart during an outage, when another link has an address in the Service CIDR, and one
/// without IPv4 at which a VPN starts.
const FEW_SEEDS: [u64; 2] = [2115, 93];
/// Of IPv6 and ICMP.
const PING_HEADER_BYTES: u32 = 48;

#[test]
fn a_few_generated_sites_keep_the_rules() -> Result<()> {
    match std::env::var_os("CORACLE_SEEDS") {
        Some(_) => seeds(0).try_for_each(run),
        None => FEW_SEEDS.into_iter().try_for_each(run),
    }
}

#[test]
#[ignore = "slow: CI runs a few sites"]
fn a_hundred_generated_sites_keep_the_rules() -> Result<()> {
    seeds(100).try_for_each(run)
}

#[test]
#[ignore = "slow: CI has the engine's scripts forwarding.sh and cluster.sh"]
fn generated_laptops_stay_closed_as_under_dockerd() -> Result<()> {
    for seed in seeds(18) {
        let story = Story::generate(seed);
        let owner = Owner::generate(seed);
        let replay = format!("replay it with `cargo xtask judge laptops {seed}`");
        println!("{story}{owner:?}\n{replay}");

        let paths = |program| open_paths(&story, owner, program).with_context(|| format!("{program}: {replay}"));
        let expected = paths("dockerd")?;
        println!("open: {expected}");
        for program in ["engine", "up"] {
            let found = paths(program)?;
            ensure!(found == expected, "{program} leaves {found:?} open, and dockerd {expected:?}: {replay}");
        }
    }
    Ok(())
}

/// Plays the first machine's part of a story with one program, and returns the open paths between the machine's links.
fn open_paths(story: &Story, owner: Owner, program: &str) -> Result<String> {
    let lab = Lab::new()?;
    let hosts = [Host::new(&lab, NAMES[0])?];
    set_up(&lab, &hosts, story)?;

    let changes = story.events.iter().filter_map(|event| match event {
        Event::Change(CONTROL_PLANE, change) => Some(format!("{change}\n")),
        _ => None,
    });
    std::fs::write(hosts[0].machine.dir().join("events.sh"), changes.collect::<String>())?;
    let Owner { routes, firewall, accepts } = owner;
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let variables = format!("program={program} routes={routes} firewall={firewall} accepts={accepts} image={IMAGE}");
    let script = format!("{variables} bash {root}/crates/coracle/tests/host/networks/laptop.sh {root}");
    hosts[0].sh(&format!("{script} >log 2>&1 || {{ tail -n 30 log; exit 1; }}; cat open"))
}

fn run(seed: u64) -> Result<()> {
    // Printed first, because a test that times out returns no error.
    let story = Story::generate(seed);
    let replay = format!("replay it with `cargo xtask judge real-sites {seed}`");
    println!("{story}{replay}");

    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, NAMES[0])?, Host::new(&lab, NAMES[1])?];
    let result = set_up(&lab, &hosts, &story).and_then(|()| play(&lab, &mut hosts, &story));
    host::with_logs(result, &hosts).context(replay)
}

fn set_up(lab: &Lab, hosts: &[Host], story: &Story) -> Result<()> {
    lab.sh("ip address flush dev switch scope global")?;
    for address in &story.router {
        lab.sh(&format!(
            "ip address add {address} dev switch {}",
            if address.addr().is_ipv6() { "nodad" } else { "" }
        ))?;
    }

    for (host, changes) in hosts.iter().zip(&story.setup) {
        let name_server = story.name_server.context("a name server")?;
        host.sh(&format!("server={name_server}\n{}", include_str!("sites.sh")))?;
        changes.iter().try_for_each(|change| host.sh(&change.to_string()).map(drop))?;
        reaches(host, &story.reached).context("before Coracle has run")?;
    }
    Ok(())
}

fn play(lab: &Lab, hosts: &mut [Host; 2], story: &Story) -> Result<()> {
    let mut init = format!("init --foreground --network {}", story.backend);
    init.extend(story.is_dual_stack.then_some(" --ip-families IPv4,IPv6"));
    init.extend(story.advertised.map(|ip| format!(" --apiserver-advertise-address {ip}")));
    let Some(pod_mtu) = story.pod_mtu else {
        hosts[0].fails(&format!("coracle {init} --data-dir data"), "MTU")?;
        return hosts[0].prints("nft list tables; ip -brief link | grep ^cor || true", "");
    };

    hosts.iter().try_for_each(Host::load_image)?;
    hosts[0].sh(&format!("coracle run --data-dir data --rm {IMAGE} true"))?;
    hosts[0].start(&init, "--discovery-token-ca-cert-hash")?;
    let join = host::join_arguments(&hosts[0].sh("coracle token create --print-join-command --data-dir data")?)?;
    hosts[1].start(&format!("{join} --foreground"), "Ready after")?;
    has_addresses(&hosts[0], &story.first_addresses)?;
    hosts.iter().try_for_each(|host| reaches(host, &story.reached))?;
    apply(&hosts[0], &[server("old", NAMES[1]), service("old")])?;
    hosts[0].prints("kubectl get pod old -o jsonpath='{.status.containerStatuses[0].ready}'", "true")?;

    let starts = [init.as_str(), "join --foreground"];
    for event in &story.events {
        match *event {
            Event::Change(machine, ref change) => drop(hosts[machine].sh(&change.to_string())?),
            Event::Restart(machine) => restart(&mut hosts[machine], "", starts[machine])?,
            Event::Upgrade(machine) => {
                has_addresses(&hosts[0], &[story.first_addresses[CONTROL_PLANE].clone()])?;
                restart(&mut hosts[machine], "rm -f data/node/addresses.json", starts[machine])?;
            }
        }
    }

    pods_work(hosts, story, pod_mtu)?;
    hosts.iter().try_for_each(|host| reaches(host, &story.reached_after))?;
    is_no_router(lab, &hosts[0], story)?;

    for (host, start) in hosts.iter_mut().zip(starts) {
        restart(host, "", start)?;
    }
    has_addresses(&hosts[0], &story.last_addresses)?;
    gets(&hosts[0], "new", "old", "old")
}

fn restart(host: &mut Host, meanwhile: &str, start: &str) -> Result<()> {
    host.stop()?;
    host.sh(meanwhile)?;
    host.start(start, "Ready after").map(drop)
}

fn reaches(host: &Host, addresses: &[IpAddr]) -> Result<()> {
    addresses.iter().try_for_each(|ip| host.prints(&format!("busybox ping -c 1 -W 1 {ip} >/dev/null"), ""))
}

fn has_addresses(control_plane: &Host, expected: &[Vec<IpAddr>]) -> Result<()> {
    for (name, ips) in NAMES.iter().zip(expected) {
        let get =
            format!(r#"kubectl get node {name} -o jsonpath='{{.status.addresses[?(@.type=="InternalIP")].address}}'"#);
        control_plane.prints(&get, &Vec::from_iter(ips.iter().map(IpAddr::to_string)).join(" "))?;
    }
    Ok(())
}

/// A new pod has the right MTU, and packets of that size reach a pod from before the events on the other node.
fn pods_work(hosts: &[Host; 2], story: &Story, mtu: u32) -> Result<()> {
    let first = &hosts[CONTROL_PLANE];
    has_addresses(first, &story.last_addresses)?;
    for host in hosts {
        host.prints("coracle net status --data-dir data | sed -n 's/^Pod MTU: *//p'", &mtu.to_string())?;
    }

    apply(first, &[server("new", NAMES[0])])?;
    first.prints("kubectl exec new -- cat /sys/class/net/eth0/mtu", &mtu.to_string())?;
    for ip in first.sh("kubectl get pod old -o jsonpath='{.status.podIPs[*].ip}'")?.split(' ') {
        let ping = format!("kubectl exec new -- ping -c 1 -W 1 -s {} {ip} >/dev/null", mtu - PING_HEADER_BYTES);
        first.prints(&ping, "")?;
    }
    gets(first, "new", "old", "old")
}

/// The router gets a route to a machine on the second link, which only the host itself may reach.
fn is_no_router(lab: &Lab, host: &Host, story: &Story) -> Result<()> {
    let Some(network) = story.second_network.filter(|network| network.addr().is_ipv4()) else { return Ok(()) };
    let [own, private] = [10, 76].map(|index| network.hosts().nth(index).unwrap_or(network.addr()));
    host.sh(&format!("ip netns add private; ip link set {SECOND_LINK}-far netns private"))?;
    let link = format!("{SECOND_LINK}-far");
    let address = format!("address add {private}/{} dev {link}", network.prefix_len());
    for command in [format!("link set {link} up"), address, format!("route add default via {own}")] {
        host.sh(&format!("ip -n private {command}"))?;
    }
    reaches(host, &[private])?;

    lab.sh(&format!("ip route add {private} via {}", story.first_addresses[CONTROL_PLANE][0]))?;
    ensure!(lab.sh(&format!("busybox ping -c 1 -W 1 {private}")).is_err(), "the host routes from its LAN to {network}");
    Ok(())
}
