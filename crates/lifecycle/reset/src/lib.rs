//! Removes a cluster from the host.

mod plan;

use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{
    ClusterSettings, DataDir, is_copy, load_settings, recorded_kubeconfigs, remove_from_kubeconfig,
};
use coracle_host_net::Kernel;
use coracle_instance::configs::{network_config, open_images, proxy_config, runtime_config};
use coracle_instance::host_resources::{self};
use coracle_instance::reservations::{self, Logs};
use coracle_instance::{HostCluster, HostNames, Names, instance_name, is_root, remote_runtime};
use coracle_network::Network;
use coracle_runtime::Runtime;

pub use crate::plan::{Keep, Plan};

/// Fails if a reset must not start. It changes nothing.
pub fn check(data_dir: &DataDir, keep: Keep) -> Result<()> {
    let instance = match own_settings(data_dir)? {
        Some(settings) => settings.instance,
        None => instance_name(data_dir.root()),
    };
    if matches!(keep, Keep::Nothing | Keep::Engine) {
        // A copy has its original's marker of `--keep-data`, but not the volumes that it protects.
        let is_a_copy = load_settings(data_dir).is_ok_and(|settings| is_copy(data_dir, &settings));
        return if is_a_copy { Ok(()) } else { host_resources::check_volumes_unused(data_dir, &instance) };
    }

    // The directory stays after `node rm` of the last node.
    anyhow::ensure!(
        !plan::has_entries(&data_dir.local_nodes()),
        "nothing was removed: the nodes of `up --nodes` have volumes of their own, which only --keep-data keeps"
    );
    Ok(())
}

/// Gives the pods of a stopped cluster their hooks, stop signals and grace periods, and prints the progress. It comes
/// before [`reset`] or [`release`] if volumes are kept. The caller must hold the data directory's lock.
pub async fn stop_pods(data_dir: &DataDir) -> Result<()> {
    let instance = own_settings(data_dir)?.map_or_else(|| instance_name(data_dir.root()), |own| own.instance);
    let first = coracle_instance::stop_pods(data_dir, &instance);
    let ((), others) = tokio::join!(first, coracle_local_nodes::stop_pods(&instance, None));
    others
}

/// Kills the pods of a stopped cluster and removes everything that it created, except `keep`. The caller must hold the
/// data directory's lock, unless the settings are gone. Returns what could not be removed.
#[coracle_tasks::boxed]
pub async fn reset(data_dir: &DataDir, keep: Keep) -> Result<Vec<String>> {
    check(data_dir, keep)?;
    coracle_storage::etcd::stop_orphan(data_dir).await?;

    // A worker whose join was interrupted has no network yet.
    let settings = own_settings(data_dir)?.filter(|settings| !settings.pod_cidr.is_empty());
    let instance = settings.as_ref().map_or_else(|| instance_name(data_dir.root()), |own| own.instance.clone());
    let cluster = HostCluster { instance, data_dir: Some(data_dir.root().to_owned()) };
    let mut leftovers = match &settings {
        Some(settings) => reset_host(data_dir, settings).await?,
        None if may_change_host() => remove_host_resources(&cluster).await?,
        None => Vec::new(),
    };
    if !leftovers.is_empty() {
        check_pods_ended(&cluster.instance)?;
    }

    // Planned only now, because stopping the node writes files too.
    let plan = Plan::of(data_dir, keep)?;
    let failures = plan.remove_data();
    if failures.is_empty() {
        // Until here, the same command finds this cluster again.
        leftovers.extend(remove_contexts(data_dir));
        leftovers.extend(plan.finish().err().map(|error| format!("{error:#}")));
    }
    leftovers.extend(failures);
    coracle_host::host_ids::Claims::of_machine().release_abandoned();
    Ok(leftovers)
}

/// Kills the pods of a stopped cluster and frees its networks, ports and paths. Its data is kept, so the next `up`
/// behaves as after a reboot. The caller must hold the data directory's lock. Returns what could not be removed.
pub async fn release(data_dir: &DataDir, settings: ClusterSettings) -> Result<Vec<String>> {
    let is_copy = is_copy(data_dir, &settings);
    let instance = if is_copy { instance_name(data_dir.root()) } else { settings.instance };
    let cluster = HostCluster { instance, data_dir: Some(data_dir.root().to_owned()) };
    let mut leftovers = coracle_local_nodes::power_off_all(&cluster.instance).await?;
    leftovers.extend(remote_runtime::release(data_dir, &HostNames::of(&cluster.instance)).await);
    if !is_copy {
        // The records in a copy are those of its original's pods.
        leftovers.extend(recorded_plugins(data_dir).reconcile(&[]).await.err().map(|error| error.to_string()));
    }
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

/// Returns `None` if the settings are lost or are those of another directory, of which this is a copy. Host resources are
/// then found by the name that derives from the path.
fn own_settings(data_dir: &DataDir) -> Result<Option<ClusterSettings>> {
    match load_settings(data_dir) {
        Ok(settings) => Ok(Some(settings).filter(|settings| !is_copy(data_dir, settings))),
        Err(coracle_bootstrap::Error::Damaged { .. }) => Ok(None),
        Err(_) if !data_dir.exists() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Fails if a process has survived the kill. It may still write to its volumes.
fn check_pods_ended(instance: &str) -> Result<()> {
    let Ok(groups) = coracle_host::cgroup::Cgroups::discover() else { return Ok(()) };
    match coracle_instance::pod_cgroups::pids(&groups, &HostNames::of(instance))?.last() {
        Some(pid) => anyhow::bail!(
            "no volume was removed: process {pid} of a pod cannot be killed; run this again once it has exited"
        ),
        None => Ok(()),
    }
}

/// A context names its data directory, so that of a copy's original stays.
fn remove_contexts(data_dir: &DataDir) -> Vec<String> {
    let records = match recorded_kubeconfigs(data_dir) {
        Ok(records) => records,
        Err(error) => return vec![format!("the contexts in kubeconfigs: {error}")],
    };
    let failures = records.iter().filter_map(|record| {
        let error = remove_from_kubeconfig(record, "coracle", data_dir.root()).err()?;
        Some(format!("the context in {}: {error:#}", record.path.display()))
    });
    failures.collect()
}

/// Returns whether this process can read and change the host's network. Root in a container without privileges cannot, so
/// it has left nothing there either.
#[must_use]
pub fn may_change_host() -> bool {
    let needed = coracle_host::caps::Caps::from_name("NET_ADMIN").unwrap_or_default();
    is_root() && coracle_host::caps::effective().is_ok_and(|caps| caps.contains(needed))
}

async fn reset_host(data_dir: &DataDir, settings: &ClusterSettings) -> Result<Vec<String>> {
    let names = Names::of(settings)?;
    let mut leftovers = Vec::new();
    if is_root() && settings.local_nodes_cidr.is_some() {
        leftovers.extend(coracle_local_nodes::power_off_all(&settings.instance).await?);
    }
    // The bridge is created before the node directory.
    if is_root() && (data_dir.node().exists() || names.host.run_dir.exists()) {
        leftovers.extend(reset_node(data_dir, settings, &names).await?);
    }
    if is_root() && (data_dir.claims().exists() || data_dir.node().exists() || names.host.run_dir.exists()) {
        leftovers.extend(reservations::release(Some(data_dir), &settings.instance, Logs::Remove).await);
    }
    leftovers.extend(host_resources::remove_run_dir(&names.host));
    Ok(leftovers)
}

/// A pod is detached by the CNI plugins that it was attached with, whatever the configuration says.
fn recorded_plugins(data_dir: &DataDir) -> Arc<dyn coracle_cri::PodNetwork> {
    let config = coracle_network::cni::Config { conf_dir: Default::default(), ..Default::default() };
    coracle_instance::configs::cni_plugins(&config, Vec::new(), data_dir)
}

async fn reset_node(data_dir: &DataDir, settings: &ClusterSettings, names: &Names) -> Result<Vec<String>> {
    let mut leftovers = remote_runtime::release(data_dir, &names.host).await;
    let host = Arc::new(Kernel::new().context("open netlink")?);
    let shim = std::env::current_exe().context("find this binary")?;

    // While the pods of the plugin itself still run.
    leftovers.extend(recorded_plugins(data_dir).reconcile(&[]).await.err().map(|error| error.to_string()));
    let cni_state = coracle_instance::configs::cni_state_dir(data_dir);
    match coracle_network::cni::offer::uninstall(&cni_state) {
        // Calico's DEL needs the API server, which may be gone for good. A pod's links go with its namespace all the same.
        Ok(()) => leftovers.extend(host_resources::remove_dir(&cni_state)),
        // The records stay, so that the next reset finds the files.
        Err(error) => leftovers.push(format!("the CNI configuration and plugin: {error}")),
    }

    let network = match names.cni_cidrs {
        Some(_) => Ok(recorded_plugins(data_dir)),
        None => Network::start(network_config(names, data_dir), host.clone())
            .await
            .map(|it| it as Arc<dyn coracle_cri::PodNetwork>),
    };
    match network {
        Ok(_) if !data_dir.node().exists() => {}
        Ok(network) => {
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
            let dirs = [names.host.run_dir.clone()];
            leftovers.extend(coracle_runtime::remove_leftovers(&names.host.cgroup_root, &settings.instance, &dirs));
        }
    }
    // Only the empty QoS cgroups remain. `remove_run_dir` reports a failure.
    let _ = coracle_instance::pod_cgroups::remove(&names.host);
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
    let network = coracle_instance::bridge::reset_network(&names.host, &host).await;
    leftovers.extend(network.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)));
    leftovers.extend(host_resources::unmount_volumes(data_dir));
    Ok(leftovers)
}
