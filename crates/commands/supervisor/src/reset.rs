//! Undoing everything a cluster did to the host.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{
    ClusterFolder, ClusterSettings, is_copy, kept_settings, remembered_kubeconfigs, remove_from_kubeconfig,
};
use coracle_host_net::Kernel;
use coracle_network::Network;
use coracle_runtime::Runtime;

use crate::claims::{self, Logs};
use crate::node::{network_config, open_images, proxy_config};
use crate::{Names, Trace};

/// Stops the pods of a cluster that is not running, and removes what it made. The caller holds the folder's lock.
/// Returns what could not be removed.
pub async fn reset(folder: &ClusterFolder) -> Result<Vec<String>> {
    let settings = kept_settings(folder)?;
    if is_copy(folder, &settings) {
        return reset_copy(folder).await;
    }
    crate::traces::check_volumes_unused(folder, &settings.instance)?;
    let names = Names::of(&settings)?;
    let mut left = Vec::new();
    // The bridge is made before the node's folder is.
    if crate::is_root() && (folder.node().exists() || names.host.run_dir.exists()) {
        left.extend(reset_node(folder, &settings, &names).await?);
    }
    if crate::is_root() && (folder.claims().exists() || folder.node().exists() || names.host.run_dir.exists()) {
        left.extend(claims::release(Some(folder), &settings.instance, Logs::Remove).await);
    }
    for known in remembered_kubeconfigs(folder)? {
        if let Err(error) = remove_from_kubeconfig(&known, "coracle", folder.root()) {
            left.push(format!("the context in {}: {error:#}", known.path.display()));
        }
    }
    left.extend(remove_folder(&names.host.run_dir));
    left.extend(remove_data(folder));
    Ok(left)
}

/// The same for a folder whose settings cannot be read: what is on the host is found by the names that a cluster in this
/// folder gives to things, and of the folder itself goes what a cluster keeps there.
pub async fn reset_unsettled(folder: &ClusterFolder) -> Result<Vec<String>> {
    crate::traces::check_volumes_unused(folder, &crate::instance_name(folder.root()))?;
    let mut contexts = Vec::new();
    for known in remembered_kubeconfigs(folder).unwrap_or_default() {
        if let Err(error) = remove_from_kubeconfig(&known, "coracle", folder.root()) {
            contexts.push(format!("the context in {}: {error:#}", known.path.display()));
        }
    }
    let mut left = reset_copy(folder).await?;
    left.extend(contexts);
    Ok(left)
}

/// The same for a copy of another cluster's folder: the context in the kubeconfig is that cluster's.
async fn reset_copy(folder: &ClusterFolder) -> Result<Vec<String>> {
    let trace = Trace { instance: crate::instance_name(folder.root()), data_dir: Some(folder.root().to_owned()) };
    let mut left = if crate::is_root() { crate::remove_traces(&trace).await? } else { Vec::new() };
    left.extend(remove_data(folder));
    Ok(left)
}

/// Kills the pods of a cluster that is not running and gives back its networks. Its data stays: for `up` it is as if the
/// machine had been switched off. The caller holds the folder's lock. Returns what could not be removed.
pub async fn release(folder: &ClusterFolder, settings: ClusterSettings) -> Result<Vec<String>> {
    let instance = if is_copy(folder, &settings) { crate::instance_name(folder.root()) } else { settings.instance };
    // What is mounted elsewhere in the folder is the user's: volumes may be on a disk of their own.
    let trace = Trace { instance, data_dir: Some(folder.node()) };
    let mut left = crate::traces::remove_node_traces(&trace).await?;
    left.extend(claims::release(Some(folder), &trace.instance, Logs::Keep).await);
    if folder.node().exists() {
        let mark = crate::traces::released_mark(folder);
        std::fs::write(&mark, "").with_context(|| format!("write {}", mark.display()))?;
    }
    Ok(left)
}

async fn reset_node(folder: &ClusterFolder, settings: &ClusterSettings, names: &Names) -> Result<Vec<String>> {
    let mut left = Vec::new();
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let network_config = network_config(names);
    let config = crate::cluster::Config {
        api: crate::ApiOptions::default(),
        folder: folder.clone(),
        settings: settings.clone(),
        listen: ([127, 0, 0, 1], 0).into(),
        node: true,
        node_options: Default::default(),
        resolv_conf: Default::default(),
        parts: crate::Parts { scheduler: true, controllers: true },
        shim: std::env::current_exe().context("find this binary")?,
        registries: Default::default(),
        proxy: Default::default(),
        pod_pids_max: None,
        accept_data_loss: false,
    };
    match Network::start(network_config.clone(), host.clone()).await {
        Ok(_) if !folder.node().exists() => {}
        Ok(network) => {
            let images = open_images(folder, Default::default()).await.context("open the images")?;
            let runtime = Runtime::start(crate::node::runtime_config(&config, names), images, network).await;
            match runtime {
                Ok(runtime) => left.extend(runtime.reset().await),
                Err(error) => left.push(format!("pods: {error}")),
            }
        }
        Err(error) => {
            // Another cluster may have the networks by now. Pods that are left end without theirs.
            tracing::debug!(%error, "the network is not there");
            let folders = [names.host.run_dir.clone(), folder.node()];
            left.extend(coracle_runtime::remove_traces(&names.host.cgroup_root, &settings.instance, &folders));
        }
    }
    // Nobody's processes are left in them: these are the groups of the classes of pods.
    let group =
        coracle_host::cgroup::Cgroups::discover().and_then(|groups| groups.group(&names.host.cgroup_root)?.remove());
    if let Err(error) = group {
        left.push(error.to_string());
    }
    if let Err(error) = coracle_proxy::reset(&proxy_config(&settings.node_name, names), &*host).await {
        left.push(format!("service rules: {error:#}"));
    }
    let network = coracle_network::reset(&network_config, &*host).await;
    left.extend(network.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.why)));
    let mounts = coracle_host::mount::umount_below(folder.root());
    match mounts {
        Ok(failed) => left.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display()))),
        Err(error) => left.push(error.to_string()),
    }
    Ok(left)
}

/// What a cluster keeps in its folder, and the folder too unless something of the user's own is in it. The settings go last:
/// with them, one that was killed on the way can be called again.
fn remove_data(folder: &ClusterFolder) -> Vec<String> {
    let settings = folder.settings();
    let entries = folder.entries();
    let left: Vec<String> =
        entries.iter().filter(|path| **path != settings).filter_map(|path| remove_any(path)).collect();
    if left.is_empty() {
        let left = remove_any(&settings);
        let _ = std::fs::remove_dir(folder.root());
        return left.into_iter().collect();
    }
    left
}

fn remove_any(path: &std::path::Path) -> Option<String> {
    coracle_host::fs::remove_all(path).err().map(|error| error.to_string())
}

pub(crate) fn remove_folder(path: &std::path::Path) -> Option<String> {
    match std::fs::remove_dir_all(path) {
        Ok(()) => None,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => Some(format!("{}: {error}", path.display())),
    }
}
