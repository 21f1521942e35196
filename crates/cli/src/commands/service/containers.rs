//! Applies the restart policies of containers outside of pods when the host has booted.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_engine::Engine;

use super::systemd::{self, systemctl};
use super::{install, unit};

const UNIT: &str = "coracle-containers.service";
const NODE_WAIT_MAX: Duration = Duration::from_secs(10);

static RESTORED: Once = Once::new();

fn unit_file() -> PathBuf {
    Path::new("/etc/systemd/system").join(UNIT)
}

/// Awaits `waiting`, which lasts while the node starts. If that takes long, as without a quorum of etcd, the containers
/// start meanwhile. Otherwise the node goes first, so that no container takes its ports or networks.
pub async fn restore_containers_during<T>(data_dir: &DataDir, waiting: impl Future<Output = T>) -> T {
    let mut waiting = std::pin::pin!(waiting);
    if let Ok(output) = tokio::time::timeout(NODE_WAIT_MAX, &mut waiting).await {
        return output;
    }
    restore_containers(data_dir);
    waiting.await
}

/// Starts the containers of a node's data directory in the background, if it has any. Only the first call does so.
pub fn restore_containers(data_dir: &DataDir) {
    // A named cluster shares the user's engine, unless a flag has put containers into its own directory.
    let engines = [coracle_location::engine_of(data_dir, !coracle_rootless::is_inside()), data_dir.clone()];
    let mut roots = Vec::from_iter(engines.iter().filter(|dir| has_engine(dir)).map(|dir| dir.root().to_owned()));
    roots.dedup();
    if roots.is_empty() {
        return;
    }

    let restore_all = move || RESTORED.call_once(|| roots.iter().for_each(|root| restore(root)));
    if let Err(error) = coracle_tasks::spawn_request_thread("restore", restore_all) {
        tracing::warn!(%error, "failed to restart the containers");
    }
}

/// Starts the containers of a service whose node has failed to start, as for lack of an address, and waits for them.
pub async fn restore_containers_without_node(data_dir: &DataDir) {
    if systemd::is_supervised() && has_engine(data_dir) {
        let root = data_dir.root().to_owned();
        let _ = coracle_tasks::spawn_blocking(move || RESTORED.call_once(|| restore(&root))).await;
    }
}

fn has_engine(data_dir: &DataDir) -> bool {
    data_dir.root().join("engine").exists() && coracle_instance::is_root()
}

fn restore(root: &Path) {
    match Engine::open(root).and_then(|engine| engine.restore()) {
        Ok(results) => {
            for (container, error) in results.iter().filter_map(|(it, result)| Some((it, result.as_ref().err()?))) {
                tracing::warn!(container = container.config().name, %error, "failed to restart a container");
            }
        }
        Err(error) => tracing::warn!(%error, "failed to restart the containers"),
    }
}

/// Installs and starts the unit that does the same on a host without a node.
pub fn install_unit(data_dir: &DataDir) -> Result<()> {
    systemd::check_available()?;
    let binary = install::install_binary()?;
    install::replace(&unit_file(), unit::containers_unit(&binary, data_dir.root())?.as_bytes(), 0o644)?;
    systemctl(&["enable", "--now", UNIT])?;
    say!("Installed {UNIT}. Containers in {} follow their restart policies at boot.", data_dir.root().display());
    Ok(())
}

/// Removes that unit. Containers keep running.
pub fn uninstall_unit() -> Result<()> {
    systemd::check_available()?;
    let file = unit_file();
    if !file.exists() {
        say!("{UNIT} is not installed.");
        return Ok(());
    }
    remove_unit(&file)?;
    say!("Removed {UNIT}. Containers keep running.");
    Ok(())
}

/// Removes that unit if it starts the containers of this data directory.
pub fn remove_restarts_of(root: &Path) -> Result<()> {
    let file = unit_file();
    let is_own = std::fs::read_to_string(&file).is_ok_and(|text| unit::is_for_data_dir(&text, root));
    if is_own { remove_unit(&file) } else { Ok(()) }
}

fn remove_unit(file: &Path) -> Result<()> {
    systemctl(&["disable", "--now", UNIT])?;
    std::fs::remove_file(file).with_context(|| format!("remove {}", file.display()))?;
    systemctl(&["daemon-reload"])?;
    Ok(())
}
