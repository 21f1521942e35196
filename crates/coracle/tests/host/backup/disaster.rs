//! A cluster runs PostgreSQL on a worker, loses all its machines, and comes back on a new one from one file.

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, Process};

use crate::cluster::host::{self, Host, IMAGE};

pub(super) const SQL: &str = "kubectl -n shop exec db-0 -- psql -At postgres -c";
const ROWS: &str = "1000|500500";
const BACKUP: &str = "coracle backup --data-dir data --volumes --images";
/// Prints how many pods of the machine are frozen, on either version of cgroups.
const FROZEN: &str = r#"name=$(sed -n 's/.*"instance": "\(.*\)".*/\1/p' data/cluster.json)
    { cat /sys/fs/cgroup/{freezer/,}$name/kubepods/*/pod*/{freezer.state,cgroup.freeze} 2>/dev/null || true; } | awk '/^(FROZEN|1)$/' | wc -l"#;
/// Prints all that a backup must keep of the files that `add_odd_files` makes.
const ODD_FILES: &str = r#"cd data/volumes/*_shop_data-db-0; stat -c '%N %F %a %u:%g %h %s %y' . odd odd/*
    test $(stat -c %b odd/sparse) -lt 1000; python3 -c 'import os; print(os.getxattr("odd/owned", "trusted.note"))'"#;

#[test]
#[ignore = "slow: CI restores a cluster on a new machine in `restic`"]
fn a_database_comes_back_on_a_new_machine() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = vec![Host::new(&lab, "new")?, Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario(hosts: &mut Vec<Host>) -> Result<()> {
    let [new, first, worker] = hosts.as_mut_slice() else { unreachable!("three machines") };
    run_database(first, worker)?;
    let odd_files = add_odd_files(worker)?;
    a_full_disk_leaves_nothing(first, worker)?;
    pods_thaw_whatever_is_killed(first, worker)?;
    // Its Coracle is down now.
    first.fails(&format!("{BACKUP} incomplete"), "pass --exclude-nodes worker")?;
    first.fails("coracle backup --verify incomplete", "undamaged, but incomplete")?;
    let partial = first.sh(&format!("{BACKUP} --exclude-nodes worker partial"))?;
    ensure!(partial.contains("Left out: volume pvc-") && partial.contains("the images of node worker"), "{partial}");
    worker.start("join --foreground", "Ready after")?;
    // The PVC stays in use for as long as its pod runs.
    first.sh("kubectl -n shop delete pvc data-db-0 --wait=false")?;
    let home = new.machine.dir().display();
    first.sh(&format!("echo a long passphrase >{home}/key; {BACKUP} --backup-key-file {home}/key {home}/all"))?;
    first.prints(&format!("{SQL} \"insert into orders values (1001)\""), "INSERT 0 1")?;
    first.prints("kubectl -n shop get pod db-0 -o jsonpath='{.status.containerStatuses[0].restartCount}'", "0")?;

    // This kills their processes and deletes their files.
    hosts.truncate(1);
    let new = &mut hosts[0];
    a_volume_that_does_not_fit_can_be_left_out(new)?;
    let output = new.start("up --from all --backup-key-file key", "Ready after")?;
    ensure!(output.contains("PVC shop/data-db-0 was being deleted, and is kept"), "{output}");
    let count = format!("{SQL} 'select count(*), sum(id) from orders'");
    new.prints(&count, ROWS)?;
    new.prints("kubectl -n shop exec db-0 -- sh -c 'echo $PASSWORD'", "sesame")?;
    new.prints("kubectl get nodes -o jsonpath='{.items[*].status.addresses[*].address}'", "192.0.2.11 new")?;
    ensure!(new.sh(ODD_FILES)? == odd_files, "{odd_files}\nbecame\n{}", new.sh(ODD_FILES)?);
    one_namespace_comes_back(new, &count)
}

/// The image is built on the worker, and only there.
pub(super) fn run_database(first: &mut Host, worker: &mut Host) -> Result<()> {
    let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
    worker.start(&format!("{join} --foreground"), "Ready after")?;
    worker.load_image()?;
    worker.sh(&format!(
        "mkdir app; echo postgres:x:70:70::/:/bin/sh >app/passwd
         printf 'FROM {IMAGE}\\nCOPY passwd /etc/passwd\\n' >app/Dockerfile; coracle build --data-dir data -t database:1 app"
    ))?;
    let manifest = super::with_tools(first, include_str!("database.yaml"))?;
    std::fs::write(first.machine.dir().join("database.yaml"), manifest)?;
    first.sh("kubectl cordon first; kubectl apply -f database.yaml")?;
    first.prints(&format!("{SQL} 'select 1'"), "1")?;
    first.sh(&format!("{SQL} 'create table orders as select generate_series(1, 1000) as id'")).map(drop)
}

fn add_odd_files(worker: &Host) -> Result<String> {
    worker.sh(r#"cd data/volumes/*_shop_data-db-0; mkdir -m 2750 odd; cd odd
        echo text >owned; chown 1234:5678 owned; chmod 4710 owned; ln owned second; mkfifo fifo; mknod whiteout c 0 0
        ln -s /etc/shadow link; chown -h 9:9 link; truncate -s 5G sparse; echo end >>sparse
        python3 -c 'import os; os.setxattr("owned", "trusted.note", b"kept")'"#)?;
    worker.sh(ODD_FILES)
}

fn a_full_disk_leaves_nothing(first: &Host, worker: &Host) -> Result<()> {
    first.sh("mkdir small; mount -t tmpfs -o size=512k tmpfs small")?;
    first.fails(&format!("{BACKUP} small/all"), "the disk is too full")?;
    first.prints("ls -A small", "")?;
    worker.prints(FROZEN, "0")
}

/// Begins a backup whose last pass waits for a lease on a file, so that its pod stays frozen. Returns the lease's holder
/// and the command.
fn begin_slow_copy(first: &Host, worker: &Host, name: &str) -> Result<[Process; 2]> {
    const LEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/data_loss/applications/lease.py");
    let hold = format!("exec python3 {LEASE} $(echo data/volumes/*/db)/leased 3600");
    let mut holder = worker.machine.spawn(name, worker.machine.command("sh").args(["-c", &hold]))?;
    holder.wait_for_log("held", host::TIMEOUT)?;

    let command = format!("exec bin/{BACKUP} {name}");
    let client = first.machine.spawn(name, first.machine.command("sh").args(["-c", &command]))?;
    worker.prints(FROZEN, "1").map(|()| [holder, client])
}

fn a_slow_link_freezes_nothing(first: &Host, worker: &Host) -> Result<()> {
    worker.sh("tc qdisc add dev eth0 root tbf rate 4mbit burst 32k latency 20ms")?;
    let mut command = first.machine.command("sh");
    let mut backup =
        first.machine.spawn("slow", command.args(["-c", &format!("bin/{BACKUP} slow && echo complete")]))?;
    worker.prints("tc -s qdisc show dev eth0 | awk '/Sent/ { print ($2 > 1000000) }'", "1")?;
    ensure!(worker.sh(FROZEN)? == "0", "the pod is frozen while its volume is on its way");

    worker.sh("tc qdisc del dev eth0 root")?;
    backup.wait_for_log("\ncomplete", host::TIMEOUT).map(drop)
}

fn pods_thaw_whatever_is_killed(first: &Host, worker: &mut Host) -> Result<()> {
    worker.sh("cd data/volumes/*/db; head -c 64M /dev/zero >large")?;
    a_slow_link_freezes_nothing(first, worker)?;
    worker.sh("rm data/volumes/*/db/large")?;

    let [mut holder, mut client] = begin_slow_copy(first, worker, "killed")?;
    let skipped = r#"kubectl get --raw /api/v1/nodes/worker/proxy/metrics/probes | grep -c 'db-0.*"unknown"'"#;
    first.prints(skipped, "1")?;
    let is_ready = "kubectl -n shop get endpointslices -l kubernetes.io/service-name=frozen -o jsonpath='{..ready}'";
    first.sh("kubectl -n shop expose pod db-0 --name frozen --port 5432")?;
    first.prints(is_ready, "false")?;
    client.stop("KILL")?;
    holder.stop("KILL")?;
    first.prints(is_ready, "true")?;
    first.sh("kubectl -n shop delete service frozen")?;
    worker.prints(FROZEN, "0")?;
    worker.prints("pgrep -cf '[t]haw-after-backup' || true", "0")?;

    let _processes = begin_slow_copy(first, worker, "orphaned")?;
    worker.process()?.stop("KILL")?;
    worker.prints(FROZEN, "0")?;
    worker.sh("rm data/volumes/*/db/leased").map(drop)
}

fn a_volume_that_does_not_fit_can_be_left_out(new: &Host) -> Result<()> {
    new.sh("mkdir -p small/volumes; mount -t tmpfs -o size=512k tmpfs small/volumes")?;
    let up = "bin/coracle up --no-node --data-dir small --kubeconfig small.conf --from all --backup-key-file key";
    let refusal = new.sh(&format!("! {up} 2>&1"))?;
    let (_, name) = refusal.split_once("pass --exclude-volumes ").with_context(|| refusal.clone())?;
    new.fails(&format!("{up} --exclude-volumes other"), "no data of a PersistentVolume other")?;
    let mut command = new.machine.command("sh");
    let mut process =
        new.machine.spawn("small", command.args(["-c", &format!("exec {up} --exclude-volumes {name}")]))?;
    new.prints("kubectl --kubeconfig small.conf -n shop get pvc -o name", "persistentvolumeclaim/data-db-0")?;
    ensure!(process.log().contains("its data is not restored"), "{}", process.log());
    process.stop("TERM").map(drop)
}

fn one_namespace_comes_back(new: &Host, count: &str) -> Result<()> {
    let restore = "coracle restore all --backup-key-file key --data-dir data --namespace shop";
    new.sh(&format!("{SQL} 'delete from orders where id > 1'"))?;
    let output = new.sh(restore)?;
    ensure!(output.contains("created 0 objects") && output.contains("keeps its present data"), "{output}");
    new.prints(count, "1|1")?;
    new.sh("kubectl delete namespace shop")?;
    // The restored volume is deleted like any other.
    new.prints("ls -A data/volumes", "")?;
    new.sh("kubectl create namespace shop; kubectl -n shop create quota none --hard=persistentvolumeclaims=0")?;
    new.prints("kubectl -n shop get quota none -o jsonpath='{.status.used.persistentvolumeclaims}'", "0")?;
    new.fails(restore, "create PersistentVolumeClaim data-db-0")?;
    new.prints("ls -A data/volumes; kubectl get pv -o name", "")?;
    let output = new.sh(&format!("kubectl -n shop delete quota none; {restore}"))?;
    ensure!(output.contains("PVC data-db-0 moves from node worker to new"), "{output}");
    new.prints(count, ROWS)?;

    // The policy changes after a backup that has no volumes.
    new.sh(r#"coracle backup --data-dir data --file objects
        kubectl patch $(kubectl get pv -o name) -p '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'
        kubectl -n shop delete statefulset/db pvc/data-db-0"#)?;
    let output = new.sh("coracle restore objects --data-dir data --namespace shop")?;
    ensure!(output.contains("gets the data that has survived in PersistentVolume"), "{output}");
    new.prints(count, ROWS)
}
