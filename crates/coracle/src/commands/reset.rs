//! `coracle reset`: removes a cluster and its changes to the host.

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_supervisor::HostCluster;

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
    /// Keeps the data of PersistentVolumes, which pods find again if the machine joins the same cluster under the same name.
    #[arg(long, conflicts_with_all = ["all", "keep_data"])]
    keep_volumes: bool,
    /// Skips the confirmation prompt.
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    if options.all {
        return reset_all(&options).await;
    }
    let data_dir = options.location.data_dir(coracle_supervisor::is_root())?;
    if options.keep_data {
        return release(&data_dir).await;
    }
    if !data_dir.exists() {
        return reset_without_settings(&data_dir, &options).await;
    }
    let is_damaged =
        matches!(coracle_bootstrap::load_settings(&data_dir), Err(coracle_bootstrap::Error::Damaged { .. }));
    if is_damaged && !data_dir.is_recognized() {
        bail!("{} is no file of a cluster: pass its data directory with --data-dir", data_dir.settings().display());
    }
    let lock = data_dir.lock()?;
    let description = describe_data_dir(&data_dir);
    if !options.yes && !confirm(&(description.clone() + &describe_volumes(&data_dir, &options)))? {
        println!("Nothing was changed.");
        return Ok(ExitCode::FAILURE);
    }
    stop_containers(&data_dir).await?;
    leave(&data_dir).await;
    let leftovers = match coracle_bootstrap::load_settings(&data_dir) {
        _ if options.keep_volumes => coracle_supervisor::reset_keeping_volumes(&data_dir).await?,
        Err(coracle_bootstrap::Error::Damaged { .. }) => coracle_supervisor::reset_without_settings(&data_dir).await?,
        _ => coracle_supervisor::reset(&data_dir).await?,
    };
    drop(lock);
    let code = report(&description, &leftovers);
    if options.keep_volumes && data_dir.volumes().exists() {
        println!("The volumes were kept in {}.", data_dir.volumes().display());
    } else if leftovers.is_empty() && data_dir.root().exists() {
        println!("The directory was kept because it contains other files.");
    }
    Ok(code)
}

/// Deletes the machine's Node and etcd member from a cluster that lives on. The machine is reset even if its cluster is gone.
async fn leave(data_dir: &DataDir) {
    if let Err(error) = coracle_supervisor::leave(data_dir).await {
        eprintln!("coracle: {error:#}");
    }
}

/// Kills the containers of `coracle run`, whose files go with the data directory.
async fn stop_containers(data_dir: &DataDir) -> Result<()> {
    if !coracle_supervisor::is_root() {
        return Ok(());
    }
    let leftovers = coracle_engine::reset(data_dir.root()).await;
    anyhow::ensure!(leftovers.is_empty(), "failed to remove the containers: {}", leftovers.join("; "));
    Ok(())
}

/// Returns the clusters on this host, and the data directories that have only run containers.
async fn find_on_host() -> Result<Vec<HostCluster>> {
    let mut traces = coracle_supervisor::find_host_clusters().await?;
    for path in coracle_engine::data_dirs_on_host() {
        let instance = coracle_supervisor::instance_name(&path);
        let is_same = |known: &std::path::Path| known == path || known.canonicalize().is_ok_and(|known| known == path);
        if !traces.iter().any(|trace| trace.data_dir.as_deref().is_some_and(is_same)) {
            traces.push(HostCluster { instance, data_dir: Some(path) });
        }
    }
    Ok(traces)
}

async fn release(data_dir: &DataDir) -> Result<ExitCode> {
    if !coracle_supervisor::is_root() {
        bail!("stopping pods needs root");
    }
    // Read before locking, which would create a missing directory.
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let _lock = data_dir.lock()?;
    let leftovers = coracle_supervisor::release(data_dir, settings).await?;
    Ok(report(&format!("the pods and networks of the cluster in {}", data_dir.root().display()), &leftovers))
}

/// Resets a data directory without settings. It and the host may still hold the rest of a cluster.
async fn reset_without_settings(data_dir: &DataDir, options: &Options) -> Result<ExitCode> {
    if let Err(error) = std::fs::read_dir(data_dir.root())
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("read {}", data_dir.root().display()));
    }
    let instance = coracle_supervisor::instance_name(data_dir.root());
    let traces = if coracle_supervisor::is_root() { find_on_host().await? } else { Vec::new() };
    let trace = traces.into_iter().find(|trace| trace.instance == instance);
    if trace.is_none() && !data_dir.is_recognized() {
        bail!("there is no cluster in {}: pass its data directory with --data-dir", data_dir.root().display());
    }
    let description = format!("what is left of the cluster in {}", data_dir.root().display());
    if trace.is_some_and(|trace| trace.is_running()) {
        bail!(
            "the cluster of {} is still running, though its settings are gone: stop it first",
            data_dir.root().display()
        );
    }
    if !options.yes && !confirm(&(description.clone() + &describe_volumes(data_dir, options)))? {
        println!("Nothing was changed.");
        return Ok(ExitCode::FAILURE);
    }
    stop_containers(data_dir).await?;
    let leftovers = match options.keep_volumes {
        true => coracle_supervisor::reset_keeping_volumes(data_dir).await?,
        false => coracle_supervisor::reset_without_settings(data_dir).await?,
    };
    Ok(report(&description, &leftovers))
}

/// Returns the words that the confirmation adds about volumes that would be deleted.
fn describe_volumes(data_dir: &DataDir, options: &Options) -> String {
    match data_dir.volumes().read_dir().map_or(0, Iterator::count) {
        count if count == 0 || options.keep_volumes => String::new(),
        count => format!(", with the data of its PersistentVolumes ({count}; --keep-volumes keeps them)"),
    }
}

fn describe_data_dir(data_dir: &DataDir) -> String {
    let root = data_dir.root().display();
    match coracle_bootstrap::load_settings(data_dir) {
        Ok(settings) if settings.server.is_some() => format!("the worker node {} in {root}", settings.node_name),
        Ok(settings) if has_other_members(data_dir) => format!("the control plane {} in {root}", settings.node_name),
        _ => format!("the cluster in {root}"),
    }
}

fn has_other_members(data_dir: &DataDir) -> bool {
    matches!(coracle_bootstrap::StackedMember::load(data_dir), Ok(Some(member)) if !member.others.is_empty())
}

fn describe(trace: &HostCluster) -> String {
    match &trace.data_dir {
        Some(path) if trace.existing_data_dir().is_some() => describe_data_dir(&DataDir::new(path)),
        Some(path) => format!("what is left of the cluster in {}", path.display()),
        None => format!("what is left of {}", trace.instance),
    }
}

async fn reset_all(options: &Options) -> Result<ExitCode> {
    if !coracle_supervisor::is_root() {
        bail!("finding every cluster of this host needs root");
    }
    let (running, traces): (Vec<_>, Vec<_>) = find_on_host().await?.into_iter().partition(HostCluster::is_running);
    for trace in &running {
        println!("Skipped {}, which is running.", trace.instance);
    }
    if traces.is_empty() {
        println!("There is nothing to remove.");
        return Ok(ExitCode::SUCCESS);
    }
    let all: Vec<String> = traces.iter().map(describe).collect();
    if !options.yes && !confirm(&all.join(", "))? {
        println!("Nothing was changed.");
        return Ok(ExitCode::FAILURE);
    }
    let mut all_removed = true;
    for trace in &traces {
        let description = describe(trace);
        match remove(trace).await {
            Ok(leftovers) => all_removed &= report(&description, &leftovers) == ExitCode::SUCCESS,
            // Continue with the other clusters.
            Err(error) => {
                println!("Kept {description}: {error:#}");
                all_removed = false;
            }
        }
    }
    Ok(if all_removed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn remove(trace: &HostCluster) -> Result<Vec<String>> {
    let Some(data_dir) = trace.existing_data_dir() else {
        if let Some(data_dir) = trace.data_dir.as_deref().map(DataDir::new) {
            stop_containers(&data_dir).await?;
            if data_dir.root().join("engine").exists() && !data_dir.store().exists() {
                return coracle_supervisor::reset_without_settings(&data_dir).await;
            }
        }
        return coracle_supervisor::remove_host_resources(trace).await;
    };
    let _lock = data_dir.lock()?;
    stop_containers(&data_dir).await?;
    leave(&data_dir).await;
    coracle_supervisor::reset(&data_dir).await
}

fn report(description: &str, leftovers: &[String]) -> ExitCode {
    if leftovers.is_empty() {
        println!("Removed {description}.");
        return ExitCode::SUCCESS;
    }
    println!("Removed {description}, except:");
    for description in leftovers {
        println!("  {description}");
    }
    ExitCode::FAILURE
}

fn confirm(description: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("reset stops every pod and container and deletes {description}: pass --yes to confirm");
    }
    print!("Stop every pod and container and delete {description}? [y/N] ");
    std::io::stdout().flush()?;
    let mut input = String::new();
    std::io::stdin().lock().read_line(&mut input)?;
    Ok(matches!(input.trim(), "y" | "Y" | "yes"))
}
