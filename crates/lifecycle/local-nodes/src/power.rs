//! Removes what a power cut takes from a machine: processes, mounts, the network configuration and `/run`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_host::netns;
use coracle_host_net::Kernel;
use coracle_instance::HostCluster;
use rustix::process::Signal;

use crate::switch;

const EXIT_WAIT_MAX: Duration = Duration::from_secs(20);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Powers off all local nodes of a stopped cluster and removes their bridge. It needs no data directory. Returns what
/// could not be removed.
pub async fn power_off_all(instance: &str) -> Result<Vec<String>> {
    let mut leftovers = Vec::new();
    for entry in std::fs::read_dir(switch::netns_dir(instance)).into_iter().flatten().flatten() {
        let node_instance = entry.file_name().to_string_lossy().into_owned();
        let data_dir =
            coracle_instance::host_resources::recorded_data_dir(&node_instance).map(|path| DataDir::new(&path));
        leftovers.extend(power_off(&node_instance, data_dir.as_ref(), entry.path()).await?);
    }
    let host = Kernel::new().context("open netlink")?;
    if switch::exists(instance, &host).await? {
        leftovers.extend(switch::remove(instance, &host).await);
    }
    Ok(leftovers)
}

/// Lets the pods of a cluster's local nodes end gracefully, all at once, or `only` those of the node with that data
/// directory. Nothing may restart the agents of those nodes.
pub async fn stop_pods(instance: &str, only: Option<&Path>) -> Result<()> {
    let mut stops = Vec::new();
    for entry in std::fs::read_dir(switch::netns_dir(instance)).into_iter().flatten().flatten() {
        let node_instance = entry.file_name().to_string_lossy().into_owned();
        let Some(root) = coracle_instance::host_resources::recorded_data_dir(&node_instance) else { continue };
        if only.is_some_and(|only| only != root) || !switch::is_namespace(&entry.path()) {
            continue;
        }

        let data_dir = DataDir::new(&root);
        kill_agent(&data_dir).await?;
        // HTTP hooks come from the pod's own node.
        let stop = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(coracle_instance::stop_pods(&data_dir, &node_instance));
            anyhow::Ok(())
        };
        stops.push(coracle_tasks::spawn_blocking(move || netns::run_in(&entry.path(), stop)?));
    }

    for stop in stops {
        stop.await??;
    }
    Ok(())
}

/// Kills a node's agent and pods, and destroys its network namespace. Returns what could not be removed.
pub(crate) async fn power_off(instance: &str, data_dir: Option<&DataDir>, netns: PathBuf) -> Result<Vec<String>> {
    if let Some(data_dir) = data_dir {
        kill_agent(data_dir).await?;
    }
    let cluster = HostCluster { instance: instance.to_owned(), data_dir: data_dir.map(|dir| dir.root().to_owned()) };
    coracle_tasks::spawn_blocking(move || remove_resources(&cluster, &netns)).await?
}

/// Kills the process that holds the node's data directory, and waits until it is gone.
pub(crate) async fn kill_agent(data_dir: &DataDir) -> Result<()> {
    let deadline = tokio::time::Instant::now() + EXIT_WAIT_MAX;
    while let Some(pid) = data_dir.lock_holder() {
        ensure!(tokio::time::Instant::now() < deadline, "process {pid} keeps using {}", data_dir.root().display());
        coracle_host::process::kill(pid.cast_signed(), Signal::KILL.as_raw())?;
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The records of the node's network are found by its namespace, so the removal runs inside it.
fn remove_resources(cluster: &HostCluster, netns: &Path) -> Result<Vec<String>> {
    let mut leftovers = Vec::new();
    if switch::is_namespace(netns) {
        leftovers = netns::run_in(netns, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(coracle_instance::host_resources::remove_node_resources(cluster))
        })??;
    }
    netns::remove_at(netns)?;
    Ok(leftovers)
}
