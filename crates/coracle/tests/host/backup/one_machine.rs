//! The volumes of one machine with two nodes stay with their PVCs through a restore, a move and a missing disk.

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, coracle_binary};

use crate::cluster::host::{self, Host, IMAGE, TIMEOUT};

const READY: &str = "Ready after";
const READ: &str = "for pod in one node-2; do coracle kubectl exec $pod -- cat /data/file; done";

#[test]
#[ignore = "slow: CI restores and moves volumes between machines"]
fn volumes_survive_a_restore_a_move_and_a_missing_disk() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "one")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(host: &mut Host) -> Result<()> {
    host.start("up --nodes 2", READY)?;
    host.load_image()?;
    for node in ["one", "node-2"] {
        create_pod(host, node, node)?;
        host.prints(&format!("coracle kubectl exec {node} -- sh -c 'hostname >/data/file'"), "")?;
    }
    host.sh("coracle backup --data-dir data all")?;
    back_up_a_bad_image(host)?;
    host.stop()?;
    host.fails(
        "coracle backup --data-dir data stopped >&2",
        "Failed:   all volumes and images need a running cluster",
    )?;
    host.sh("coracle reset --yes --keep-engine=false --data-dir data")?;
    restore_without_the_bad_image(host)?;

    host.sh("mkdir -p small/node; mount -t tmpfs -o size=256k tmpfs small/node")?;
    host.fails("coracle up --from all --data-dir small", "pass --exclude-images")?;
    ensure!(host.sh("find small -name cluster.json -o -name 'pvc-*'")?.is_empty());

    let mut command = host.machine.command(coracle_binary());
    let mut process = host
        .machine
        .spawn("old", command.args("up --from all --exclude-images --data-dir old --resolv-conf=".split(' ')))?;
    process.wait_for_log(READY, TIMEOUT)?;
    ensure!(host.sh("coracle restore all --images --data-dir old")?.contains(IMAGE));
    host.prints(READ, "one\nnode-2")?;

    process.stop("TERM")?;
    host.sh("coracle reset --yes --keep-data --now --data-dir old; mv -T old data
             mv data/volumes disk; mkdir data/volumes; mount --bind disk data/volumes")?;
    host.start("up", READY)?;
    host.prints(READ, "one\nnode-2")?;
    nothing_is_written_below_the_disk(host)
}

fn nothing_is_written_below_the_disk(host: &Host) -> Result<()> {
    host.sh("umount data/volumes; kubectl delete pod/one pvc/one")?;
    create_pod(host, "late", "one")?;
    let reasons = "kubectl get events | awk '/disk is not mounted/ {print $3}' | sort -u";
    host.prints(reasons, "ProvisioningFailed\nVolumeFailedDelete")?;
    ensure!(host.sh("ls -A data/volumes")?.is_empty());

    host.sh("mount --bind disk data/volumes")?;
    host.prints("ls disk | cut -d_ -f3", "late")
}

pub(super) fn create_pod(host: &Host, name: &str, node: &str) -> Result<()> {
    let manifest = format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  nodeSelector: {{kubernetes.io/hostname: {node}}}
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {name}}}}}]
  containers: [{{name: main, image: {IMAGE}, volumeMounts: [{{name: data, mountPath: /data}}]}}]"
    );
    host.prints(&format!("echo '{manifest}' | coracle kubectl apply -f - >/dev/null"), "")
}

/// Writes the backup `bad`, in which one image has an empty file for its layer.
fn back_up_a_bad_image(host: &Host) -> Result<()> {
    host.sh(r#"mkdir hollow; seq 9 >hollow/file; tar -cf hollow/layer -C hollow file
        layer=$(sha256sum <hollow/layer | cut -c-64)
        printf '{"rootfs":{"diff_ids":["sha256:%s"]}}' $layer >hollow/config
        echo '[{"Config":"config","RepoTags":["hollow:1"],"Layers":["layer"]}]' >hollow/manifest.json
        coracle load --data-dir data -i hollow
        : >data/node/images/blobs/sha256/$layer"#)?;
    host.fails("coracle backup --data-dir data --volumes --images bad >&2", "image hollow:1 of node one")?;
    host.fails("coracle backup --verify bad >&2", "is a placeholder or damaged")?;
    Ok(())
}

fn restore_without_the_bad_image(host: &Host) -> Result<()> {
    let mut command = host.machine.command(coracle_binary());
    let mut process =
        host.machine.spawn("partial", command.args("up --from bad --data-dir partial --resolv-conf=".split(' ')))?;
    process.wait_for_log(READY, TIMEOUT)?;
    ensure!(process.log().contains("image hollow:1 is left out"), "{}", process.log());

    host.sh(&format!("coracle image inspect --data-dir partial {IMAGE}"))?;
    process.stop("TERM")?;
    host.sh("coracle reset --keep-engine=false --yes --data-dir partial").map(drop)
}
