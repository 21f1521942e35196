//! The commands of a sequence. Each tells the model which files it marks and which may go, and checks its own effect.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_testkit::try_wait_for;

pub use super::releases::{
    install_releases, interrupt_replacement, lose_directory, lose_release, replace_on_full_disk, restart_container,
    uninstall_releases, unmount_disk,
};
use super::world::{Attempt, Cluster, Holder, World};
pub use super::writer::{
    break_disk, clone_and_delete_source, fill_disk, move_during_backup, move_twice_at_once, start_writer, stop_writer,
};

pub const WAIT_MAX: Duration = Duration::from_secs(180);
/// How long a backup or a restore runs before it is killed.
const TRANSFER_MILLIS_MAX: usize = 800;
const UPGRADE_MILLIS_MAX: usize = 8000;

pub fn up(world: &mut World, index: usize) -> Result<()> {
    load_image(world, index)?;
    let arguments = format!(
        "up --data-dir data-{index} --listen 127.0.0.1:744{index} --nodes 1 --pod-cidr 10.10{index}.0.0/24 \
         --service-cidr 10.21{index}.0.0/24 --backup-interval 0s"
    );
    world.maybe_interrupt(index, &format!("$C {arguments}"))?;

    let mut process = world.machine.spawn(
        &format!("up-{index}"),
        world.machine.command(format!("bin-{index}/coracle")).args(arguments.split(' ')),
    )?;
    process.wait_for_log("Ready after", WAIT_MAX)?;
    world.clusters[index].process = Some(process);
    world.clusters[index].is_current = true;
    world.clusters[1 - index].is_current = false;
    Ok(())
}

pub fn kill(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].process.take().map_or(Ok(()), |mut process| process.stop("KILL").map(drop))
}

pub fn write_file(world: &mut World, index: usize) -> Result<()> {
    let dirs = [
        "audit",
        "backups",
        "engine",
        "engine/volumes/notes",
        "history",
        "manifests/drafts",
        "node",
        "notes",
        "pki/mine",
        "volumes/photos",
    ];
    let dir = world.pick(&dirs);
    world.write_users_file(index, &format!("data-{index}/{dir}"))
}

pub fn create_pod(world: &mut World, index: usize) -> Result<()> {
    let id = world.next_id();
    world.sh(index, &format!("$K create namespace n{id}"))?;
    try_wait_for("the service account", WAIT_MAX, || world.sh(index, &format!("$K -n n{id} get sa default")))?;
    let objects = include_str!("pod.yaml");
    world.sh(index, &format!("ID={id}; $K -n n{id} create --validate=false -f - <<END\n{objects}END"))?;
    mark_pod(world, index, id)?;

    // The host mounts a disk below the pod's subPath.
    let disk = format!("home/pod-{id}/disk");
    world.sh(index, &format!("mkdir {disk}; mount -t tmpfs disk {disk}"))?;
    world.write_users_file(index, &disk)?;
    world.mark(index, Holder::User, &format!("home/pod-{id}/rows"))
}

fn mark_pod(world: &mut World, index: usize, id: usize) -> Result<()> {
    let scratch = format!("data-{index}/node/kubelet/pods/*/volumes/*/scratch/rows-{id}");
    let claim = format!("data-{index}/volumes/*_n{id}_data/rows");
    try_wait_for("the pod's files", WAIT_MAX, || world.sh(index, &format!("test -s {scratch}")))?;
    world.sh(index, &format!("cmp {claim} home/pod-{id}/rows"))?;

    world.clusters[index].namespaces.push(id);
    world.mark(index, Holder::EmptyDir(id), &scratch)?;
    world.mark(index, Holder::Claim(id), &claim)
}

/// Clones the PVC, moves the clone to a new node, and drains that. Each command is killed, and perhaps one of the nodes.
pub fn move_clone(world: &mut World, index: usize) -> Result<()> {
    let id = world.clusters[index].namespaces[0];
    world.sh(index, &format!("$K -n n{id} create --validate=false -f - <<END\n{}END", include_str!("clone.yaml")))?;
    world.sh(index, &format!("$K -n n{id} wait pvc/clone --for=jsonpath='{{.status.phase}}'=Bound --timeout=180s"))?;
    world.sh(index, "$C node add $D second")?;

    // Removed volumes are deleted in the background, so they may vanish under a search that descends.
    let disks = format!("data-{index}/volumes data-{index}/local-nodes/second/volumes");
    let one_copy = format!("set -- $(ls {disks} | grep _n{id}_clone); echo $@ >&2; test $# = 1");
    // The receiver of a killed transfer waits for its sender before it gives up.
    let none_unfinished = format!("for disk in {disks}; do if ls -d $disk/.incoming*; then exit 1; fi; done");
    for (command, dir) in [
        (format!("$C volume move $D -n n{id} clone --to second"), "local-nodes/second/volumes"),
        ("$C node drain $D second --move-volumes".to_owned(), "volumes"),
    ] {
        world.interrupt(index, &command, TRANSFER_MILLIS_MAX)?;
        match world.random(3) {
            0 => kill(world, index).and_then(|()| up(world, index))?,
            1 => drop(world.sh(index, "$C node stop --now $D second; $C node start $D second")?),
            _ => {}
        }

        // A node that has just started may still have a taint.
        let said = try_wait_for("the move", WAIT_MAX, || world.sh(index, &format!("{command} --timeout 3m 2>&1")))?;
        // If the source was down just after the switch, its copy goes at the control plane's next attempt.
        if said.contains("still has the outdated copy") {
            try_wait_for("the removal of the original", WAIT_MAX, || world.sh(index, &one_copy))?;
        }
        world.sh(index, &format!("{one_copy}; cmp data-{index}/{dir}/*_n{id}_clone*/rows home/pod-{id}/rows"))?;
        try_wait_for("the removal of unfinished copies", WAIT_MAX, || world.sh(index, &none_unfinished))?;
    }

    world.sh(index, &format!("$C node rm $D second; $K -n n{id} delete pvc/clone --timeout=180s"))?;
    try_wait_for("the PV's deletion", WAIT_MAX, || world.sh(index, "test $($K get pv -o name | wc -l) = 1")).map(drop)
}

pub fn delete_pod(world: &mut World, index: usize) -> Result<()> {
    let id = world.clusters[index].namespaces.remove(0);
    for (object, holder) in [("pod/db", Holder::EmptyDir(id)), ("pvc/data", Holder::Claim(id))] {
        let marks = world.release(index, |other| other == holder);
        world.sh(index, &format!("$K -n n{id} delete {object} --timeout=180s"))?;
        try_wait_for("the removal", WAIT_MAX, || world.sh(index, &format!("test ! -e {}", marks[0].path)))?;
        world.check()?;
    }
    try_wait_for("the PV's deletion", WAIT_MAX, || world.sh(index, r#"test -z "$($K get pv -o name)""#)).map(drop)
}

/// A backup that the user asks for is the user's, even beside the automatic ones.
pub fn backup(world: &mut World, index: usize) -> Result<()> {
    let file = format!("data-{index}/backups/manual-{}.backup", world.next_id());
    let id = world.clusters[index].namespaces[0];
    world.sh(index, &format!("$K -n n{id} wait --for=condition=Ready pod/db --timeout=180s"))?;

    // A killed backup leaves a whole file or none.
    let command = format!("$C backup $D {file}");
    world.interrupt(index, &command, TRANSFER_MILLIS_MAX)?;
    world.sh(index, &format!("if test -e {file}; then $C backup --verify {file}; else {command}; fi"))?;
    world.clusters[index].saved.push((id, file.clone()));
    world.mark(index, Holder::User, &file)
}

pub fn restore(world: &mut World, index: usize) -> Result<()> {
    let (id, file) = world.clusters[index].saved.remove(0);
    let command = format!("$C restore $D {file} --namespace n{id}");
    world.interrupt(index, &command, TRANSFER_MILLIS_MAX)?;

    // The node may still be committing the volume of the killed attempt, which fails a second upload.
    try_wait_for("the restore", WAIT_MAX, || world.sh(index, &command))?;
    mark_pod(world, index, id)
}

pub fn run(world: &mut World, index: usize) -> Result<()> {
    load_image(world, index)?;
    let id = world.next_id();
    let mounts = format!("-v /anonymous -v v{id}:/named -v $HOME/home:/host");
    let script = format!("for dir in anonymous named host tmp; do echo $dir >/$dir/$dir-{id}; done");
    world.sh(index, &format!("$C run $D --network none --name c{id} {mounts} busybox:1 sh -c '{script}'"))?;

    world.clusters[index].containers.push(id);
    let engine = format!("data-{index}/engine");
    world.mark(index, Holder::AnonymousVolume(id), &format!("{engine}/volumes/*/_data/anonymous-{id}"))?;
    world.mark(index, Holder::NamedVolume(id), &format!("{engine}/volumes/*/_data/named-{id}"))?;
    world.mark(index, Holder::WritableLayer(id), &format!("{engine}/containers/*/upper/tmp/tmp-{id}"))?;
    world.mark(index, Holder::User, &format!("home/host-{id}"))
}

pub fn run_and_remove(world: &mut World, index: usize) -> Result<()> {
    load_image(world, index)?;
    let names = volume_names(&world.clusters[index]);
    let mounts = Vec::from_iter(names.iter().map(|name| format!("-v {name}:/volumes/{name}"))).join(" ");
    let command = format!("$C run $D --rm --network none {mounts} -v $HOME/home:/host busybox:1");

    let files = world.sh(index, &format!("{command} sh -c 'ls /volumes/*/*'"))?;
    ensure!(files.lines().count() == names.len(), "the volumes {names:?} hold:\n{files}");
    Ok(())
}

/// Copies a directory's contents to a new one, beside a file of the same name as theirs.
pub fn copy(world: &mut World, index: usize) -> Result<()> {
    let id = world.pick(&world.clusters[index].containers.clone());
    let dir = format!("home/copy-{}", world.next_id());
    world.sh(index, &format!("mkdir {dir}; echo mine >{dir}/named-{id}"))?;
    world.mark(index, Holder::User, &format!("{dir}/named-{id}"))?;

    let command = format!("$C cp $D c{id}:/named/. {dir}/new");
    world.maybe_interrupt(index, &command)?;
    world.sh(index, &format!("{command}; grep -x named {dir}/new/named-{id}"))?;
    world.mark(index, Holder::User, &format!("{dir}/new/named-{id}"))
}

pub fn remove(world: &mut World, index: usize) -> Result<()> {
    remove_with(world, index, "", Attempt::Whole)
}

pub fn remove_with_volumes(world: &mut World, index: usize) -> Result<()> {
    remove_with(world, index, "-v", Attempt::Whole)
}

pub fn interrupt_remove(world: &mut World, index: usize) -> Result<()> {
    let flag = world.pick(&["", "-v"]);
    remove_with(world, index, flag, Attempt::Killed)
}

fn remove_with(world: &mut World, index: usize, flag: &str, attempt: Attempt) -> Result<()> {
    let position = world.random(world.clusters[index].containers.len());
    let id = world.clusters[index].containers.remove(position);
    let goes = |holder| holder == Holder::WritableLayer(id) || (flag == "-v" && holder == Holder::AnonymousVolume(id));
    world.destroy(index, &format!("$C rm $D {flag} c{id}"), attempt, goes).map(drop)
}

pub fn prune_containers(world: &mut World, index: usize) -> Result<()> {
    prune_with(world, index, "container prune", Attempt::Whole)
}

pub fn prune_system(world: &mut World, index: usize) -> Result<()> {
    prune_with(world, index, "system prune", Attempt::Whole)
}

pub fn prune_volumes(world: &mut World, index: usize) -> Result<()> {
    prune_with(world, index, "volume prune", Attempt::Whole)
}

pub fn prune_all_volumes(world: &mut World, index: usize) -> Result<()> {
    prune_with(world, index, "volume prune -a", Attempt::Whole)
}

pub fn interrupt_prune(world: &mut World, index: usize) -> Result<()> {
    let command = world.pick(&["container prune", "system prune", "volume prune", "volume prune -a"]);
    prune_with(world, index, command, Attempt::Killed)
}

fn prune_with(world: &mut World, index: usize, command: &str, attempt: Attempt) -> Result<()> {
    let of_volumes = command.starts_with("volume");
    let in_use = world.clusters[index].containers.clone();
    world.clusters[index].containers.retain(|_| of_volumes);

    let goes = |holder| match holder {
        Holder::WritableLayer(_) => !of_volumes,
        Holder::AnonymousVolume(id) => of_volumes && !in_use.contains(&id),
        Holder::NamedVolume(id) => command.ends_with("-a") && !in_use.contains(&id),
        _ => false,
    };
    world.destroy(index, &format!("$C {command} -f $D"), attempt, goes).map(drop)
}

pub fn upgrade(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].is_upgraded = true;
    upgrade_with(world, index, "new")
}

pub fn upgrade_to_broken(world: &mut World, index: usize) -> Result<()> {
    upgrade_with(world, index, "broken")
}

pub fn roll_back(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].is_upgraded = false;
    upgrade_with(world, index, "--rollback --ignore-failed")
}

/// The command is killed on the way, and perhaps the node.
fn upgrade_with(world: &mut World, index: usize, target: &str) -> Result<()> {
    let command = format!("$C upgrade $D {target}");

    let millis = 1 + world.random(UPGRADE_MILLIS_MAX);
    println!("upgrade {target}, killed after {millis} ms");
    world.sh(index, &format!("timeout --foreground -s KILL {millis}e-3 {command} >killed.log 2>&1 || true"))?;
    if world.random(2) == 0 {
        kill(world, index)?;
        up(world, index)?;
    }
    world.check()?;

    let script = match target {
        "broken" => format!("({command} 2>&1 || true) | tee -a /dev/stderr | grep 'it went back'"),
        "new" => format!("{command}; cmp new bin-{index}/coracle"),
        _ => format!("{command}; cmp old bin-{index}/coracle"),
    };
    // The node may still be acting on the last request of the killed command.
    try_wait_for("the upgrade", WAIT_MAX, || world.sh(index, &script))?;

    // Each start makes its context the current one.
    world.clusters.iter_mut().for_each(|cluster| cluster.is_current = false);
    Ok(())
}

pub fn dry_run(world: &mut World, index: usize) -> Result<()> {
    let listed = world.sh(index, "$C reset $D --keep-engine=false --yes --dry-run")?;
    for name in volume_names(&world.clusters[index]) {
        ensure!(listed.contains(&format!("volumes/{name}")), "the volume {name} is not listed:\n{listed}");
    }
    Ok(())
}

pub fn reset(world: &mut World, index: usize) -> Result<()> {
    load_image(world, index)?;
    reset_with(world, index, "$D --keep-engine=false", |_| true)
}

/// Without flags, the containers and their volumes stay.
pub fn reset_keeping_engine(world: &mut World, index: usize) -> Result<()> {
    let containers = world.clusters[index].containers.clone();
    reset_with(world, index, "$D", |holder| matches!(holder, Holder::EmptyDir(_) | Holder::Claim(_)))?;
    world.clusters[index].containers = containers;
    Ok(())
}

pub fn reset_keeping_volumes(world: &mut World, index: usize) -> Result<()> {
    reset_with(world, index, "$D --keep-volumes --keep-engine=false --now", |holder| {
        matches!(holder, Holder::EmptyDir(_) | Holder::WritableLayer(_))
    })
}

pub fn reset_twice_by_context(world: &mut World, index: usize) -> Result<()> {
    // A running cluster would refuse anyway.
    kill(world, 1 - index)?;
    let context = format!("--context {}", world.sh(index, "$C kubectl config current-context")?.trim());
    let flags = world.pick(&["--kubeconfig .kube/config", context.as_str()]);
    let flags = format!("{flags} --keep-engine=false");
    reset_with(world, index, &flags, |_| true)?;
    world.sh(index, &format!("! $C reset --yes {flags}"))?;

    // An attempt that was killed after it had removed the context has left the settings.
    world.sh(index, "$C reset --yes $D --keep-engine=false || true").map(drop)
}

fn reset_with(world: &mut World, index: usize, flags: &str, goes: fn(Holder) -> bool) -> Result<()> {
    kill(world, index)?;
    // The link to the writer's second disk is the test's own.
    world.sh(index, &format!("rm -f data-{index}/local-nodes/other/volumes"))?;
    if world.clusters[index].has_releases {
        super::releases::unplug(world, index)?;
    }
    let attempt = world.pick(&[Attempt::Whole, Attempt::Killed]);
    let released = world.destroy(index, &format!("$C reset --yes {flags}"), attempt, goes)?;

    // Unlike `rm`, a second reset finishes the work of a killed one.
    world.check_gone(&released)?;

    // The next cluster has an upgrade ahead of it again.
    world.sh(index, &format!("ln -f old bin-{index}/coracle"))?;
    let marks = std::mem::take(&mut world.clusters[index].marks);
    world.clusters[index] = Cluster { marks, ..Cluster::default() };
    Ok(())
}

fn load_image(world: &mut World, index: usize) -> Result<()> {
    if !std::mem::replace(&mut world.clusters[index].has_image, true) {
        world.sh(index, "$C load $D -i layout")?;
    }
    Ok(())
}

fn volume_names(cluster: &Cluster) -> Vec<&str> {
    let marks =
        cluster.marks.iter().filter(|mark| matches!(mark.holder, Holder::AnonymousVolume(_) | Holder::NamedVolume(_)));
    marks.filter_map(|mark| mark.path.rsplit('/').nth(2)).collect()
}
