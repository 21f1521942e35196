//! Lets the pods of a node end gracefully, after its agent has stopped and before they are removed from the host.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_host::cgroup::Cgroups;
use coracle_runtime::Runtime;

use crate::configs::{open_images, runtime_config};
use crate::reservations::kubelet_dir;
use crate::{HostNames, NoNetwork, remote_runtime};

/// Shims keep to the grace periods by themselves. This ends the wait for one that hangs.
const SHIMS_WAIT_MAX: Duration = Duration::from_secs(3600);

/// Gives the pods their hooks, stop signals and grace periods, and prints the progress to standard error. Call it in the
/// node's network namespace. A failure is only printed, because the caller goes on to kill what is left.
#[coracle_tasks::boxed(?Send)]
pub async fn stop_pods(data_dir: &DataDir, instance: &str) {
    let names = HostNames::of(instance);
    if let Some((runtime, is_own)) = remote_runtime::connect(data_dir, &names)
        && let Err(error) = coracle_kubelet::stop_pods(&*runtime, &kubelet_dir(data_dir), &is_own, &report).await
    {
        report(&format!("Failed to stop the pods of the container runtime gracefully: {error}"));
    }

    let shims = [names.shim_cgroup()];
    let has_shims = Cgroups::discover().is_ok_and(|all| all.group(&shims[0]).is_ok_and(|it| !it.pids().is_empty()));
    if has_shims && let Err(error) = stop_in_built_in_runtime(data_dir, &names).await {
        // The shims need neither the runtime's records nor room on the disk.
        report(&format!("Stopping the pods without their preStop hooks: {error:#}"));
        let ended =
            coracle_tasks::spawn_blocking(move || coracle_runtime::terminate_shims(&shims, SHIMS_WAIT_MAX)).await;
        if !matches!(ended, Ok(Ok(0))) {
            report("Not all pods have stopped gracefully");
        }
    }
}

async fn stop_in_built_in_runtime(data_dir: &DataDir, names: &HostNames) -> Result<()> {
    let config = runtime_config(data_dir, &std::env::current_exe().context("find this binary")?, names);
    // A runtime without records would kill the pods as leftovers.
    std::fs::read_dir(&config.data_dir).with_context(|| format!("read {}", config.data_dir.display()))?;

    let images = open_images(data_dir, Default::default()).await.context("open the images")?;
    let runtime = Runtime::start(config, images, Arc::new(NoNetwork)).await?;
    Ok(coracle_kubelet::stop_pods(&*runtime, &kubelet_dir(data_dir), &|_| true, &report).await?)
}

/// A terminal that has hung up must not interrupt the stop.
fn report(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
