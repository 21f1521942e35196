//! Volumes move between two machines, on the transfers that backups use.

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::Lab;

use super::disaster::{SQL, run_database};
use crate::cluster::host::{self, Host, IMAGE, TIMEOUT};

pub(super) const PHASES: &str =
    r#"echo $(kubectl get pv -o jsonpath='{..annotations.coracle\.local/volume-move}' | grep -oP 'phase":"\K\w+')"#;
/// Counts a machine's volumes, also the unfinished ones.
pub(super) const COPIES: &str =
    "find data/volumes data/disks/ssd/ -mindepth 1 -maxdepth 1 ! -name '.removed-*' 2>/dev/null | wc -l || true";
pub(super) const MOVE: &str = "coracle volume move --data-dir data";

pub(super) fn on_two_machines(scenario: fn(&mut Host, &mut Host) -> Result<()>) -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let [first, worker] = &mut hosts;
    let result = scenario(first, worker);
    host::with_logs(result, &hosts)
}

#[test]
#[ignore = "slow: CI moves volumes under a simpler writer, in `data_loss`"]
fn a_drain_loses_no_committed_row() -> Result<()> {
    on_two_machines(|first, worker| {
        run_database(first, worker)?;
        let drain = "coracle node drain --data-dir data worker --move-volumes";
        first.fails(drain, "its pod cannot run on node first")?;
        first.sh("kubectl uncordon first; kubectl -n shop create pdb db --selector app=db --min-available 1")?;
        first.prints("kubectl get node first -o jsonpath='{.spec.taints}'", "")?;
        first.fails(drain, "the image database:1 would stay behind")?;
        first.sh("coracle image fetch --data-dir data worker database:1")?;

        // psql prints an ID once its row is committed.
        let inserts =
            "i=1000; while usleep 10000; do echo \"insert into orders values ($((++i))) returning id;\"; done";
        let script = format!("kubectl -n shop exec db-0 -- sh -c '{inserts} | psql -Atq postgres' >committed");
        let mut writer = first.machine.spawn("writer", first.machine.command("sh").args(["-c", &script]))?;
        first.prints("head -1 committed", "1001")?;

        let mut command =
            first.machine.spawn("drain", first.machine.command("sh").args(["-c", &format!("exec bin/{drain}")]))?;
        command.wait_for_log("waiting for a PodDisruptionBudget", TIMEOUT)?;
        command.stop("KILL")?;
        let copied = first.sh("wc -l <committed")?;
        first.prints(&format!("test $(wc -l <committed) -gt {copied}"), "")?;

        first.sh(&format!("kubectl -n shop delete pdb db; {drain} --timeout 5m"))?;
        ensure!(worker.sh(COPIES)? == "0" && first.sh(COPIES)? == "1");
        writer.wait(TIMEOUT)?;
        let last = first.sh("sort -n committed | tail -1")?;
        first.prints(&format!("{SQL} 'select count(distinct id) from orders where id <= {last}'"), &last)?;
        first.prints("kubectl get pods -A --field-selector spec.nodeName=worker -o name", "")
    })
}

#[test]
fn volumes_move_through_kills_and_are_cloned() -> Result<()> {
    on_two_machines(|first, worker| {
        let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
        let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
        worker.start(&format!("{join} --foreground"), "Ready after")?;
        first.load_image()?;
        std::fs::write(first.machine.dir().join("app.yaml"), include_str!("moves.yaml").replace("IMAGE", IMAGE))?;
        first.sh("mkdir -p data/disks/ssd; kubectl cordon worker; kubectl apply -f app.yaml")?;
        first.prints("cat data/disks/ssd/*/rows", "start")?;
        first.prints("kubectl get pdb app -o jsonpath='{.status.currentHealthy}'", "1")?;

        bad_requests_change_nothing(first, worker).context("bad requests")?;
        // CI kills moves and clones a volume in `data_loss`.
        if !coracle_testkit::runs_all_modes() {
            return Ok(());
        }

        each_side_is_killed(first, worker, &init).context("kills")?;
        a_clone_gets_the_data_of_another_node(first, worker).context("clone")
    })
}

#[test]
fn a_backup_from_before_a_move_costs_no_newer_data() -> Result<()> {
    const ROWS: &str = "$(kubectl get pv -o jsonpath='{..local.path}')/rows";
    const RESTORE: &str = "coracle restore --data-dir data saved";
    const STARTED: &str = "--discovery-token-ca-cert-hash";
    const RECORD_A_MOVE: &str =
        r#"kubectl annotate pv --all coracle.local/volume-move='{"version":1,"to":"worker","phase":"Failed"}'"#;
    on_two_machines(|first, worker| {
        let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
        let join = host::join_arguments(&first.start(&init, STARTED)?)?;
        worker.start(&format!("{join} --foreground"), "Ready after")?;
        first.sh("echo 'apiVersion: v1\nkind: PersistentVolumeClaim\n\
            metadata: {name: data, annotations: {volume.kubernetes.io/selected-node: first}}\n\
            spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}' | kubectl create -f -")?;
        first.prints("kubectl get pvc data -o jsonpath='{.status.phase}'", "Bound")?;
        first.prints("kubectl get nodes -o jsonpath='{..taints}'", "")?;
        first.sh(&format!("echo old >{ROWS}; {RECORD_A_MOVE}; coracle backup --data-dir data --volumes saved"))?;

        // A move that outlived a restore of the data would remove its other copy.
        first.sh(&format!("rm -r data/volumes/pvc-*; {RESTORE} --volumes"))?;
        ensure!(first.sh(PHASES)?.is_empty());

        first.sh(&format!("echo new >{ROWS}"))?;
        a_move_opens_no_connection_for_each_chunk(first, worker)?;
        first.sh(&format!("{MOVE} data --to first"))?;
        first.stop()?;
        first.sh(&format!("{RESTORE} --replace"))?;
        first.start(&init, STARTED)?;
        first.prints(&format!("cat {ROWS}"), "new").context("there and back")?;

        let start_from_backup = |first: &mut Host| {
            first.stop()?;
            first.sh("coracle reset --keep-engine=false --data-dir data --keep-volumes --now --yes")?;
            let output = first.start("init --foreground --from saved", STARTED)?;
            first
                .prints("for it in first worker; do kubectl get --raw /api/v1/nodes/$it/proxy/healthz; done", "okok")?;
            anyhow::Ok(output)
        };
        start_from_backup(first)?;
        first.fails(&format!("{RESTORE} --volumes"), "volume move data -n default --to first")?;
        first.fails(&format!("{MOVE} data --to worker"), "has no copy")?;
        first.sh(&format!("{MOVE} data --to first"))?;
        ensure!(first.sh(&format!("cat {ROWS}"))? == "new" && first.sh(COPIES)? == "1");

        // A PV that was deleted is still in use, so a drain must not leave it behind.
        first.sh("kubectl delete pv --all --wait=false; coracle node drain --data-dir data first --move-volumes")?;
        ensure!(first.sh(COPIES)? == "0");

        let output = start_from_backup(first)?;
        ensure!(output.contains("volume move data -n default --to worker") && first.sh(COPIES)? == "0", "{output}");
        ensure!(first.sh(PHASES)?.is_empty());
        // As if the worker had been out of reach, so that the backup's data was unpacked.
        first.sh(&format!(
            "mkdir -p $(dirname {ROWS}); {RESTORE} --volumes | grep 'on node worker, which may be newer'"
        ))?;
        first.sh(&format!("mv data/volumes/pvc-* outdated; {MOVE} data --to worker"))?;
        ensure!(worker.sh(&format!("cat {}", first.sh(&format!("echo {ROWS}"))?))? == "new");

        a_move_to_a_full_disk_ends(first, worker)?;
        a_target_that_dies_after_the_switch_is_named_with_the_way_back(first, worker)?;
        first.prints(&format!("cat {ROWS}"), "original")
    })
}

fn a_move_opens_no_connection_for_each_chunk(first: &Host, worker: &Host) -> Result<()> {
    const CHUNKS: u64 = 64;
    let accepted = || anyhow::Ok(worker.sh("awk '/^Tcp: [0-9]/ { print $7 }' /proc/net/snmp")?.parse::<u64>()?);
    first.sh(&format!("cd data/volumes/pvc-*; dd if=/dev/zero of=large bs=2M count={CHUNKS}"))?;

    let before = accepted()?;
    first.sh(&format!("{MOVE} data --to worker"))?;
    let connections = accepted()? - before;
    ensure!(connections < CHUNKS, "the worker has accepted {connections} connections");
    worker.sh("rm data/volumes/pvc-*/large").map(drop)
}

/// The record and the directory are those of a move from `first` that has just switched.
fn a_target_that_dies_after_the_switch_is_named_with_the_way_back(first: &Host, worker: &mut Host) -> Result<()> {
    worker.process()?.stop("KILL")?;
    let dir = first.sh("echo $(kubectl get pv -o jsonpath='{.items[0].metadata.name}')_default_data")?;
    let record = format!(
        r#"{{"version":1,"to":"worker","phase":"Switched","spare":{{"node":"first","dir":"{dir}"}},"options":{{"stepSecondsMax":1}}}}"#
    );
    first.sh(&format!(
        "mkdir data/volumes/{dir}; echo original >data/volumes/{dir}/rows
         kubectl annotate pv --all --overwrite coracle.local/volume-move='{record}'"
    ))?;

    let advice = "delete its Node and run `coracle volume move data -n default --to first`";
    let command = format!("{MOVE} data --to worker --timeout 3m 2>&1 | grep 'has not ended'");
    ensure!(first.sh(&format!("{command} || true"))?.contains(advice));

    // If the Node came back, this pod would stay bound to it.
    let spec = r#"{"spec": {"nodeName": "worker", "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]}}"#;
    first.sh(&format!("kubectl run stranded --image {IMAGE} --overrides '{spec}'"))?;
    first.sh(&format!("kubectl delete node worker; {MOVE} data --to first"))?;
    first.fails("kubectl get pod stranded", "not found")
}

/// The record is that of a move whose target has filled up after the command's checks.
fn a_move_to_a_full_disk_ends(first: &Host, worker: &Host) -> Result<()> {
    worker.sh("cd data/volumes/pvc-*; head -c 200k /dev/urandom >large")?;
    first.sh(r#"mount -t tmpfs -o size=64k tmpfs data/volumes
        kubectl annotate pv --all coracle.local/volume-move='{"version":1,"to":"first","attempts":4}'"#)?;
    first.prints(PHASES, "Failed")?;
    ensure!(first.sh("kubectl get pv -o json")?.contains("node first has room for") && worker.sh(COPIES)? == "1");
    first.sh("umount data/volumes").map(drop)
}

fn bad_requests_change_nothing(first: &Host, worker: &Host) -> Result<()> {
    first.sh("kubectl uncordon worker")?;
    first.prints("kubectl get node worker -o jsonpath='{.spec.taints}'", "")?;
    first.fails(&format!("{MOVE} none --to worker"), "PVC default/none does not exist")?;
    first.fails(&format!("{MOVE} data --to none"), "there is no node none")?;
    first.fails(&format!("{MOVE} data --to worker"), "the node has no disk ssd")?;
    first.fails(r#"kubectl patch $(kubectl get pv -o name) -p '{"spec": {"local": {"path": "/a"}}}'"#, "immutable")?;

    let pin = |node: &str| {
        first.sh(&format!(
            r#"kubectl patch sts app -p '{{"spec": {{"template": {{"spec": {{"nodeName": "{node}"}}}}}}}}'"#
        ))
    };
    pin("first")?;
    first.fails(&format!("{MOVE} data --to worker"), "has nodeName: first")?;
    pin("")?;

    worker.sh("mkdir -m 700 ssd data/disks; ln -s $PWD/ssd data/disks/")?;
    first.sh("cd data/volumes/*; mknod null c 1 3")?;
    first.fails(&format!("{MOVE} data --to worker"), "has the device")?;
    first.sh(&format!("rm data/volumes/*/null; {MOVE} data --to worker --dry-run"))?;
    ensure!(first.sh(PHASES)?.is_empty());

    first.fails(&format!("{MOVE} data --to worker --timeout 1ms"), "continues")?;
    first.prints(PHASES, "Copied Copied")?;
    // Each copy has kept its connection, and has given its files their names already.
    worker.prints("grep -shx 'backup stream' /proc/[0-9]*/task/*/comm | wc -l || true", "2")?;
    worker.sh("test -f ssd/.incoming-*/volume/rows")?;
    first.sh(&format!("{MOVE} data --cancel"))?;
    ensure!(worker.sh(COPIES)? == "0");
    Ok(())
}

/// A PDB, a pod that is slow to stop and a cordon each hold the move in one phase.
fn each_side_is_killed(first: &mut Host, worker: &mut Host, init: &str) -> Result<()> {
    const SPARES: &str = "kubectl get pv -o json | grep -oE '[+][0-9a-f]{12}'";
    first.fails(&format!("{MOVE} data --to worker --timeout 1ms"), "continues")?;
    first.prints(PHASES, "Copied Copied")?;
    worker.process()?.stop("KILL")?;
    worker.start("join --foreground", "Ready after")?;

    first.sh("kubectl delete pdb app")?;
    first.prints(PHASES, "Stopping Stopping")?;
    first.prints("tail -1 data/volumes/*/rows", "stopping")?;
    first.sh(&format!("{SPARES} >interrupted"))?;
    first.process()?.stop("KILL")?;
    first.start(init, "--discovery-token-ca-cert-hash")?;
    first.prints(&format!("{SPARES} | grep -cvFf interrupted"), "2")?;
    first.prints(PHASES, "Stopping Stopping")?;

    // No further pod starts there, which could be evicted before it has set its trap.
    first.sh("kubectl cordon first worker; cd data/volumes/*; touch may-stop")?;
    first.prints(PHASES, "Switched Switched")?;
    let rows = first.sh("cat data/volumes/*/rows data/disks/ssd/*/rows")?;
    ensure!(rows.ends_with("stopped") && worker.sh("cat data/volumes/*/rows ssd/*/rows")? == rows, "{rows}");

    first.sh(&format!("kubectl uncordon worker; {MOVE} data --to worker --timeout 5m"))?;
    ensure!(first.sh(COPIES)? == "0" && worker.sh(COPIES)? == "2");
    worker.prints("tail -1 ssd/*/rows", "start")
}

fn a_clone_gets_the_data_of_another_node(first: &Host, worker: &Host) -> Result<()> {
    let create = |size: &str| {
        let objects = include_str!("moves-clone.yaml").replace("IMAGE", IMAGE).replace("SIZE", size);
        first.sh(&format!("kubectl create -f - <<END\n{objects}END"))
    };
    first.sh("kubectl cordon worker; kubectl uncordon first")?;
    create("1Ki")?;
    first.prints("kubectl get events | grep 'at least the size of PVC default/data' >/dev/null", "")?;
    first.sh("kubectl delete pod/reader pvc/clone")?;
    first.prints(COPIES, "0")?;

    create("1Mi")?;
    let rows = worker.sh("cat data/volumes/*/rows")?;
    first.prints("kubectl logs reader", &rows)?;
    first.prints(PHASES, "")?;

    first.sh("kubectl uncordon worker")?;
    first.prints("kubectl get node worker -o jsonpath='{.spec.taints}'", "")?;
    first.fails(&format!("{MOVE} clone --to worker"), "--force")?;
    first.fails(&format!("{MOVE} clone --to worker --force --timeout 1ms"), "continues")?;
    first.prints(PHASES, "")?;
    first.prints("kubectl get pod reader -o jsonpath='{.spec.nodeName}'; kubectl get secrets -A -o name -l coracle.local/volume-move", "worker")?;
    first.prints("kubectl logs reader", &rows)?;

    // A volume that has moved is saved, deleted and restored like any other.
    first.sh("coracle backup --data-dir data --volumes saved; kubectl delete pod/reader pvc/clone")?;
    worker.prints(COPIES, "2")?;
    first.prints("kubectl get pv -o name | wc -l", "2")?;
    first.sh("coracle restore --data-dir data saved --namespace default")?;
    first.prints("kubectl logs reader", &rows)?;
    worker.prints("cat ssd/*_clone*/rows", &rows)
}
