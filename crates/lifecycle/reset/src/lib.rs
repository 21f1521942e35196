//! Removes a cluster from the host.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{
    ClusterSettings, DataDir, is_copy, load_settings, recorded_kubeconfigs, remove_from_kubeconfig,
};
use coracle_host_net::Kernel;
use coracle_instance::configs::{network_config, open_images, proxy_config, runtime_config};
use coracle_instance::host_resources::{self, remove_dir};
use coracle_instance::reservations::{self, Logs};
use coracle_instance::{HostCluster, HostNames, Names, instance_name, is_root, remote_runtime};
use coracle_network::Network;
use coracle_runtime::Runtime;

/// Kills the pods of a stopped cluster and removes everything it created. The caller must hold the data directory's
/// lock. Returns what could not be removed.
pub async fn reset(data_dir: &DataDir) -> Result<Vec<String>> {
    reset_with(data_dir, Volumes::Delete).await
}

/// Like [`reset`], but leaves the directories of PersistentVolumes in place, even if the settings are unreadable.
pub async fn reset_keeping_volumes(data_dir: &DataDir) -> Result<Vec<String>> {
    anyhow::ensure!(
        !data_dir.local_nodes().exists(),
        "nothing was removed: the nodes of `up --nodes` have volumes of their own, which only --keep-data keeps"
    );
    match load_settings(data_dir) {
        Ok(_) => reset_with(data_dir, Volumes::Keep).await,
        Err(_) => reset_unknown(data_dir, Volumes::Keep).await,
    }
}

/// What a reset does with the directories of PersistentVolumes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Volumes {
    Delete,
    Keep,
}

async fn reset_with(data_dir: &DataDir, volumes: Volumes) -> Result<Vec<String>> {
    let settings = load_settings(data_dir)?;
    if is_copy(data_dir, &settings) {
        return reset_copied_dir(data_dir, volumes).await;
    }
    coracle_storage::etcd::stop_orphan(data_dir).await?;
    if settings.pod_cidr.is_empty() {
        // A worker whose join was interrupted before it had a network.
        return reset_unknown(data_dir, volumes).await;
    }
    if volumes == Volumes::Delete {
        host_resources::check_volumes_unused(data_dir, &settings.instance)?;
    }
    let names = Names::of(&settings)?;
    let mut leftovers = Vec::new();
    if is_root() && settings.local_nodes_cidr.is_some() {
        leftovers.extend(coracle_local_nodes::power_off_all(&settings.instance).await?);
    }
    // The bridge is created before the node directory.
    if is_root() && (data_dir.node().exists() || names.host.run_dir.exists()) {
        leftovers.extend(reset_node(data_dir, &settings, &names).await?);
    }
    if is_root() && (data_dir.claims().exists() || data_dir.node().exists() || names.host.run_dir.exists()) {
        leftovers.extend(reservations::release(Some(data_dir), &settings.instance, Logs::Remove).await);
    }
    for record in recorded_kubeconfigs(data_dir)? {
        if let Err(error) = remove_from_kubeconfig(&record, "coracle", data_dir.root()) {
            leftovers.push(format!("the context in {}: {error:#}", record.path.display()));
        }
    }
    leftovers.extend(remove_dir(&names.host.run_dir));
    leftovers.extend(remove_data(data_dir, volumes));
    Ok(leftovers)
}

/// Like [`reset`], for a data directory whose settings are unreadable. Host resources are found by the instance name
/// derived from its path, and only the cluster's own entries are removed from the directory.
pub async fn reset_without_settings(data_dir: &DataDir) -> Result<Vec<String>> {
    reset_unknown(data_dir, Volumes::Delete).await
}

async fn reset_unknown(data_dir: &DataDir, volumes: Volumes) -> Result<Vec<String>> {
    if volumes == Volumes::Delete {
        host_resources::check_volumes_unused(data_dir, &instance_name(data_dir.root()))?;
    }
    let mut contexts = Vec::new();
    for record in recorded_kubeconfigs(data_dir).unwrap_or_default() {
        if let Err(error) = remove_from_kubeconfig(&record, "coracle", data_dir.root()) {
            contexts.push(format!("the context in {}: {error:#}", record.path.display()));
        }
    }
    let mut leftovers = reset_copied_dir(data_dir, volumes).await?;
    leftovers.extend(contexts);
    Ok(leftovers)
}

/// Like [`reset`], for a copy of another cluster's data directory. The kubeconfig context belongs to the original and
/// is kept.
async fn reset_copied_dir(data_dir: &DataDir, volumes: Volumes) -> Result<Vec<String>> {
    coracle_storage::etcd::stop_orphan(data_dir).await?;
    let cluster = HostCluster { instance: instance_name(data_dir.root()), data_dir: Some(data_dir.root().to_owned()) };
    let mut leftovers = if is_root() { remove_host_resources(&cluster).await? } else { Vec::new() };
    leftovers.extend(remove_data(data_dir, volumes));
    Ok(leftovers)
}

/// Kills the pods of a stopped cluster and frees its networks, ports and paths. Its data is kept, so the next `up`
/// behaves as after a reboot. The caller must hold the data directory's lock. Returns what could not be removed.
pub async fn release(data_dir: &DataDir, settings: ClusterSettings) -> Result<Vec<String>> {
    let instance = if is_copy(data_dir, &settings) { instance_name(data_dir.root()) } else { settings.instance };
    // Mounts outside the node directory are the user's: volumes may be on a separate disk.
    let cluster = HostCluster { instance, data_dir: Some(data_dir.node()) };
    let mut leftovers = coracle_local_nodes::power_off_all(&cluster.instance).await?;
    leftovers.extend(remote_runtime::release(data_dir, &HostNames::of(&cluster.instance)).await);
    leftovers.extend(host_resources::remove_node_resources(&cluster).await?);
    leftovers.extend(reservations::release(Some(data_dir), &cluster.instance, Logs::Keep).await);
    if data_dir.node().exists() {
        let marker = host_resources::released_marker(data_dir);
        std::fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(leftovers)
}

/// Removes a stopped cluster's host resources, but not its data. Returns what could not be removed.
pub async fn remove_host_resources(cluster: &HostCluster) -> Result<Vec<String>> {
    let mut leftovers = coracle_local_nodes::power_off_all(&cluster.instance).await?;
    let data_dir = cluster.data_dir.as_deref().map(DataDir::new);
    if let Some(data_dir) = &data_dir {
        leftovers.extend(remote_runtime::release(data_dir, &HostNames::of(&cluster.instance)).await);
    }
    leftovers.extend(host_resources::remove_node_resources(cluster).await?);
    leftovers.extend(reservations::release(data_dir.as_ref(), &cluster.instance, Logs::Remove).await);
    Ok(leftovers)
}

/// Takes the machine out of its cluster: deletes the Node of a worker, and of one control plane among several also the etcd
/// member, for which the caller must hold the data directory's lock.
pub async fn leave(data_dir: &DataDir) -> Result<()> {
    match load_settings(data_dir) {
        Ok(settings) if settings.server.is_none() && !is_copy(data_dir, &settings) => {
            coracle_ha::leave(data_dir, &settings).await
        }
        _ => coracle_join::leave(data_dir).await,
    }
}

async fn reset_node(data_dir: &DataDir, settings: &ClusterSettings, names: &Names) -> Result<Vec<String>> {
    let mut leftovers = remote_runtime::release(data_dir, &names.host).await;
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let network_config = network_config(names);
    let shim = std::env::current_exe().context("find this binary")?;
    match Network::start(network_config.clone(), host.clone()).await {
        Ok(_) if !data_dir.node().exists() => {}
        Ok(network) => {
            // A pod is detached by the plugins that it was attached with, whatever the configuration says.
            let network: Arc<dyn coracle_cri::PodNetwork> = match names.cni_cidrs {
                Some(_) => coracle_instance::configs::cni_plugins(
                    &coracle_network::cni::Config { conf_dir: Default::default(), bin_dirs: Vec::new() },
                    Vec::new(),
                    data_dir,
                ),
                None => network,
            };
            let images = open_images(data_dir, Default::default()).await.context("open the images")?;
            let runtime = Runtime::start(runtime_config(data_dir, &shim, &names.host), images, network).await;
            match runtime {
                Ok(runtime) => leftovers.extend(runtime.reset().await),
                Err(error) => leftovers.push(format!("pods: {error}")),
            }
        }
        Err(error) => {
            // Another cluster may have taken the CIDRs. Remove the remaining pods without their network.
            tracing::debug!(%error, "failed to start the pod network");
            let dirs = [names.host.run_dir.clone(), data_dir.node()];
            leftovers.extend(coracle_runtime::remove_leftovers(&names.host.cgroup_root, &settings.instance, &dirs));
        }
    }
    // Only the empty QoS cgroups remain.
    let group =
        coracle_host::cgroup::Cgroups::discover().and_then(|groups| groups.group(&names.host.cgroup_root)?.remove());
    if let Err(error) = group {
        leftovers.push(error.to_string());
    }
    if let Err(error) = coracle_proxy::reset(&proxy_config(&settings.node_name, names), &*host).await {
        leftovers.push(format!("service rules: {error:#}"));
    }
    leftovers.extend(host_resources::remove_policy_rules(&names.host, &host).await);
    leftovers.extend(host_resources::remove_load_balancer(&names.host).await);
    let network = coracle_network::reset(&network_config, &*host).await;
    leftovers.extend(network.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)));
    let mounts = coracle_host::mount::umount_below(data_dir.root());
    match mounts {
        Ok(failed) => leftovers.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display()))),
        Err(error) => leftovers.push(error.to_string()),
    }
    Ok(leftovers)
}

/// Removes the cluster's entries, and the data directory itself unless it holds other files. The settings go last, so
/// that an interrupted reset can be rerun.
fn remove_data(data_dir: &DataDir, volumes: Volumes) -> Vec<String> {
    let settings = data_dir.settings();
    let mut entries = data_dir.entries();
    if volumes == Volumes::Keep {
        // Fails unless it is empty.
        let _ = std::fs::remove_dir(data_dir.volumes());
        entries.retain(|path| *path != data_dir.volumes());
    }
    let leftovers: Vec<String> =
        entries.iter().filter(|path| **path != settings).filter_map(|path| remove_path(path)).collect();
    if leftovers.is_empty() {
        let leftovers = remove_path(&settings);
        let _ = std::fs::remove_dir(data_dir.root());
        return leftovers.into_iter().collect();
    }
    leftovers
}

fn remove_path(path: &std::path::Path) -> Option<String> {
    coracle_host::fs::remove_all(path).err().map(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_the_volumes_on_request() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        for path in [data_dir.store().join("wal"), data_dir.settings(), data_dir.volumes().join("pvc/rows")] {
            coracle_bootstrap::write_private(&path, b"")?;
        }
        assert_eq!(remove_data(&data_dir, Volumes::Keep), [""; 0]);
        assert_eq!(data_dir.entries(), [data_dir.volumes()]);
        assert!(data_dir.volumes().join("pvc/rows").exists());
        Ok(())
    }

    #[test]
    fn removes_the_directory_unless_it_holds_files_of_the_user() -> Result<()> {
        let dir = tempfile::tempdir()?;
        for has_notes in [false, true] {
            let data_dir = DataDir::new(&dir.path().join(has_notes.to_string()));
            std::fs::create_dir_all(data_dir.store())?;
            std::fs::write(data_dir.settings(), "")?;
            if has_notes {
                std::fs::write(data_dir.root().join("notes.txt"), "")?;
            }
            assert_eq!(remove_data(&data_dir, Volumes::Delete), [""; 0]);
            assert!(!data_dir.store().exists() && !data_dir.settings().exists());
            assert_eq!((data_dir.root().exists(), data_dir.root().join("notes.txt").exists()), (has_notes, has_notes));
        }
        Ok(())
    }
}
