//! PostgreSQL with a streaming replica, run by Patroni in a full cluster, comes through each kind of restore and a drain.
//!
//! The primary changes between each backup and its restore. After each command the database fails over once more, and a
//! manifest drops a field. There must never be a second primary, and every acknowledged row must be there, except those
//! that the restore was asked to discard.

mod site;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::Lab;

use self::site::Site;
use crate::cluster::host::{self, Host};

const RESTORE: &str = "coracle restore --data-dir data saved";
const READY: &str = "Ready after";

type Command = fn(&mut Site<'_>) -> Result<()>;

/// What happens between the backup and the command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Since {
    Switchover,
    RolloutAndSwitchover,
}

#[test]
fn a_database_comes_through_a_restore_of_all_objects_and_of_its_namespace() -> Result<()> {
    let commands: [Command; 2] = [replace_objects, lose_namespace];
    run(Since::Switchover, &Vec::from_iter(coracle_testkit::modes_to_run(commands)))
}

#[test]
#[ignore = "each command takes minutes"]
fn a_database_that_was_rolled_out_comes_through_a_restore_under_its_pods() -> Result<()> {
    run(Since::RolloutAndSwitchover, &[replace_objects, lose_store, lose_control_plane])
}

#[test]
#[ignore = "each command takes minutes"]
fn a_database_that_was_rolled_out_comes_through_lost_volumes_and_a_drain() -> Result<()> {
    run(Since::RolloutAndSwitchover, &[lose_primary, lose_namespace, drain, lose_all_machines])
}

fn run(since: Since, commands: &[Command]) -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let [first, worker] = &mut hosts;

    let result = Site::start(first, worker).and_then(|mut site| {
        commands.iter().enumerate().try_for_each(|(index, command)| {
            round(&mut site, since, *command).with_context(|| format!("{}\ncommand {index}", site.describe()))
        })
    });
    host::with_logs(result, &hosts)
}

fn round(site: &mut Site<'_>, since: Since, command: Command) -> Result<()> {
    site.back_up().context("the backup")?;
    let saved_primary = site.primary()?;
    if since == Since::RolloutAndSwitchover {
        site.roll_out().context("the rollout")?;
    }
    if site.primary()? == saved_primary {
        site.fail_over().context("the switchover")?;
    }

    command(site)?;
    site.check().context("after the command")?;
    site.fail_over().context("the failover")?;
    site.drop_field()
}

fn replace_objects(site: &mut Site<'_>) -> Result<()> {
    replace(site, "true", "StatefulSet shop/db keeps its pods")
}

fn lose_store(site: &mut Site<'_>) -> Result<()> {
    replace(site, "rm -r data/store", "StatefulSet shop/db gets new pods")
}

fn replace(site: &mut Site<'_>, damage: &str, note: &str) -> Result<()> {
    site.first.stop()?;
    let output = site.sh(&format!("{damage}; {RESTORE} --replace"))?;
    site.first.start("init --foreground", READY)?;

    site.check()?;
    ensure!(output.contains(note), "{output}");
    Ok(())
}

/// The machine is lost with its replica. The one on the worker keeps running.
fn lose_control_plane(site: &mut Site<'_>) -> Result<()> {
    let pod = site.sh("$K get pods --field-selector spec.nodeName=first -o jsonpath='{.items[*].metadata.name}'")?;
    site.first.stop()?;
    site.sh("coracle reset --keep-engine=false --yes --data-dir data")?;

    let output = site.first.start("init --foreground --from saved", READY)?;
    ensure!(output.contains(&format!("PVC shop/data-{pod} is left out")), "{output}");
    site.wait(&format!("$K get pod {pod}"))?;
    site.sh(&format!("$K delete pvc/data-{pod} pod/{pod} --timeout=180s")).map(drop)
}

/// The first attempt fails halfway, because a quota admits only one PVC.
fn lose_namespace(site: &mut Site<'_>) -> Result<()> {
    site.sh("kubectl delete namespace shop --timeout=180s; cp saved-rows acknowledged")?;
    site.first.prints("kubectl get pv -o name", "")?;

    site.sh("kubectl create namespace shop; $K create quota one --hard=persistentvolumeclaims=1")?;
    site.wait("$K get quota one -o jsonpath='{.status.used}' | grep 0")?;
    site.first.fails(&format!("{RESTORE} --namespace shop"), "StatefulSet db: it waits for")?;
    site.sh(&format!("$K delete quota one; {RESTORE} --namespace shop")).map(drop)
}

/// The replica has all rows, so the restore must not bring the primary's older data back.
fn lose_primary(site: &mut Site<'_>) -> Result<()> {
    let pod = site.primary()?;
    let volume = site.sh(&format!("$K get pvc data-{pod} -o jsonpath='{{.spec.volumeName}}'"))?;
    site.sh(&format!("mv $($K get pv {volume} -o jsonpath='{{.spec.local.path}}') lost; $K delete pod {pod}"))?;

    site.first.fails(&format!("{RESTORE} --volumes"), "this pod can start empty instead")?;
    site.sh(&format!("$K delete pvc/data-{pod} pod/{pod} --timeout=180s")).map(drop)
}

fn drain(site: &mut Site<'_>) -> Result<()> {
    site.sh("$K get pods -o wide | grep worker")?;
    site.sh("coracle node drain --data-dir data worker --move-volumes --leave-behind host-paths --timeout 5m")?;
    site.sh("kubectl uncordon worker").map(drop)
}

fn lose_all_machines(site: &mut Site<'_>) -> Result<()> {
    for host in [&mut *site.worker, &mut *site.first] {
        host.stop()?;
        host.sh("coracle reset --keep-engine=false --yes --data-dir data")?;
    }

    site.sh("cp saved-rows acknowledged")?;
    site.first.start("init --foreground --from saved --other-nodes drop", READY).map(drop)
}
