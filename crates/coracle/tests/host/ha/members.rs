//! Stacked etcd on a slow disk, at a new address, with replaced members, and after the loss of its quorum.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Slowdown, etcd_program};

use crate::ha::host::{Host, TIMEOUT};
use crate::ha::stacked::{CONTAINERS, etcd_flag, has_voters, init, with_etcdctl};
use crate::ha::{CONTROL_PLANE, HEALTHY, Site, VIRTUAL_IP, join_commands};

const STATUS: &str = "{ coracle status --data-dir data || true; }";
const START: &str =
    "timeout 170 coracle init --foreground --audit-policy-file audit.json --data-dir data --resolv-conf=";
const REMOVED: &str = "was removed from the cluster";

#[test]
fn a_cluster_comes_back_from_one_control_plane() -> Result<()> {
    Site::run(3, |site| {
        let join = join_commands(&site.hosts[0].start(&init(), "To add a machine")?)?.0;
        site.run_server(0, &site.hosts[0])?;
        (1..3).try_for_each(|index| add(site, index, &join, ""))?;
        refuses_while_others_run(site)?;
        recovers_from_the_survivor(site)?;
        if !coracle_testkit::runs_all_modes() {
            return Ok(());
        }

        former_member_stops_and_rejoins(site)?;
        member_changes_its_address(site)
    })
}

#[test]
fn the_only_member_is_slow_moves_and_checks_its_version() -> Result<()> {
    Site::run(1, |site| {
        site.hosts[0].start(&init(), "To add a machine")?;
        site.connect_client(&format!("{VIRTUAL_IP}:6443"))?;
        status_needs_only_a_kubeconfig(&site.client)?;
        slow_disk_costs_no_lease_and_no_address(site)?;
        let host = &mut site.hosts[0];
        change_address(host, 111)?;
        host.prints(&with_etcdctl("etcdctl member list | cut -d, -f4"), "https://192.0.2.111:2380")?;
        host.prints("kubectl get configmap slow1 -o name", "configmap/slow1")?;
        host.stop()?;
        refuses_a_version_that_cannot_follow(host)?;
        host.sh("mv data/etcd/data/member/snap/db db; head -c 65536 /dev/zero >data/etcd/data/member/snap/db")?;
        host.fails(START, "/data is damaged: stop Coracle, move that directory away")?;
        host.sh("mv db data/etcd/data/member/snap/db")?;
        change_address(host, 112)?;
        site.restart(0)?;
        site.hosts[0].prints("kubectl get configmap slow1 -o name", "configmap/slow1")
    })
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn members_go_with_their_nodes_and_removed_ones_are_reported() -> Result<()> {
    Site::run(4, |site| {
        let join = join_commands(&site.hosts[0].start(&init(), "To add a machine")?)?.0;
        (1..3).try_for_each(|index| add(site, index, &join, ""))?;
        site.hosts[2].machine.power_off()?;
        site.hosts[0].prints(&format!("{STATUS} | grep -c '^the next failure .* 2 of 3 running'"), "1")?;
        site.hosts[0].prints("kubectl delete node c2 --ignore-not-found >/dev/null", "")?;
        add(site, 3, &join, "--node-name c2")?;
        has_voters(&site.hosts[0], "c0 false c1 false c2 false")?;
        site.step("replaced a dead control plane");

        // The old machine takes nothing of its replacement with it.
        site.hosts[2].machine.power_on()?;
        site.hosts[2].fails(START, "coracle recover --rejoin")?;
        site.hosts[0].prints(HEALTHY, "No problem was found.")?;
        site.hosts[2].sh("coracle reset --data-dir data --yes")?;
        site.hosts[0].prints("kubectl get node c2 -o name", "node/c2")?;

        let remove = "etcdctl member list | awk -F ', ' '$3 == \"c1\" { print $1 }' | xargs -r etcdctl member remove";
        site.hosts[0].prints(&with_etcdctl(&format!("{remove} >/dev/null")), "")?;
        site.hosts[1].process()?.wait(TIMEOUT)?;
        ensure!(site.hosts[1].process()?.log().contains(REMOVED));
        site.hosts[0].prints(&format!("{STATUS} | grep -c '^control plane c1 is not a member of etcd'"), "1")?;
        site.hosts[1].prints("coracle recover --rejoin --data-dir data >/dev/null", "")?;
        site.restart(1)?;
        has_voters(&site.hosts[0], "c0 false c1 false c2 false")
    })
}

/// `CORACLE_ETCD_NEXT` may name programs of later minor versions, separated by colons, which no distribution has yet.
#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn etcd_is_upgraded_in_steps() -> Result<()> {
    let patched = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/etcd-sid/usr/bin/etcd");
    let later = std::env::var("CORACLE_ETCD_NEXT").unwrap_or_default();
    let steps = [patched.to_str().context("path")?].into_iter().chain(later.split_terminator(':'));
    Site::run(3, |site| {
        let join = join_commands(&site.hosts[0].start(&init(), "To add a machine")?)?.0;
        (1..3).try_for_each(|index| add(site, index, &join, ""))?;
        site.run_server(0, &site.hosts[0])?;
        for program in steps {
            for index in 0..3 {
                site.hosts[index].stop()?;
                site.hosts[index].start(&format!("init {CONTROL_PLANE} --etcd-binary {program}"), "Ready after")?;
                site.wait_until_healthy()?;
            }
            let version = site.client.sh(&format!("{program} --version | awk 'NR == 1 {{ print $3 }}'"))?;
            site.hosts[0].prints(&format!("{STATUS} | grep -cF ' {version} '"), "3")?;
            has_voters(&site.hosts[0], "c0 false c1 false c2 false")?;
            site.step(&format!("etcd {version}"));
        }
        recovers_from_the_survivor(site)?;
        former_member_stops_and_rejoins(site)
    })
}

fn add(site: &mut Site, index: usize, join: &str, flags: &str) -> Result<()> {
    site.hosts[index].start(&format!("{join} {CONTROL_PLANE} {} {flags}", etcd_flag()), "Ready after").map(drop)
}

fn change_address(host: &Host, last_byte: u8) -> Result<()> {
    let script = format!(
        "route=$(ip -4 route show default); ip -4 address flush dev eth0; ip address add 192.0.2.{last_byte}/24 dev eth0
         test -z \"$route\" || ip route replace $route"
    );
    host.sh(&script).map(drop)
}

fn status_needs_only_a_kubeconfig(client: &Host) -> Result<()> {
    client.sh(
        "install -m 644 ~/.kube/config /run/kubeconfig; touch /run/program; mount --bind bin/coracle /run/program",
    )?;
    let status = "KUBECONFIG=/run/kubeconfig setpriv --reuid 65534 --regid 65534 --clear-groups /run/program status";
    client.prints(&format!("{status} | grep -cE '^(c0 +Ready|etcd .* not checked|No problem was found)'"), "3")
}

fn slow_disk_costs_no_lease_and_no_address(site: &mut Site) -> Result<()> {
    let leases = "kubectl -n kube-system get lease kube-scheduler coracle-virtual-ip -o name | wc -l";
    site.client.prints(leases, "2")?;
    let coracle = site.hosts[0].process()?.pid().context("Coracle has exited")?;
    let slow = Slowdown::start(etcd_of(coracle)?, Slowdown::SYNCS, Duration::from_millis(600))?;
    // Each request needs the virtual IP, and is not repeated.
    site.client.sh("for i in 1 2 3; do kubectl create configmap slow$i; done")?;
    drop(slow);
    ensure!(!site.hosts[0].process()?.log().contains("lost the leadership"));
    site.step("served on a slow disk");
    Ok(())
}

/// Returns the process ID of a Coracle's etcd, as the test sees it.
fn etcd_of(coracle: u32) -> Result<u32> {
    let found = std::process::Command::new("pgrep").args(["-x", "etcd", "-P", &coracle.to_string()]).output()?;
    String::from_utf8(found.stdout)?.trim().parse().context("etcd does not run")
}

fn refuses_a_version_that_cannot_follow(host: &Host) -> Result<()> {
    let program = host.machine.dir().join("bin/etcd-next");
    std::fs::write(&program, "#!/bin/sh\necho 'etcd Version: 3.6.0'\n")?;
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
    host.fails(&format!("{START} --etcd-binary bin/etcd-next"), "first run etcd 3.5.26 or a later 3.5 release")?;
    host.sh(&format!("grep -F '{}' data/etcd/member.json", etcd_program("etcd").display())).map(drop)
}

fn refuses_while_others_run(site: &mut Site) -> Result<()> {
    site.hosts[0].prints(&format!("{STATUS} | grep -cE '^(WARNINGS|PROBLEMS|No problem was found)'"), "1")?;
    site.hosts[0].prints("grep -c :2379 data/etcd/member.json", "2")?;
    let files = "ls data/etcd; cat data/etcd/member.json";
    let before = site.hosts[0].sh(files)?;
    site.hosts[0].fails("coracle recover --data-dir data", "etcd still runs on another control plane")?;
    site.hosts[0].prints(files, &before)
}

fn recovers_from_the_survivor(site: &mut Site) -> Result<()> {
    let version = "kubectl get configmap last -o jsonpath='{.metadata.resourceVersion}'";
    site.hosts[0].prints("kubectl get configmap last >/dev/null || kubectl create configmap last >/dev/null", "")?;
    site.hosts[0].prints(&format!("{CONTAINERS} >containers; {version} >version"), "")?;
    site.hosts[0].sh("mkdir -p data/volumes/pvc; echo rows >data/volumes/pvc/file")?;
    (1..3).try_for_each(|index| site.hosts[index].machine.power_off())?;
    let survivor = &mut site.hosts[0];
    survivor.prints(&format!("{STATUS} | grep -c '^etcd has no quorum with 1 of 3 .*coracle recover'"), "1")?;
    survivor.fails("coracle recover --data-dir data", "Coracle must be stopped")?;
    survivor.fails("coracle backup --data-dir data --file none", "stop Coracle on this machine and run this again")?;
    survivor.process()?.stop("KILL")?;
    survivor.sh("kill -KILL $(cut -d' ' -f2 data/etcd/pid); coracle backup --data-dir data --file copy")?;
    // It is killed while etcd runs on the copy.
    survivor.sh("coracle recover --data-dir data & until pgrep -x etcd -P $! || ! kill -0 $!; do sleep 0.05; done
         kill -KILL $! || true; wait")?;
    survivor.sh("coracle recover --data-dir data")?;
    site.restart(0)?;
    let survivor = &site.hosts[0];
    has_voters(survivor, "c0 false")?;
    survivor.prints(CONTAINERS, &survivor.sh("cat containers")?)?;
    survivor.prints(&format!("test $({version}) -gt $(($(cat version) + 1000)); cat data/volumes/pvc/file"), "rows")?;
    survivor.prints(&format!("kubectl --server https://{VIRTUAL_IP}:6443 get --raw /readyz"), "ok")?;
    site.step("recovered");
    Ok(())
}

fn former_member_stops_and_rejoins(site: &mut Site) -> Result<()> {
    let former = &site.hosts[1];
    former.machine.power_on()?;
    former.fails(START, "coracle recover --rejoin")?;
    former.fails("coracle recover --data-dir data", "etcd still runs on another control plane")?;
    former.sh("coracle recover --rejoin --data-dir data")?;
    site.restart(1)?;
    site.hosts[0].prints("kubectl delete node c2 --ignore-not-found >/dev/null", "")?;
    has_voters(&site.hosts[0], "c0 false c1 false")?;
    site.control_planes = 2;
    site.step("a former member has rejoined");
    site.wait_until_healthy()
}

/// The other member alone has no quorum.
fn member_changes_its_address(site: &mut Site) -> Result<()> {
    site.hosts[1].stop()?;
    change_address(&site.hosts[1], 112)?;
    site.restart(1)?;
    site.hosts[0].prints(
        &with_etcdctl("etcdctl member list | grep -o 192.0.2.112:23.. | xargs"),
        "192.0.2.112:2380 192.0.2.112:2379",
    )?;
    site.step("a member has moved");
    site.wait_until_healthy()
}
