//! Applies the restart policies of containers outside of pods when the host has booted.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_engine::Engine;

use super::systemd::{self, systemctl};
use super::{install, unit};

const UNIT: &str = "coracle-containers.service";

fn unit_file() -> PathBuf {
    Path::new("/etc/systemd/system").join(UNIT)
}

/// Starts the containers of a node's data directory in the background, if it has any.
pub fn restore_containers(data_dir: &DataDir) {
    let root = data_dir.root().to_owned();
    if !root.join("engine").exists() || !coracle_instance::is_root() {
        return;
    }
    let restore = move || match Engine::open(&root).and_then(|engine| engine.restore()) {
        Ok(results) => {
            for (container, error) in results.iter().filter_map(|(it, result)| Some((it, result.as_ref().err()?))) {
                tracing::warn!(container = container.config().name, %error, "failed to restart a container");
            }
        }
        Err(error) => tracing::warn!(%error, "failed to restart the containers"),
    };
    if let Err(error) = coracle_tasks::spawn_request_thread("restore", restore) {
        tracing::warn!(%error, "failed to restart the containers");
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
