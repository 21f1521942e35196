//! Makes a runtime in another process attach its pods to the node's own network, through our CNI plugin.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_instance::HostNames;
use coracle_instance::remote_runtime::Record;
use coracle_network::cni::Config as CniOptions;
use coracle_network::cni::offer::{self, Found, PLUGIN};

/// Runtimes use the first configuration of the directory. This follows those of Multus and Istio, and precedes those of
/// other networks.
const CONFIG_FILE: &str = "03-coracle.conflist";
/// Its name up to 0.5.0.
const OLD_CONFIG_FILE: &str = "00-coracle.conflist";

/// Installs `binary` as the plugin, and its configuration. `reset` removes both.
pub(crate) fn install_plugin(cni: &CniOptions, binary: &Path, data_dir: &DataDir, names: &HostNames) -> Result<()> {
    // The runtime needs `loopback` too, so it uses a directory that has it. Multus uses the first.
    let mut dirs: BTreeSet<_> = cni.bin_dirs.iter().filter(|dir| dir.join("loopback").exists()).collect();
    if dirs.is_empty() {
        tracing::warn!("--cni-bin-dir has no plugin `loopback`, which containerd needs: install the CNI plugins");
    }
    dirs.extend(cni.bin_dirs.first());

    let file = cni.conf_dir.join(CONFIG_FILE);
    let plugins: Vec<_> = dirs.into_iter().map(|dir| dir.join(PLUGIN)).collect();
    Record::update(data_dir, names, |record| record.files.extend(plugins.iter().chain([&file]).cloned()))?;

    let old = cni.conf_dir.join(OLD_CONFIG_FILE);
    if old.exists() {
        std::fs::rename(&old, &file).with_context(|| format!("rename {}", old.display()))?;
    }
    let socket = crate::agent::network_socket::path(names);
    offer::install_config(&file, &socket, &coracle_instance::configs::cni_state_dir(data_dir), Found::Prepared)
        .with_context(|| format!("write {} (see --cni-conf-dir)", file.display()))?;

    // A distribution's directory may be read-only, and the runtime may use another.
    for plugin in &plugins {
        if let Err(error) = write_plugin(plugin, binary) {
            tracing::warn!(%error, "failed to write {}: pods start only if the runtime finds the plugin in another --cni-bin-dir", plugin.display());
            Record::update(data_dir, names, |record| record.files.retain(|file| file != plugin))?;
        }
    }
    Ok(())
}

fn write_plugin(file: &Path, binary: &Path) -> std::io::Result<()> {
    // As 0.5.0 has installed it.
    if file.is_symlink() {
        std::fs::remove_file(file)?;
    }
    offer::write_plugin(file, binary)
}

/// Reverts [`install_plugin`], for `--network cni`.
pub(crate) fn remove_plugin(data_dir: &DataDir, names: &HostNames) -> Result<()> {
    for file in Record::load(data_dir, names).unwrap_or_default().files {
        coracle_host::fs::remove_all(&file)?;
    }
    Record::update(data_dir, names, |record| record.files.clear())
}
