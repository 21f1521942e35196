//! The backends that need IP-in-IP or WireGuard, which the test host's kernel may lack.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use coracle_guest::{File, Guest, Options};
use coracle_host_net::lab::Namespace;
use coracle_network::overlay::{Backend, preflight};

use crate::overlay::site::{Cluster, sh};
use crate::overlay::{NFT_FIREWALL, lifecycle_behind};

pub const IN_GUEST: &str = "CORACLE_IN_GUEST";
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Runs a test of this file inside a guest.
fn run_in_guest(test: &str) {
    let suite = File { source: std::env::current_exe().expect("this binary"), target: "/root/suite".to_owned() };
    let guest = Guest::start(&Options { files: [vec![suite], programs()].concat(), ..Options::default() });
    let script = format!(
        "{IN_GUEST}=1 RUST_BACKTRACE=0 PATH=/sbin:/bin /root/suite --ignored --exact overlay::guest::{test} 2>&1"
    );
    let output = guest.expect("a guest").ok(&script, TIMEOUT).expect("the test passes in the guest");
    assert!(output.contains("1 passed"), "{output}");
}

/// The host's programs that the tests run, with their libraries. busybox has no `nft`, and its `ip` is incomplete.
fn programs() -> Vec<File> {
    let script = "for name in sh ip bridge nft; do path=$(command -v $name); echo /sbin/$name $path
                  ldd $path | grep -o '/[^ ]*' | sed 's/.*/& &/'; done";
    let listing = Command::new("sh").args(["-ec", script]).output().expect("sh").stdout;
    let listing = String::from_utf8_lossy(&listing);
    let paths: BTreeMap<&str, &str> = listing.lines().filter_map(|line| line.split_once(' ')).collect();
    let file = |(target, source): (&str, &str)| File {
        source: std::fs::canonicalize(source).expect(source),
        target: target.to_owned(),
    };
    paths.into_iter().map(file).collect()
}

#[test]
fn preflight_agrees_with_the_kernel() {
    let host = Namespace::new();
    let supported = !sh(&host, "ip link add test type ipip local 192.0.2.1 2>&1 || echo no").ends_with("no\n");
    match host.block_on(async move || preflight(Backend::Ipip).await) {
        Ok(()) => assert!(supported),
        Err(error) => assert!(!supported && error.to_string().contains("modprobe ipip"), "{error}"),
    }
    host.block_on(async move || preflight(Backend::Mesh).await).expect("mesh runs with or without the module");
    assert!(!sh(&host, "ip link").contains("probe"));
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn ipip_lifecycle() {
    run_in_guest("subprocess_ipip_lifecycle");
}

#[test]
#[ignore = "runs in the guest"]
fn subprocess_ipip_lifecycle() {
    preflight_agrees_with_the_kernel();
    lifecycle_behind(&Cluster::new(Backend::Ipip), 1480, [NFT_FIREWALL; 3]);
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn mesh_lifecycle_and_relay() {
    run_in_guest("subprocess_mesh_lifecycle_and_relay");
}

#[test]
#[ignore = "runs in the guest"]
fn subprocess_mesh_lifecycle_and_relay() {
    lifecycle_behind(&Cluster::new(Backend::Mesh), 1420, [NFT_FIREWALL; 3]);
    crate::overlay::mesh_relays_around_a_broken_link();
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn mesh_sends_from_the_nodes_address() {
    run_in_guest("subprocess_mesh_sends_from_the_nodes_address");
}

#[test]
#[ignore = "runs in the guest"]
fn subprocess_mesh_sends_from_the_nodes_address() {
    crate::overlay::sends_from_the_nodes_address(Backend::Mesh);
}
