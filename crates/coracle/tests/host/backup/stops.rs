//! A move stops no pod that cannot start on the target, and a pod that does not start there comes back.

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::Process;

use super::moves::{COPIES, MOVE, PHASES, on_two_machines};
use crate::cluster::host::{self, Host, IMAGE, TIMEOUT};

const STARTED: &str = "--discovery-token-ca-cert-hash";
const READY_ON: &str = r#"kubectl get pod db-0 -o jsonpath='{.spec.nodeName} {..ready}{..deletionTimestamp}'"#;
const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles:
- pluginConfig:
  - name: NodeAffinity
    args:
      addedAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: reserved, operator: DoesNotExist}]}]
extenders: [{urlPrefix: 'http://127.0.0.1:8888', filterVerb: filter, nodeCacheCapable: true, httpTimeout: 2m}]
";

#[test]
fn a_move_is_proven_first_and_has_a_way_back() -> Result<()> {
    on_two_machines(|first, worker| {
        let _extender = start_extender(first)?;
        start(first, worker)?;
        what_is_in_the_way_is_named(first).context("checks")?;

        first.sh("kubectl cordon first")?;
        let drain = "coracle node drain --data-dir data first --move-volumes --leave-behind host-paths,attributes";
        first.fails(&format!("{drain} --step-timeout 30s"), "/run/app is not a directory")?;
        first.prints(READY_ON, "first true")?;
        ensure!(worker.sh(COPIES)? == "0" && first.sh(COPIES)? == "2");
        Ok(())
    })
}

#[test]
#[ignore = "it waits for several deadlines"]
fn pods_come_back_from_a_node_that_hangs_and_with_what_they_wrote() -> Result<()> {
    on_two_machines(|first, worker| {
        let _extender = start_extender(first)?;
        let init = start(first, worker)?;
        let command = format!("{MOVE} data-db-0 --to worker --leave-behind host-paths,attributes --step-timeout 30s");
        let spawn = |first: &Host, name: &str| {
            first.sh("touch /run/app/hold")?;
            let process =
                first.machine.spawn(name, first.machine.command("sh").args(["-c", &format!("exec bin/{command}")]))?;
            first.prints(PHASES, "Stopping Stopping").map(|()| process)
        };

        worker.sh("mkdir /run/app; echo worker >/run/app/name")?;
        first.fails(&command, "pod default/db-0 is not ready")?;
        first.prints(READY_ON, "first true")?;
        first.sh("grep -x worker data/volumes/*/rows")?;
        ensure!(worker.sh(COPIES)? == "0" && first.sh(COPIES)? == "2");

        let mut hung = spawn(first, "hung")?;
        worker.process()?.signal("STOP")?;
        first.sh("rm /run/app/hold")?;
        first.prints(READY_ON, "first true")?;
        worker.process()?.signal("CONT")?;
        hung.wait_for_log("stays on node first: the last changes were not copied", TIMEOUT)?;
        first.prints(PHASES, "Failed Failed")?;
        first.prints("kubectl get nodes -o jsonpath='{..taints}'", "")?;

        worker.sh("touch /run/app/ready")?;
        let mut patient = spawn(first, "patient")?;
        first.process()?.stop("KILL")?;
        first.start(&init, STARTED)?;
        first.sh("rm /run/app/hold")?;
        ensure!(patient.wait(TIMEOUT)?.success(), "{}", first.sh("cat patient.log")?);
        first.prints(READY_ON, "worker true")
    })
}

fn start_extender(first: &Host) -> Result<Process> {
    first.machine.spawn("extender", first.machine.command("python3").args(["-c", include_str!("stops-extender.py")]))
}

/// The worker's disk has neither extended attributes nor flags for renames. Returns the arguments of `init`.
fn start(first: &mut Host, worker: &mut Host) -> Result<String> {
    std::fs::write(first.machine.dir().join("scheduler.yaml"), SCHEDULER)?;
    let init = format!(
        "init --foreground --scheduler-config scheduler.yaml --control-plane-endpoint {}",
        first.machine.address()
    );
    let join = host::join_arguments(&first.start(&init, STARTED)?)?;
    worker.sh("mkdir -p nas data/volumes; bindfs --xattr-none nas data/volumes")?;
    worker.start(&format!("{join} --foreground"), "Ready after")?;

    first.load_image()?;
    std::fs::write(first.machine.dir().join("app.yaml"), include_str!("stops.yaml").replace("IMAGE", IMAGE))?;
    first.sh("mkdir /run/app; echo first | tee /run/app/{name,ready}; kubectl create --validate=false -f app.yaml")?;
    first.prints(READY_ON, "first true")?;
    first.prints("kubectl get nodes -o jsonpath='{..taints}'", "").map(|()| init)
}

fn what_is_in_the_way_is_named(first: &Host) -> Result<()> {
    let command = format!("{MOVE} data-db-0 --to worker");
    first.fails(&command, "the hostPath /run/app, which would stay behind")?;

    let level = "kubectl label namespace default pod-security.kubernetes.io/enforce";
    let set_xattr =
        r#"python3 -c 'import os, sys; os.setxattr(sys.argv[1], "trusted.note", b"")' data/volumes/*_data-db-0"#;
    for (change, message, undo) in [
        (
            "kubectl label node worker reserved=",
            "scheduler-enforced node affinity",
            "kubectl label node worker reserved-",
        ),
        ("kubectl delete cm settings", "its ConfigMap settings does not exist", "kubectl create cm settings"),
        (&format!("{level}=baseline"), "could not be created again", &format!("{level}-")),
        (set_xattr, r#"does not keep the extended attribute "trusted.note""#, "true"),
    ] {
        first.sh(change)?;
        first.fails(&format!("{command} --leave-behind host-paths --dry-run"), message)?;
        first.sh(undo)?;
    }

    let flags = "--leave-behind host-paths,attributes --step-timeout 1s";
    first.fails(&format!("touch unlicensed; {command} {flags}"), "pod default/db-0: no license")?;
    first.sh("rm unlicensed")?;
    first.prints(PHASES, "Failed Failed")?;
    first.prints("cat data/volumes/*/rows", "first")
}
