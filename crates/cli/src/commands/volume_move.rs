//! `coracle volume move` and `coracle node drain`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::Gvr;
use coracle_client::{DynamicApi, ListParams, Patch, PatchParams};
use coracle_engine_cli::{EvictionFlags, MoveOptions};
use coracle_json::{Value, json};
use coracle_kubectl::{Connection, Flags, Losses, drain_round};
use coracle_location::ClusterLocation;
use coracle_volume_move::{Move, Options};
use tokio::task::block_in_place;

const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct DrainOptions {
    /// Name of the node.
    name: String,
    /// Moves the node's local-path volumes to nodes where their pods can run, those of one pod at a time.
    #[arg(long)]
    move_volumes: bool,
    /// The node that gets all volumes [default: the best one for each pod].
    #[arg(long, value_name = "NODE", requires = "move_volumes")]
    to: Option<String>,
    #[command(flatten)]
    eviction: EvictionFlags,
    #[command(flatten)]
    location: ClusterLocation,
}

pub fn move_claim(options: &MoveOptions) -> Result<()> {
    let Connection { client, namespace, .. } = connect(&options.location, options.namespace.clone())?;
    let deadline = deadline(&options.eviction);
    let settings = settings(&options.eviction)?;
    block_in_place(|| {
        let claim = options.claim.trim_start_matches("pvc/");
        let is_dry_run = options.eviction.dry_run;
        if let Some(node) = &options.to
            && let Some(path) = coracle_volume_move::recover(&client, &namespace, claim, node, is_dry_run)?
        {
            let verb = if is_dry_run { "would get" } else { "now has" };
            say!("PVC {namespace}/{claim} has lost its directory, and {verb} the copy {path} on node {node}.");
            say!("Its pods use the copy once they are created again.");
            return Ok(());
        }

        let planned = Move::of_claim(&client, &namespace, claim)?;
        let result = match &options.to {
            None => coracle_volume_move::cancel(&planned, deadline, &report),
            Some(wanted) => {
                let node = check(&planned, "", Some(wanted), &options.eviction, &mut BTreeSet::new())?;
                if is_dry_run {
                    return Ok(());
                }
                planned.run(&node, settings, deadline, &report)
            }
        };
        warn_of_leftovers(&[planned]);
        result
    })
}

pub async fn drain(options: &DrainOptions) -> Result<()> {
    let DrainOptions { name, to, eviction, .. } = options;
    ensure!(to.as_ref() != Some(name), "--to names the node that is drained");
    let connection = connect(&options.location, None)?;
    let deadline = deadline(eviction);
    let [nodes, pods] =
        ["nodes", "pods"].map(|resource| DynamicApi::all(&connection.client, &Gvr::new("", "v1", resource)));

    let settings = settings(eviction)?;
    ensure!(
        options.move_volumes || settings == Options::default(),
        "--leave-behind and --step-timeout need --move-volumes"
    );
    let mut warned = BTreeSet::new();

    // All that can be known is checked before anything changes.
    nodes.get(name).await?;
    losses(eviction).check(&pods.list(&ListParams::default().fields(&format!("spec.nodeName={name}"))).await?)?;
    for planned in block_in_place(|| Move::off_node(&connection.client, name))? {
        if options.move_volumes {
            block_in_place(|| check(&planned, name, to.as_deref(), eviction, &mut warned))?;
        } else {
            complain!(
                "coracle: warning: {} stays, so its pods can run nowhere else: see --move-volumes",
                planned.label()
            );
        }
    }
    if eviction.dry_run {
        say!("Would drain node {name}.");
        return Ok(());
    }

    // The cordon comes first, because a database's operator takes it as the signal to move its primary away.
    let was_cordoned = set_cordon(&nodes, name, true).await?;
    let mut moves = Vec::new();
    let empty_node = async {
        while options.move_volumes
            && let Some(planned) = block_in_place(|| Move::off_node(&connection.client, name))?.pop()
        {
            let target = block_in_place(|| check(&planned, name, to.as_deref(), eviction, &mut warned))?;
            let result = block_in_place(|| planned.run(&target, settings, deadline, &report));
            moves.push(planned);
            result?;
        }
        // An earlier command may have made a move, and the user may be about to retire this node's disk.
        moves.extend(block_in_place(|| Move::with_copy_on(&connection.client, name))?);
        evict_all(&connection, options, deadline).await
    };

    let result = empty_node.await;
    if result.is_err() && !was_cordoned {
        match set_cordon(&nodes, name, false).await {
            Ok(_) => say!("Node {name} is uncordoned again."),
            Err(error) => complain!("coracle: warning: node {name} stays cordoned: {error:#}"),
        }
    }
    block_in_place(|| warn_of_leftovers(&moves));
    result?;

    say!("Node {name} is drained. `coracle kubectl uncordon {name}` lets it have pods again.");
    Ok(())
}

/// Returns whether the node was cordoned before.
async fn set_cordon(nodes: &DynamicApi, name: &str, is_cordoned: bool) -> Result<bool> {
    let node: Value = coracle_json::from_slice(&nodes.get(name).await?)?;
    let patch = Patch::Merge(json!({"spec": {"unschedulable": is_cordoned.then_some(true)}}));
    nodes.patch(name, "", &patch, &PatchParams::default()).await?;
    Ok(node["spec"]["unschedulable"] == true)
}

fn warn_of_leftovers(moves: &[Move]) {
    for warning in coracle_volume_move::wait_for_removals(moves) {
        complain!("coracle: warning: {warning}");
    }
}

async fn evict_all(connection: &Connection, options: &DrainOptions, deadline: Option<Instant>) -> Result<()> {
    let mut shown = BTreeSet::new();
    loop {
        let remaining = drain_round(connection, &options.name, losses(&options.eviction)).await?;
        if remaining.is_empty() {
            return Ok(());
        }

        let lines = remaining.iter().map(|it| format!("Pod {}: {}", it.pod, it.reason));
        lines.filter(|line| shown.insert(line.clone())).for_each(|line| report(&line));
        ensure!(deadline.is_none_or(|end| Instant::now() < end), "timed out: node {} still has pods", options.name);
        tokio::time::sleep(EVICTION_INTERVAL).await;
    }
}

/// Returns the node that the volumes can move to.
fn check(
    planned: &Move,
    source: &str,
    wanted: Option<&str>,
    flags: &EvictionFlags,
    warned: &mut BTreeSet<String>,
) -> Result<String> {
    let (node, warnings) = planned.target(source, wanted, settings(flags)?)?;
    losses(flags).check(&planned.evicted_for(&node))?;
    for warning in warnings.into_iter().filter(|warning| warned.insert(warning.clone())) {
        complain!("coracle: warning: {warning}");
    }
    if flags.dry_run {
        say!("Would move {} to node {node}.", planned.label());
    }
    Ok(node)
}

fn connect(location: &ClusterLocation, namespace: Option<String>) -> Result<Connection> {
    let ClusterLocation { data_dir, kubeconfig, context } = location;
    Connection::open(&Flags {
        data_dir: data_dir.clone(),
        kubeconfig: kubeconfig.clone(),
        context: context.clone(),
        namespace,
    })
}

fn settings(flags: &EvictionFlags) -> Result<Options> {
    ensure!(flags.step_timeout.is_none_or(|timeout| timeout.as_secs() > 0), "--step-timeout must be at least 1s");
    let leaves = |what: &str| flags.leave_behind.iter().any(|it| it == what);
    Ok(Options {
        leaves_host_paths: leaves("host-paths"),
        leaves_images: leaves("images"),
        leaves_attributes: leaves("attributes"),
        step_seconds_max: flags.step_timeout.map(|timeout| timeout.unsigned_abs().as_secs()),
    })
}

fn losses(flags: &EvictionFlags) -> Losses {
    Losses { ignore_daemonsets: true, delete_emptydir_data: flags.delete_emptydir_data, force: flags.force }
}

fn deadline(flags: &EvictionFlags) -> Option<Instant> {
    Instant::now().checked_add(flags.timeout.filter(|timeout| timeout.is_positive())?.unsigned_abs())
}

fn report(line: &str) {
    say!("{line}");
}
