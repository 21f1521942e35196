//! Three control planes with stacked etcd and a virtual IP.

use anyhow::{Result, ensure};
use coracle_testkit::{etcd_program, modes_to_run};

use crate::ha::host::{self, Host};
use crate::ha::load::Load;
use crate::ha::{CONTROL_PLANE, HEALTHY, Site, VIRTUAL_IP, join_commands};

pub const CONTAINERS: &str = "kubectl get pods -l app=web \
    -o jsonpath='{range .items[*]}{.metadata.uid} {.status.containerStatuses[0].containerID} {end}'";

#[test]
fn survives_the_loss_of_each_machine() -> Result<()> {
    Site::run(3, |site| {
        let join = grow_from_the_embedded_store(site)?;
        let load = build(site, &join)?;
        // Beside other tests, a request may fail for lack of CPU, so only the slow test counts failures.
        restart_each_control_plane(site, &load)?;
        site.kill_each_machine(&load, worker_starts_without_the_server_it_joined, |_, _| Ok(()))?;
        site.verify(load)?;
        leave(site, 2)
    })
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn survives_upgrades_partitions_and_lost_data() -> Result<()> {
    Site::run(3, |site| {
        let join = site.hosts[0].start(&init(), "To add a machine")?;
        site.run_server(0, &site.hosts[0])?;
        failed_join_is_undone(site, &join_commands(&join)?.0)?;
        let load = build(site, &join)?;
        restart_each_control_plane(site, &load)?;
        ensure!(load.failed().is_empty(), "failed despite a retry: {:?}", load.failed());
        partitions(site, &load)?;
        etcd_is_restarted_and_defragmented(site)?;
        member_recovers_lost_data(site)?;
        site.verify(load)?;
        leave(site, 2)?;
        leave(site, 1)?;
        restores_a_backup(site)
    })
}

pub fn etcd_flag() -> String {
    format!("--etcd-binary={}", etcd_program("etcd").display())
}

pub fn init() -> String {
    format!("init {CONTROL_PLANE} --stacked-etcd --upload-certs --virtual-ip {VIRTUAL_IP} {}", etcd_flag())
}

/// Defines `etcdctl` as the manual does.
pub fn with_etcdctl(script: &str) -> String {
    let dir = etcd_program("etcdctl").with_file_name("");
    format!("PATH='{}':$PATH; . data/etcd/etcdctl.env; {script}", dir.display())
}

pub fn has_voters(host: &Host, names: &str) -> Result<()> {
    host.prints(&with_etcdctl("etcdctl member list | awk -F ', ' '{ print $3, $6 }' | sort | xargs"), names)
}

/// Returns the output of `init`.
fn grow_from_the_embedded_store(site: &mut Site) -> Result<String> {
    site.hosts[0].start("up", "Ready after")?;
    site.run_server(0, &site.hosts[0])?;
    let first = &mut site.hosts[0];
    first.prints(HEALTHY, "No problem was found.")?;
    let before = first.sh(CONTAINERS)?;
    first.stop()?;
    for (flags, message) in [
        ("--stacked-etcd --etcd-binary /nonexistent", "install etcd 3.5 or newer"),
        ("--virtual-ip 198.51.100.1", "is in no subnet of this machine"),
        ("--virtual-ip 192.0.2.11", "is this machine's own address"),
    ] {
        first
            .fails(&format!("timeout 170 coracle init --foreground --data-dir data --resolv-conf= {flags}"), message)?;
    }
    // `up` elects no leaders.
    first.sh("rm -f data/audit/audit.log")?;
    let output = first.start(&init(), "To add a machine")?;
    first.prints(CONTAINERS, &before)?;
    site.step("moved to stacked etcd");
    Ok(output)
}

/// Joins the other machines and starts the load.
fn build(site: &mut Site, init_output: &str) -> Result<Load> {
    let (control_plane, worker) = join_commands(init_output)?;
    let wrong_key = format!("{worker} --control-plane --certificate-key {}", "0".repeat(64));
    site.hosts[1].fails(&format!("coracle {wrong_key} --data-dir data"), "is not that of the latest upload")?;
    site.hosts[1].assert_untouched()?;
    site.hosts[1].start(&format!("{control_plane} {CONTROL_PLANE} {}", etcd_flag()), "Ready after")?;
    // Any control plane can invite the next.
    site.hosts[1].prints("coracle token create --print-join-command --control-plane >command", "")?;
    let control_plane = host::join_arguments(&site.hosts[1].sh("cat command")?)?;
    site.hosts[2].start(&format!("{control_plane} {CONTROL_PLANE} {}", etcd_flag()), "Ready after")?;
    has_voters(&site.hosts[0], "c0 false c1 false c2 false")?;
    site.step("three control planes");

    let first = site.hosts[0].machine.address().to_string();
    site.hosts[3].start(&format!("{worker} --foreground"), "Ready after")?;
    site.hosts[4].start(&format!("{} --foreground", worker.replace(VIRTUAL_IP, &first)), "Ready after")?;
    let endpoint = format!("{VIRTUAL_IP}:6443");
    site.connect_client(&endpoint)?;
    (3..5).try_for_each(|index| site.run_server(index, &site.client))?;
    site.client
        .prints("kubectl get service web >/dev/null || kubectl create service clusterip web --tcp 80 >/dev/null", "")?;
    site.client
        .prints("kubectl get nodes --no-headers | awk '$3 == \"control-plane\" { print $1 }' | xargs", "c0 c1 c2")?;
    site.wait_until_healthy()?;
    let status = site.status(1)?;
    let count = |part: &str| status[part].as_array().map_or(0, |entries| entries.len());
    ensure!(["nodes", "leaders", "etcdMembers"].map(count) == [5, 3, 3], "{status}");
    site.hosts[3].prints("coracle status --data-dir data | grep -c '^https.* Ready'", "3")?;
    site.step("two workers");
    Load::start(&site.client, &endpoint)
}

/// What an upgrade does.
fn restart_each_control_plane(site: &mut Site, load: &Load) -> Result<()> {
    site.client.prints(&format!("{CONTAINERS} >containers"), "")?;
    for index in modes_to_run(0..site.control_planes) {
        site.hosts[index].stop()?;
        site.hosts[index].sh(&format!("! ip address | grep -F {VIRTUAL_IP}/ && ! pgrep -x etcd"))?;
        load.wait_for_writes()?;
        site.restart(index)?;
        site.wait_until_healthy()?;
    }
    site.step("restarted each control plane");
    site.client.prints(CONTAINERS, &site.client.sh("cat containers")?)
}

fn worker_starts_without_the_server_it_joined(site: &mut Site, dead: usize) -> Result<()> {
    if dead != 0 {
        return Ok(());
    }
    site.hosts[1].prints("{ coracle status --data-dir data || true; } | grep -c '^etcd member c0 '", "1")?;
    site.hosts[4].stop()?;
    site.restart(4)?;
    // Only a worker that has reached another server runs a new pod.
    let run = format!(r#"kubectl run later --image {} --overrides '{{"spec":{{"nodeName":"w1"}}}}'"#, host::IMAGE);
    site.client.prints(&format!("kubectl get pod later >/dev/null || {run} >/dev/null"), "")?;
    site.client.prints("kubectl get pod later -o jsonpath='{.status.phase}'", "Running")?;
    site.wait_for_controllers_without(dead)
}

/// Resets the last control plane.
fn leave(site: &mut Site, index: usize) -> Result<()> {
    site.hosts[index].stop()?;
    let output = site.hosts[index].sh("coracle reset --keep-engine=false --data-dir data --yes 2>&1")?;
    ensure!(output.starts_with(&format!("Removed the control plane c{index} in ")), "{output}");
    site.hosts[index].assert_untouched()?;
    site.control_planes = index;
    has_voters(&site.hosts[0], &["c0 false", "c1 false"][..index].join(" "))?;
    site.client.prints(&format!("kubectl get node c{index} --ignore-not-found"), "")?;
    site.step("a control plane has left");
    site.wait_until_healthy()
}

/// The join fails after its member has got a vote.
fn failed_join_is_undone(site: &Site, join: &str) -> Result<()> {
    let flags = format!("--data-dir data --resolv-conf= --foreground {} --audit-log-path /proc/none/log", etcd_flag());
    site.hosts[1].fails(&format!("timeout 170 coracle {join} {flags}"), "/proc/none")?;
    site.hosts[1].assert_untouched()?;
    has_voters(&site.hosts[0], "c0 false")?;
    site.step("a failed join was undone");
    site.hosts[0].prints("kubectl get nodes -o name", "node/c0")
}

fn partitions(site: &Site, load: &Load) -> Result<()> {
    let leader = site.leader("kube-controller-manager")?;
    let second = &site.hosts[(leader + 1) % 3];
    let last = &site.hosts[(leader + 2) % 3];
    site.hosts[leader].machine.disconnect()?;
    load.wait_for_writes()?;
    site.wait_for_controllers_without(leader)?;
    site.step("the majority has a new leader");

    second.machine.disconnect()?;
    last.prints("{ kubectl create configmap refused 2>&1 || true; } | grep -c 'etcd is unavailable'", "1")?;
    last.fails("coracle status --data-dir data", "is not ready")?;
    let call = "nsenter --all --target $(pgrep --oldest -f '^httpd -f') /bin/timeout 3 /bin/wget -qO- http://web";
    site.hosts[3].prints(call, "served")?;
    site.hosts[leader].machine.connect()?;
    second.machine.connect()?;
    load.wait_for_writes()?;
    site.virtual_ip_holder()?;
    site.step("the quorum is back");
    site.wait_until_healthy()
}

fn etcd_is_restarted_and_defragmented(site: &mut Site) -> Result<()> {
    site.hosts[1].sh("kill -KILL $(cut -d' ' -f2 data/etcd/pid)")?;
    site.hosts[1].process()?.wait_for_log("restarting etcd", host::TIMEOUT)?;
    // This leaves etcd running.
    site.hosts[2].process()?.stop("KILL")?;
    site.restart(2)?;
    site.wait_until_healthy()?;
    let fill = "for i in $(seq 40); do head -c 1000000 /dev/zero | etcdctl put filler; done >/dev/null
        test $(stat -c %s data/etcd/data/member/snap/db) -gt 35000000
        etcdctl compact $(etcdctl del filler --write-out=fields | awk '/\"Revision\"/ { print $3 }') >/dev/null";
    site.hosts[0].prints(&with_etcdctl(fill), "")?;
    site.hosts[0].prints("coracle status --data-dir data | grep -cE ' 1?[0-9] MiB$'", "3")?;
    site.step("defragmented");
    Ok(())
}

fn member_recovers_lost_data(site: &mut Site) -> Result<()> {
    site.hosts[1].stop()?;
    site.hosts[1].sh("rm -r data/etcd/data; coracle certs renew --data-dir data")?;
    site.restart(1)?;
    has_voters(&site.hosts[0], "c0 false c1 false c2 false")?;
    site.step("a member has copied the data again");
    site.wait_until_healthy()
}

/// The cluster is stopped, so both commands run etcd themselves.
fn restores_a_backup(site: &mut Site) -> Result<()> {
    site.hosts[0].stop()?;
    site.hosts[0].sh("coracle backup --data-dir data --file copy")?;
    site.restart(0)?;
    site.client.prints("kubectl delete service web --ignore-not-found >/dev/null", "")?;
    site.hosts[0].stop()?;
    site.hosts[0].sh("coracle restore --data-dir data copy --replace; ! pgrep -x etcd")?;
    site.restart(0)?;
    site.client.prints("kubectl get service web -o name", "service/web")
}
