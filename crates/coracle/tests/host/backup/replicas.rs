//! Backups, moves and drains of an application that has replicas on two machines.

use anyhow::{Context as _, Result, ensure};

use super::moves::on_two_machines;
use crate::cluster::host::{self, Host, IMAGE};

const KUBECTL: &str = "kubectl -n shop";
const READY: &str = "kubectl -n shop get sts db -o jsonpath='{.status.readyReplicas}'";

#[test]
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

        no_replica_is_ahead_of_its_primary(first, worker).context("backup")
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
