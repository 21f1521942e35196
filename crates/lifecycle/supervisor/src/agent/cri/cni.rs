//! Makes a runtime in another process attach its pods to the node's own network, through our CNI plugin.

use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_instance::HostNames;
use coracle_instance::remote_runtime::Record;
use coracle_json::json;

use coracle_network::cni::Config as CniOptions;

/// Runtimes use the first configuration of the directory.
const CONFIG_FILE: &str = "00-coracle.conflist";
const PLUGIN: &str = "coracle";

/// Installs `binary` as the plugin, and its configuration. `reset` removes both.
pub(crate) fn install_plugin(cni: &CniOptions, binary: &Path, data_dir: &DataDir, names: &HostNames) -> Result<()> {
    // The runtime needs `loopback` too, so it uses a directory that has it.
    let mut dirs: Vec<_> = cni.bin_dirs.iter().filter(|dir| dir.join("loopback").exists()).collect();
    if dirs.is_empty() {
        tracing::warn!("--cni-bin-dir has no plugin `loopback`, which containerd needs: install the CNI plugins");
        dirs.extend(cni.bin_dirs.first());
    }
    let links: Vec<_> = dirs.into_iter().map(|dir| dir.join(PLUGIN)).collect();
    let file = cni.conf_dir.join(CONFIG_FILE);
    Record::update(data_dir, names, |record| record.files.extend(links.iter().chain([&file]).cloned()))?;
    for link in links.iter().filter(|link| std::fs::read_link(link).ok().as_deref() != Some(binary)) {
        coracle_host::fs::remove_all(link)?;
        let created = link
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::os::unix::fs::symlink(binary, link));
        created.with_context(|| format!("create {} (see --cni-bin-dir)", link.display()))?;
    }
    let socket = crate::agent::network_socket::path(names).to_string_lossy().into_owned();
    let capabilities = json!({"portMappings": true, "io.kubernetes.cri.pod-annotations": true});
    let plugin = json!({"type": PLUGIN, "socket": socket, "capabilities": capabilities});
    let config = json!({"cniVersion": "1.0.0", "name": "coracle", "plugins": [plugin]});
    std::fs::create_dir_all(&cni.conf_dir)
        .with_context(|| format!("create {} (see --cni-conf-dir)", cni.conf_dir.display()))?;
    Ok(coracle_host::fs::replace(&file, config.to_string().as_bytes(), true)?)
}

/// Reverts [`install_plugin`], for `--network cni`.
pub(crate) fn remove_plugin(data_dir: &DataDir, names: &HostNames) -> Result<()> {
    for file in Record::load(data_dir, names).unwrap_or_default().files {
        coracle_host::fs::remove_all(&file)?;
    }
    Record::update(data_dir, names, |record| record.files.clear())
}
