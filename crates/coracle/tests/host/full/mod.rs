//! The life cycle of a cluster that is full of admission control and GitOps.

pub mod fixture;
mod objects;
mod previous;

use anyhow::Result;
use coracle_testkit::Lab;

use self::fixture::FullCluster;
use crate::cluster::host::{Host, join_arguments, with_logs};
use crate::site::{machines, upgrade::stripped};

const SHOP: &str = include_str!("shop.yaml");
const HEALTHY: &str = "coracle status >&2";
const INIT: &str = "init --foreground --control-plane-endpoint 192.0.2.11 --load-balancer-range 192.0.2.240-192.0.2.250 \
    --audit-policy-file audit.json --audit-log-path audit.log";

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn a_full_cluster_starts_repairs_itself_and_is_upgraded() -> Result<()> {
    with_machines(|hosts| {
        std::fs::write(hosts[0].machine.dir().join("audit.json"), objects::AUDIT_POLICY)?;
        let join = join_arguments(&hosts[0].start(INIT, "--discovery-token-ca-cert-hash")?)? + " --foreground";
        hosts[1].start(&join, "Ready after")?;
        let full = fill(&hosts[..2])?;

        reboot(&mut hosts[..2])?;
        works(&full, &hosts[..2])?;
        the_webhooks_pod_is_replaced_without_a_leader(&full, &hosts[0])?;

        objects::add_ons_come_and_go(&full, &hosts[0])?;
        objects::each_deleted_one_comes_back(&hosts[0])?;
        objects::a_policy_can_exempt_only_coracle(&hosts[0])?;
        objects::a_restart_writes_none(&mut hosts[0])?;

        while_every_write_is_refused(&full, hosts, &join)?;
        hosts[2].start(&join, "Ready after")?;
        hosts[2].load_image()?;
        works(&full, hosts)
    })
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn three_full_control_planes_are_rebooted_and_upgraded() -> Result<()> {
    with_machines(|hosts| {
        let flags = format!("--foreground {}", crate::ha::stacked::etcd_flag());
        let output = hosts[0].start(&format!("init --stacked-etcd --upload-certs {flags}"), "To add a machine")?;
        let join = format!("{} {flags}", join_arguments(&output)?);
        hosts[1].start(&join, "Ready after")?;
        let full = fill(&hosts[..2])?;
        hosts[2].start(&join, "Ready after")?;
        hosts[2].load_image()?;

        power_cycle(hosts)?;
        for host in hosts.iter_mut() {
            host.spawn("init --foreground")?;
        }
        works(&full, hosts)?;

        hosts[0].sh("cp bin/coracle new; echo >>new; coracle upgrade new")?;
        works(&full, hosts)
    })
}

#[test]
fn a_cluster_is_created_from_a_backup_that_refuses_every_write() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "old")?, Host::new(&lab, "new")?];
    let mut scenario = || {
        let [old, new] = &mut hosts;
        old.start("up", "Ready after")?;
        old.sh(concat!(
            "kubectl create --validate=false -f ",
            env!("CARGO_MANIFEST_DIR"),
            "/tests/host/full/closed.yaml"
        ))?;
        old.sh(&format!("coracle backup --data-dir data --file {}/full.backup", new.machine.dir().display()))?;
        old.stop()?;

        new.start("up --from full.backup", "Ready after")?;
        new.sh("kubectl delete validatingwebhookconfiguration closed")?;
        new.prints(HEALTHY, "")
    };
    let result = scenario();
    with_logs(result, &hosts)
}

/// Each machine has its own binary, which an upgrade replaces.
fn with_machines(scenario: fn(&mut [Host; 3]) -> Result<()>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let lab = Lab::new()?;
    let mut hosts = machines(&lab, dir.path(), &stripped(dir.path())?)?;
    let result = scenario(&mut hosts);
    with_logs(result, &hosts)
}

/// The webhook runs on the second machine.
fn fill(hosts: &[Host]) -> Result<FullCluster> {
    hosts.iter().try_for_each(Host::load_image)?;
    let full = FullCluster::install(&hosts[0].machine, hosts[1].machine.name())?;
    full.sync(&hosts[0].machine, SHOP)?;
    hosts.iter().try_for_each(runs_its_pod)?;
    Ok(full)
}

/// The webhook covers the Leases of the controllers and of the scheduler, which its new pod needs.
fn the_webhooks_pod_is_replaced_without_a_leader(full: &FullCluster, main: &Host) -> Result<()> {
    main.sh("kubectl -n policy scale deployment webhook --replicas 0")?;
    main.prints("kubectl -n policy get pods -o name", "")?;

    // After a reboot they may not have led at all, so only the latest state counts.
    for lease in ["kube-controller-manager", "kube-scheduler"] {
        let changes = format!("grep -E 'became the leader|running without the Lease' coracle.log | grep {lease}");
        main.prints(&format!("{changes} | tail -n 1 | grep -c 'running without'"), "1")?;
    }

    main.sh("kubectl -n policy scale deployment webhook --replicas 1")?;
    full.wait_enforced(&main.machine)
}

fn while_every_write_is_refused(full: &FullCluster, hosts: &mut [Host; 3], join: &str) -> Result<()> {
    full.refuse_all(&hosts[0].machine)?;
    hosts[2].fails(&format!("timeout 170 coracle {join} --data-dir data --resolv-conf="), "closed.policy.test")?;

    // This restarts each role.
    hosts[0].sh("cp bin/coracle new; echo >>new; coracle upgrade new")?;
    hosts[..2].iter().try_for_each(serves)?;

    power_cycle(&hosts[..2])?;
    restart(&mut hosts[0], "--disable local-path")?;
    restart(&mut hosts[1], "--node-labels team=a")?;
    hosts[..2].iter().try_for_each(runs_its_pod)?;

    let main = &hosts[0];
    for problem in
        ["cannot delete StorageClass local-path", "cannot write Node east", "cannot write Lease kube-node-lease/east"]
    {
        main.prints(
            &format!("{{ coracle status 2>&1 || true; }} | grep -c '{problem}: .*failed calling webhook'"),
            "1",
        )?;
    }

    full.admit_again(&main.machine)?;
    main.prints("kubectl get storageclasses -o name; kubectl get nodes -l team=a -o name", "node/east")
}

fn power_cycle(hosts: &[Host]) -> Result<()> {
    hosts.iter().try_for_each(|host| host.machine.power_off())?;
    hosts.iter().try_for_each(|host| host.machine.power_on())
}

fn reboot(hosts: &mut [Host]) -> Result<()> {
    power_cycle(hosts)?;
    hosts.iter_mut().try_for_each(|host| restart(host, ""))
}

/// Starts a node that has run before.
fn restart(host: &mut Host, flags: &str) -> Result<()> {
    let command = if host.machine.name() == "main" { INIT } else { "join --foreground" };
    host.start(&format!("{command} {flags}"), "Ctrl-C").map(drop)
}

fn works(full: &FullCluster, hosts: &[Host]) -> Result<()> {
    full.wait_enforced(&hosts[0].machine)?;
    hosts.iter().try_for_each(runs_its_pod)?;
    hosts.iter().try_for_each(serves)?;
    hosts[0].prints(HEALTHY, "")
}

fn runs_its_pod(host: &Host) -> Result<()> {
    resolves(host, "10.96.0.10")
}

/// Asks from the network of the node's server, without the API.
fn resolves(host: &Host, name_server: &str) -> Result<()> {
    let in_pod = "nsenter --net --target $(pgrep -of '^httpd -f')";
    let lookup = format!("timeout 3 busybox nslookup -type=a kubernetes.default.svc.cluster.local. {name_server}");
    host.prints(&format!("{in_pod} {lookup} | grep -ow 10.96.0.1"), "10.96.0.1")
}

fn serves(host: &Host) -> Result<()> {
    host.prints(&format!("curl -fsS -m 5 -H 'Host: shop.test' {}", host.machine.address()), "open")
}
