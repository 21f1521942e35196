//! `coracle reset`: removes a cluster and its changes to the host.

mod engine;
mod target;

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgAction, Args};
use coracle_bootstrap::DataDir;
use coracle_instance::{HostCluster, is_root};
use coracle_reset::{Keep, Plan};

use self::engine::Engine;
use self::target::{Target, find_on_host};

const STOP_REMEDY: &str = "failed to stop gracefully (--now skips that)";
const ENGINE_REMEDY: &str = "nothing was removed: failed to read the images (--keep-engine=false deletes them, with all containers and their volumes)";

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// Removes every stopped cluster on this host, including those whose data directory was deleted.
    #[arg(long, conflicts_with_all = ["data_dir", "kubeconfig", "context"])]
    pub all: bool,
    /// Stops the pods and frees the cluster's networks, ports and paths for a copy of it. Keeps the data directory.
    #[arg(long, conflicts_with = "all")]
    keep_data: bool,
    /// Keeps the volumes of PVCs, and with --keep-engine=false those of containers. Pods find theirs again if the machine joins the same cluster under the same name.
    #[arg(long, conflicts_with_all = ["all", "keep_data"])]
    keep_volumes: bool,
    /// Keeps the containers, their volumes, and the images that commands have stored in the data directory.
    /// --keep-engine=false removes them too.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, conflicts_with = "keep_data")]
    #[arg(default_value = "true", default_missing_value = "true", action = ArgAction::Set)]
    keep_engine: bool,
    /// With --keep-data or --keep-volumes, kills pods and containers without their preStop hooks and grace periods, as a
    /// reset that deletes their volumes always does.
    #[arg(long)]
    now: bool,
    /// Lists the volumes and backups that would be deleted and the files that would stay, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Skips the confirmation prompt.
    #[arg(long, short, visible_alias = "force", visible_short_alias = 'f')]
    yes: bool,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    if options.all {
        return reset_all(&options).await;
    }
    let data_dir = options.location.data_dir(is_root())?;
    if options.keep_data {
        return release(&data_dir, &options).await;
    }
    // The prompt names the cluster, so only `--yes` can reach one unawares.
    if options.yes && options.location.data_dir.is_none() && data_dir.has_reset_guard() {
        let root = data_dir.root().display();
        bail!(
            "nothing was removed: the cluster in {root} is selected only because another was reset; to remove it too, pass --data-dir {root}"
        );
    }

    let target = Target::of_dir(data_dir.clone()).await?;
    if options.dry_run {
        return preview(&target, &options).map(|()| ExitCode::SUCCESS);
    }
    let _lock = target.lock()?;
    if !options.yes {
        preview(&target, &options)?;
        if !confirm(&target.describe(), &options)? {
            say!("Nothing was changed.");
            return Ok(ExitCode::FAILURE);
        }
    }

    // Only now, because a container may have been created while the prompt waited.
    let (keep, engine) = choose(&target, &options)?;
    let is_graceful = options.keep_volumes && !options.now && is_root();
    let _containers = if is_graceful { stop_gracefully(&target, &data_dir, keep).await? } else { Vec::new() };

    let guarded = guard_others(&options, &data_dir)?;
    let removed = remove(&target, keep, engine.as_ref()).await;
    let next = options.location.data_dir(is_root()).ok();
    guarded.iter().filter(|other| Some(*other) != next.as_ref()).for_each(DataDir::remove_reset_guard);

    let code = removed?;
    let volumes = [data_dir.volumes(), data_dir.root().join("engine/volumes")];
    if options.keep_volumes && volumes.iter().any(|dir| dir.exists()) {
        for dir in volumes.iter().filter(|dir| dir.exists()) {
            say!("The volumes were kept in {}.", dir.display());
        }
    } else if code == ExitCode::SUCCESS && engine.is_none() && data_dir.root().exists() {
        say!("The directory was kept because it contains other files.");
    }
    Ok(code)
}

/// Returns what stays of the target, and its engine if that stays.
fn choose(target: &Target, options: &Options) -> Result<(Keep, Option<Engine>)> {
    let engine = match target {
        Target::Dir(data_dir) if options.keep_engine => Engine::find(data_dir).context(ENGINE_REMEDY)?,
        _ => None,
    };
    let keep = match (&engine, options.keep_volumes) {
        (Some(_), true) => Keep::Workloads,
        (Some(_), false) => Keep::Engine,
        (None, true) => Keep::Volumes,
        (None, false) => Keep::Nothing,
    };
    Ok((keep, engine))
}

/// Stops the pods, and the containers that do not stay. Returns locks that must be held until those are removed.
async fn stop_gracefully(target: &Target, data_dir: &DataDir, keep: Keep) -> Result<Vec<std::fs::File>> {
    // A reset that will be refused must stop nothing.
    target.plan(keep)?;
    coracle_reset::stop_pods(data_dir).await.context(STOP_REMEDY)?;
    if keep.has_engine() || !data_dir.root().join("engine/containers").exists() {
        return Ok(Vec::new());
    }

    let terminate = || {
        let engine = coracle_engine::Engine::open(data_dir.root())?;
        let (containers, _damaged) = engine.containers()?;
        let count = containers.iter().filter(|container| container.status.phase.is_active()).count();
        if count > 0 {
            complain!("Waiting for containers to stop: {count} running");
        }
        engine.terminate_all(&containers)
    };
    coracle_tasks::blocking(terminate).context(STOP_REMEDY)
}

/// Marks the clusters that the same command line might select next, and returns those that had no mark. This comes first,
/// because the reset may be killed as soon as it has removed its context.
fn guard_others(options: &Options, data_dir: &DataDir) -> Result<Vec<DataDir>> {
    let mut guarded = Vec::new();
    for other in options.location.candidates(is_root()) {
        if other != *data_dir
            && other.add_reset_guard().context("nothing was removed: name the cluster with --data-dir")?
        {
            guarded.push(other);
        }
    }
    Ok(guarded)
}

async fn release(data_dir: &DataDir, options: &Options) -> Result<ExitCode> {
    ensure!(is_root(), "stopping pods needs root");
    // Read before locking, which would create a missing directory.
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let description = format!("the pods and networks of the cluster in {}", data_dir.root().display());
    if options.dry_run {
        say!("Would remove {description}.");
        return Ok(ExitCode::SUCCESS);
    }

    let _lock = data_dir.lock()?;
    if !options.now {
        coracle_reset::stop_pods(data_dir).await.context(STOP_REMEDY)?;
    }
    Ok(report(&description, &coracle_reset::release(data_dir, settings).await?))
}

async fn reset_all(options: &Options) -> Result<ExitCode> {
    ensure!(is_root(), "finding every cluster of this host needs root");
    let (running, traces): (Vec<_>, Vec<_>) = find_on_host().await?.into_iter().partition(HostCluster::is_running);
    for trace in &running {
        say!("Skipped {}, which is running.", trace.instance);
    }
    if traces.is_empty() {
        say!("There is nothing to remove.");
        return Ok(ExitCode::SUCCESS);
    }

    let targets: Vec<_> = traces.into_iter().map(Target::of_trace).collect();
    for target in targets.iter().filter(|_| options.dry_run || !options.yes) {
        if let Err(error) = preview(target, options) {
            say!("Cannot remove {} now: {error:#}", target.describe());
        }
    }
    if options.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if !options.yes && !confirm(&targets.iter().map(Target::describe).collect::<Vec<_>>().join(", "), options)? {
        say!("Nothing was changed.");
        return Ok(ExitCode::FAILURE);
    }

    let mut all_removed = true;
    for target in &targets {
        let removed = async {
            let _lock = target.lock()?;
            let (keep, engine) = choose(target, options)?;
            remove(target, keep, engine.as_ref()).await
        };
        let removed = removed.await;
        // Continue with the other clusters.
        let removed = removed.inspect_err(|error| say!("Kept {}: {error:#}", target.describe()));
        all_removed &= removed.is_ok_and(|code| code == ExitCode::SUCCESS);
    }
    Ok(if all_removed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn preview(target: &Target, options: &Options) -> Result<()> {
    let (keep, _) = choose(target, options)?;
    let plan = target.plan(keep)?;
    say!("Would remove {}.", target.describe());

    let Some(plan) = plan else { return Ok(()) };
    print_list("Would delete these volumes and backups:", plan.losses()?.iter().map(with_size).collect());
    print_list("Would keep:", plan.kept().iter().map(|path| path.display().to_string()).collect());
    Ok(())
}

async fn remove(target: &Target, keep: Keep, engine: Option<&Engine>) -> Result<ExitCode> {
    let description = target.describe();
    let losses = target.plan(keep)?.as_ref().map(Plan::losses).transpose()?;

    let kubeconfigs = target.kubeconfigs_that_select_it();
    let code = report(&description, &target.remove(keep).await?);
    let deleted = losses.iter().flatten().filter(|(path, _)| !path.exists());
    print_list("Deleted these volumes and backups:", deleted.map(with_size).collect());

    // The next kubectl command may reach a cluster that matters more.
    for file in kubeconfigs {
        if let Some((name, _)) = file.current_context() {
            say!("The current context in {} is now `{}`.", file.path.display(), name.escape_debug());
        }
    }

    if let Some(engine) = engine {
        engine.remove_cluster_images()?;
        engine.print_note();
    }
    Ok(code)
}

fn with_size((path, bytes): &(std::path::PathBuf, u64)) -> String {
    format!("{:>9}  {}", coracle_format::human_size(*bytes), path.display())
}

fn print_list(heading: &str, lines: Vec<String>) {
    if !lines.is_empty() {
        say!("{heading}");
    }
    for line in lines {
        say!("  {line}");
    }
}

fn report(description: &str, leftovers: &[String]) -> ExitCode {
    if leftovers.is_empty() {
        say!("Removed {description}.");
        return ExitCode::SUCCESS;
    }
    say!("Removed {description}, except:");
    for description in leftovers {
        say!("  {description}");
    }
    ExitCode::FAILURE
}

fn confirm(description: &str, options: &Options) -> Result<bool> {
    let stopped = if options.keep_engine { "every pod" } else { "every pod and container" };
    if !std::io::stdin().is_terminal() {
        bail!("reset stops {stopped} and deletes {description}: pass --yes to confirm");
    }
    write!(std::io::stdout(), "Stop {stopped} and delete {description}? [y/N] ")?;
    std::io::stdout().flush()?;
    let mut input = String::new();
    std::io::stdin().lock().read_line(&mut input)?;
    Ok(matches!(input.trim(), "y" | "Y" | "yes"))
}
