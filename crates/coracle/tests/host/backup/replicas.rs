//! Backups, moves and drains of an application that has replicas on two machines.

use anyhow::{Context as _, Result, ensure};

use super::moves::{COPIES, MOVE, PHASES, on_two_machines};
use crate::cluster::host::{self, Host, IMAGE, TIMEOUT};

const KUBECTL: &str = "kubectl -n shop";
const READY: &str = "kubectl -n shop get sts db -o jsonpath='{.status.readyReplicas}'";

#[test]
#[ignore = "slow: CI backs up replicas in `data_loss`, and drains a node in `moves`"]
fn replicas_are_captured_together_and_come_through_a_drain() -> Result<()> {
    on_two_machines(|first, worker| {
        let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
        let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
        worker.start(&format!("{join} --foreground"), "Ready after")?;
        first.load_image()?;

        first.sh("kubectl create namespace shop")?;
        create_claims(first, &[("data-db-0", "first"), ("data-db-1", "first"), ("data-db-2", "worker")])?;
        std::fs::write(first.machine.dir().join("db.yaml"), include_str!("replicas.yaml").replace("IMAGE", IMAGE))?;
        first.sh(&format!("{KUBECTL} create --validate=false -f db.yaml"))?;
        first.prints("ls data/volumes/*/followed | wc -l", "2")?;
        worker.prints("ls data/volumes/*/followed | wc -l", "1")?;

        no_replica_is_ahead_of_its_primary(first, worker).context("backup")?;
        a_move_needs_its_pod_back(first).context("move")?;
        a_drain_cordons_first_and_waits_for_no_removal(first, worker).context("drain")
    })
}

/// Each is a name and a node.
fn create_claims(first: &Host, claims: &[(&str, &str)]) -> Result<()> {
    for (name, node) in claims {
        first.sh(&format!(
            "echo 'apiVersion: v1\nkind: PersistentVolumeClaim\n\
             metadata: {{name: {name}, annotations: {{volume.kubernetes.io/selected-node: {node}}}}}\n\
             spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Mi}}}}}}' |
             {KUBECTL} create --validate=false -f -"
        ))?;
        first.prints(&format!("{KUBECTL} get pvc {name} -o jsonpath='{{.status.phase}}'"), "Bound")?;
    }
    Ok(())
}

fn no_replica_is_ahead_of_its_primary(first: &Host, worker: &Host) -> Result<()> {
    const WARNING: &str = "The volumes of StatefulSet shop/db may be of different moments";
    let backup = "coracle backup --data-dir data --volumes";
    let output = first.sh(&format!("{backup} together --pause-timeout 2m"))?;
    ensure!(output.contains("all pods of StatefulSet shop/db together") && !output.contains(WARNING), "{output}");
    let output = first.sh(&format!("{backup} apart --pause-timeout 1ms"))?;
    ensure!(output.contains("Volumes:  3") && output.contains(WARNING), "{output}");

    first.sh(&format!("{KUBECTL} scale sts db --replicas 0"))?;
    first.prints(&format!("{KUBECTL} get pods -o name"), "")?;
    for (file, has_warning) in [("apart", true), ("together", false)] {
        for host in [first, worker] {
            // The pods were deleted without a grace period, so they may still write.
            host.prints("pgrep -c httpd || true", "0")?;
            host.sh("rm -r data/volumes/pvc-*")?;
        }
        let output = first.sh(&format!("coracle restore --data-dir data {file} --volumes"))?;
        ensure!(output.contains(WARNING) == has_warning, "{output}");
    }

    let records = |ordinal: usize, file: &str| {
        let count =
            [first, first, worker][ordinal].sh(&format!("cat data/volumes/*_data-db-{ordinal}/{file} | wc -l"))?;
        anyhow::Ok(count.parse::<u64>()?)
    };
    for replica in 0..3 {
        let followed = records(replica, "followed")?;
        let own = records((replica + 1) % 3, "own")?;
        ensure!(followed <= own, "db-{replica} has {followed} records, and its primary {own}");
    }

    first.sh(&format!("{KUBECTL} scale sts db --replicas 3"))?;
    first.prints(READY, "3")
}

fn a_move_needs_its_pod_back(first: &Host) -> Result<()> {
    let command = format!("{MOVE} -n shop data-db-2 --to first");
    first.sh("cd data/volumes/*_data-db-0; touch sick")?;
    first.prints(READY, "2")?;
    first.fails(&command, "would not create pod db-2 again while pod db-0 is not ready")?;
    first.sh("rm data/volumes/*/sick")?;
    first.prints(READY, "3")?;

    // The test is this pod's operator, and replaces it only after the move has turned back.
    create_claims(first, &[("pg", "worker"), ("pg-wal", "worker")])?;
    let pod = r#"{
        "metadata": {"ownerReferences": [{"apiVersion": "example.com/v1", "kind": "Cluster", "name": "pg", "uid": "1", "controller": true}]},
        "spec": {"terminationGracePeriodSeconds": 0, "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "pg"}}]}}"#;
    let create = format!("{KUBECTL} run pg-1 --image {IMAGE} --overrides '{pod}' --command -- sleep 1d");
    first.sh(&create)?;
    first.prints(&format!("{KUBECTL} get pod pg-1 -o jsonpath='{{.status.phase}}'"), "Running")?;

    let mut moving = spawn(first, "move", &format!("{MOVE} -n shop pg --to first --step-timeout 20s"))?;
    first.prints("kubectl get pv -o json | grep -c isReturning", "1")?;
    first.sh(&create)?;
    ensure!(!moving.wait(TIMEOUT)?.success());
    first.sh("grep 'stays on node worker: Cluster shop/pg has not replaced pod pg-1' move.log")?;
    first.sh(&format!("{KUBECTL} delete pod pg-1")).map(drop)
}

fn a_drain_cordons_first_and_waits_for_no_removal(first: &Host, worker: &Host) -> Result<()> {
    const DRAIN: &str = "coracle node drain --data-dir data worker";
    const CORDON: &str = "kubectl get node worker -o jsonpath='{.spec.unschedulable}'";
    first.sh(&format!(
        "{KUBECTL} label pod db-2 role=primary; {KUBECTL} create pdb primary --selector role=primary --min-available 1"
    ))?;
    first.prints(&format!("{KUBECTL} get pdb primary -o jsonpath='{{.status.currentHealthy}}'"), "1")?;

    first.fails(&format!("{DRAIN} --timeout 1ms"), "still has pods")?;
    ensure!(first.sh(CORDON)?.is_empty());
    first.fails(&format!("kubectl cordon worker; {DRAIN} --timeout 1ms"), "still has pods")?;
    ensure!(first.sh(CORDON)? == "true");

    first.sh("kubectl uncordon worker")?;
    worker.sh("mount --bind data/volumes data/volumes; mount -o remount,bind,ro data/volumes")?;
    let mut drain = spawn(first, "drain", &format!("{DRAIN} --move-volumes"))?;
    // As an operator does, which hands the role over when it sees the cordon.
    first.prints(CORDON, "true")?;
    first.sh(&format!("{KUBECTL} label pod db-2 role-"))?;
    ensure!(drain.wait(TIMEOUT)?.success(), "{}", first.sh("cat drain.log")?);
    ensure!(first.sh("grep -c 'still has the outdated copy' drain.log")? == "3" && first.sh(COPIES)? == "5");
    let repeated = first.sh(&format!("{DRAIN} --move-volumes 2>&1"))?;
    ensure!(repeated.matches("still has the outdated copy").count() == 3, "{repeated}");

    worker.sh("mount -o remount,bind,rw data/volumes")?;
    first.prints(PHASES, "")?;
    worker.prints(COPIES, "0")
}

fn spawn(host: &Host, name: &str, command: &str) -> Result<coracle_testkit::Process> {
    host.machine.spawn(name, host.machine.command("sh").args(["-c", &format!("exec bin/{command}")]))
}
