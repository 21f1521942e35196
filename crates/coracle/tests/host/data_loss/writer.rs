//! A pod that acknowledges each row that it has written, and the commands that act on its volume meanwhile.
//!
//! A finished Job has used the same PVC, and a Deployment without replicas ties a second PVC to it. The cluster has a
//! second node, `other`, whose disk can fail.

use anyhow::{Result, ensure};
use coracle_testkit::try_wait_for;

use super::commands::WAIT_MAX;
use super::world::World;

/// `has_rows PVC` compares with the file `expected`.
const FUNCTIONS: &str = r#"K="$K -n w"
move() { $C volume move $D -n w rows --leave-behind host-paths --timeout 3m "$@"; }
of() { $K get pv -o jsonpath="{.items[?(@.spec.claimRef.name=='$1')]$2}"; }
has_rows() { rows=$(of $1 .spec.local.path)/rows; test -s $rows; if grep -vxFf $rows expected; then exit 1; fi; }
"#;
const NODE: &str = "..values[0]";

/// Fails unless the writer runs, has all its rows, and the Deployment could run too.
pub fn check(world: &World, index: usize) -> Result<()> {
    sh(world, index, "cp $ACKNOWLEDGED expected")?;
    wait(world, index, "test $(wc -l <$ACKNOWLEDGED) -gt $(wc -l <expected)")?;
    if world.clusters[index].process.is_some() {
        let nodes = sh(world, index, &format!("has_rows rows; of rows {NODE}; of reports {NODE}"))?;
        ensure!(["hosthost", "otherother"].contains(&nodes.as_str()), "the PVCs are apart: {nodes}");
    }
    Ok(())
}

pub fn start_writer(world: &mut World, index: usize) -> Result<()> {
    let create = r#": >$ACKNOWLEDGED; sed "s|ACKNOWLEDGED|$ACKNOWLEDGED|" <<'END' | $K create --validate=false -f -"#;
    sh(world, index, &format!("{create}\n{}END", include_str!("writer.yaml")))?;
    sh(world, index, "$K wait job/finished --for=condition=Complete --timeout=180s")?;
    world.clusters[index].has_writer = true;
    add_node(world, index)
}

pub fn stop_writer(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].has_writer = false;
    sh(world, index, "$K delete namespace w --timeout=180s")?;
    wait(world, index, r#"test -z "$(of rows .kind; of reports .kind)""#)?;
    remove_node(world, index)
}

/// Either command may fail.
pub fn move_twice_at_once(world: &mut World, index: usize) -> Result<()> {
    let [here, there] = places(world, index)?;
    let second = world.pick(&["--cancel".to_owned(), format!("--to {here}"), format!("--to {there}")]);
    let millis = world.random(3000);
    println!("and {second} after {millis} ms");
    sh(world, index, &format!("move --to {there} & sleep {millis}e-3; move {second} || true; wait"))?;
    check(world, index)?;

    sh(world, index, &format!("move --to {there}")).map(drop)
}

/// A backup that succeeds has all rows from before it.
pub fn move_during_backup(world: &mut World, index: usize) -> Result<()> {
    let [_, there] = places(world, index)?;
    let millis = world.random(3000);
    let backup = format!("rm -f during; sleep {millis}e-3; $C backup $D during --volumes >&2 || echo $?");
    let status = sh(world, index, &format!("cp $ACKNOWLEDGED before; move --to {there} >&2 & {backup}; wait $!"))?;
    if !status.is_empty() {
        ensure!(status.trim() == "3", "the backup has ended with {status}");
        return Ok(());
    }
    check(world, index)?;

    sh(world, index, "$K delete namespace w --timeout=180s")?;
    wait(world, index, r#"test -z "$(of rows .kind; of reports .kind)""#)?;
    // The finished Job is left out, which gives status 3.
    sh(world, index, "cp before $ACKNOWLEDGED; $C restore $D during --namespace w || test $? = 3").map(drop)
}

/// The second clone has no node yet when its source, the first, is deleted.
pub fn clone_and_delete_source(world: &mut World, index: usize) -> Result<()> {
    let create = |name: &str, source: &str| {
        let claim = include_str!("clone.yaml")
            .replace("name: clone", &format!("name: {name}"))
            .replace("name: data", &format!("name: {source}"));
        sh(world, index, &format!("grep -v selected-node <<END | $K create --validate=false -f -\n{claim}END"))
    };
    let fill = |name: &str, node: &str| {
        let bound = format!("$K wait pvc/{name} --for=jsonpath='{{.status.phase}}'=Bound --timeout=180s");
        sh(
            world,
            index,
            &format!("$K annotate pvc/{name} volume.kubernetes.io/selected-node={node}; {bound}; has_rows {name}"),
        )
    };

    sh(world, index, "cp $ACKNOWLEDGED expected")?;
    create("first", "rows")?;
    fill("first", "other")?;

    create("second", "first")?;
    wait(world, index, "$K get pvc/first -o yaml | grep cloning-protection")?;
    sh(world, index, "$K delete pvc/first --wait=false")?;
    fill("second", "host")?;

    wait(world, index, r#"test -z "$(of first .kind)""#)?;
    sh(world, index, "$K delete pvc/second --timeout=180s")?;
    wait(world, index, r#"test -z "$(of second .kind)""#)
}

pub fn fill_disk(world: &mut World, index: usize) -> Result<()> {
    fail_during_a_move(world, index, "cat /dev/zero >$DISK/filler || true")?;
    sh(world, index, "if move --to other; then exit 1; fi; rm $DISK/filler; move --cancel").map(drop)
}

/// From then on, the file system fails with EIO.
pub fn break_disk(world: &mut World, index: usize) -> Result<()> {
    fail_during_a_move(world, index, "xfs_io -x -c shutdown $DISK/")?;
    wait(world, index, "of rows .metadata.annotations | grep Input/output")?;
    check(world, index)?;

    remove_node(world, index)?;
    sh(world, index, "move --cancel")?;
    add_node(world, index)
}

/// A PDB holds the move after its first copy, until the target's disk has failed.
fn fail_during_a_move(world: &World, index: usize, failure: &str) -> Result<()> {
    sh(world, index, "move --to host; $K wait pod/writer-0 --for=condition=Ready --timeout=180s")?;
    sh(world, index, "$K create pdb hold --selector app=writer --min-available 1")?;
    sh(
        world,
        index,
        "($C volume move $D -n w rows --leave-behind host-paths --to other --timeout 1ms 2>&1 || true) | tee -a /dev/stderr | grep continues",
    )?;
    wait(world, index, "of rows .metadata.annotations | grep PodDisruptionBudget")?;

    let change = "head -c 900k /dev/urandom >$(of rows .spec.local.path)/new-$RANDOM";
    sh(world, index, &format!("{failure}; {change}; $K delete pdb hold")).map(drop)
}

fn add_node(world: &mut World, index: usize) -> Result<()> {
    let disk = format!("$HOME/disk-{}", world.next_id());
    sh(
        world,
        index,
        &format!("mkfs.ext4 -q -m 0 -I 256 {disk}.img 32M; mkdir {disk}; mount -o loop {disk}.img {disk}"),
    )?;
    sh(world, index, &format!("$C node add $D other; ln -sT {disk} $DISK"))?;
    wait(world, index, r#"test -z "$($K get nodes -o jsonpath='{..taints}')""#)
}

fn remove_node(world: &World, index: usize) -> Result<()> {
    sh(world, index, "rm $DISK; $C node rm $D other").map(drop)
}

/// Returns the node that has the volume, and the one that does not.
fn places(world: &World, index: usize) -> Result<[&'static str; 2]> {
    Ok(if sh(world, index, &format!("of rows {NODE}"))? == "host" { ["host", "other"] } else { ["other", "host"] })
}

fn wait(world: &World, index: usize, script: &str) -> Result<()> {
    try_wait_for(script, WAIT_MAX, || sh(world, index, script)).map(drop)
}

fn sh(world: &World, index: usize, script: &str) -> Result<String> {
    let paths = format!("ACKNOWLEDGED=$HOME/acknowledged-{index} DISK=data-{index}/local-nodes/other/volumes");
    world.sh(index, &format!("{paths}\n{FUNCTIONS}{script}"))
}
