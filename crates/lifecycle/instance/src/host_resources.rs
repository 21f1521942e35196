//! Finds the host resources of clusters by their names. This works even if the data directory was deleted or a reset
//! was interrupted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_bootstrap::control::socket_path;
use coracle_host::cgroup::Cgroups;
use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::Family;

use crate::{HostNames, pod_cgroups, reservations};

/// File in a cluster's `/run` directory that holds the path of its data directory.
const DATA_DIR_FILE: &str = "data-dir";
/// Hex digits after `coracle-` in the instance name of a non-default data directory.
const HASH_LENGTH: usize = 8;

/// A cluster that has resources on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCluster {
    /// The name that its host resources are derived from.
    pub instance: String,
    /// Path of its data directory, if known. It may have been deleted.
    pub data_dir: Option<PathBuf>,
}

impl HostCluster {
    /// Returns whether the cluster's process is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        std::os::unix::net::UnixStream::connect(socket_path(&self.instance)).is_ok()
    }
}

/// Records the path of the data directory, for commands that start from the host resources.
pub fn record_data_dir(run_dir: &Path, root: &Path) -> Result<()> {
    let path = run_dir.join(DATA_DIR_FILE);
    std::fs::create_dir_all(run_dir)
        .and_then(|()| std::fs::write(&path, root.as_os_str().as_encoded_bytes()))
        .with_context(|| format!("write {}", path.display()))
}

/// Removes that record after a failed start. Other files in `run_dir` belong to an earlier run.
pub fn forget_data_dir(run_dir: &Path) {
    if std::fs::remove_file(run_dir.join(DATA_DIR_FILE)).is_ok() {
        let _ = std::fs::remove_dir(run_dir);
    }
}

/// Returns the path that [`record_data_dir`] has recorded since boot.
pub fn recorded_data_dir(instance: &str) -> Option<PathBuf> {
    let recorded = std::fs::read(HostNames::of(instance).run_dir.join(DATA_DIR_FILE)).ok()?;
    String::from_utf8(recorded).ok().map(PathBuf::from)
}

/// Returns the data directories of the clusters that have run a node since boot.
#[must_use]
pub fn recorded_data_dirs() -> Vec<PathBuf> {
    let entries = std::fs::read_dir("/run").into_iter().flatten().flatten();
    entries.filter_map(|entry| recorded_data_dir(&instance_of(entry.file_name().to_str()?)?)).collect()
}

/// Returns whether another cluster has a node on this host, with which this one shares the host's ports.
#[must_use]
pub fn has_other_clusters(own: &DataDir) -> bool {
    recorded_data_dirs().iter().any(|path| !path.starts_with(own.root()))
}

/// Marker that exists from `reset --keep-data` until the next start: a copy of the cluster may have PVCs in these
/// volumes.
pub fn released_marker(data_dir: &DataDir) -> PathBuf {
    data_dir.node().join("released")
}

/// Fails if pods of a cluster other than `instance` use volumes in `data_dir`, as a copy does with those of its
/// original.
pub fn check_volumes_unused(data_dir: &DataDir, instance: &str) -> Result<()> {
    // Without cgroups there are no pods.
    let Ok(groups) = Cgroups::discover() else { return Ok(()) };
    let volumes = data_dir.volumes();
    for other in groups.top_level_names() {
        if other == instance || instance_of(&other).as_ref() != Some(&other) {
            continue;
        }
        let pids = pod_cgroups::pids(&groups, &HostNames::of(&other))?;
        if coracle_host::mount::is_in_containers(&volumes, &pids)? {
            let user = recorded_data_dir(&other).map_or(other, |path| path.display().to_string());
            anyhow::bail!(
                "nothing was removed: pods of the cluster in {user} use volumes in {}; delete those pods first",
                volumes.display()
            );
        }
    }
    let has_volumes = std::fs::read_dir(&volumes).is_ok_and(|mut entries| entries.next().is_some());
    anyhow::ensure!(
        !has_volumes || !released_marker(data_dir).exists(),
        "nothing was removed: since `coracle reset --keep-data`, a copy of the cluster may need {}; delete that directory first if none does",
        volumes.display()
    );
    Ok(())
}

/// Returns every cluster that has resources on this host.
pub async fn find_host_clusters() -> Result<Vec<HostCluster>> {
    let mut instances = BTreeMap::new();
    for name in names_on_host().await? {
        let Some(instance) = instance_of(&name) else { continue };
        let recorded = recorded_data_dir(&instance);
        let default_dir = (instance == "coracle").then(|| DataDir::default_path(true));
        instances.insert(instance, recorded.or(default_dir));
    }
    for (instance, data_dir) in reservations::abandoned() {
        instances.entry(instance).or_insert(None).get_or_insert(data_dir);
    }
    let default_dir = DataDir::default_path(true);
    if DataDir::new(&default_dir).exists() {
        instances.insert("coracle".to_owned(), Some(default_dir));
    }
    // Local nodes are part of their cluster.
    instances
        .retain(|_, path| path.as_deref().and_then(|path| crate::names::cluster_of(&DataDir::new(path))).is_none());
    Ok(instances.into_iter().map(|(instance, data_dir)| HostCluster { instance, data_dir }).collect())
}

async fn names_on_host() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for dir in ["/run", coracle_host::netns::NETNS_DIR] {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        names.extend(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    }
    names.extend(Cgroups::discover()?.top_level_names());
    let links = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    names.extend(links.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())));
    let host = Kernel::new().context("open netlink")?;
    for family in [Family::Ip, Family::Ip6] {
        names.extend(host.tables(family).await?);
    }
    Ok(names)
}

/// Returns the instance that a host resource of this name belongs to.
fn instance_of(name: &str) -> Option<String> {
    let is_hash = |text: &str| text.len() == HASH_LENGTH && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if name == "coracle0" || name == "cnidns0" {
        return Some("coracle".to_owned());
    }
    if let Some(hash) = name.strip_prefix("cor").or(name.strip_prefix("cnidns")).filter(|hash| is_hash(hash)) {
        return Some(format!("coracle-{hash}"));
    }
    let hash = name.strip_prefix("coracle-").and_then(|rest| rest.get(..HASH_LENGTH)).filter(|hash| is_hash(hash));
    let candidates = hash.map(|hash| format!("coracle-{hash}")).into_iter().chain(["coracle".to_owned()]);
    candidates.into_iter().find(|instance| {
        let names = HostNames::of(instance);
        let tables = [&names.network_table, &names.proxy_table, &names.policy_table];
        name == instance || tables.iter().any(|table| *table == name) || coracle_runtime::is_netns_name(instance, name)
    })
}

/// Removes a stopped cluster's pods, mounts and network. Returns what could not be removed.
#[coracle_tasks::boxed]
pub async fn remove_node_resources(cluster: &HostCluster) -> Result<Vec<String>> {
    let names = HostNames::of(&cluster.instance);
    // `remove_run_dir` tries again, and reports a failure.
    let _ = pod_cgroups::remove(&names);
    let mut leftovers =
        coracle_runtime::remove_leftovers(&names.cgroup_root, &cluster.instance, std::slice::from_ref(&names.run_dir));
    leftovers.extend(cluster.data_dir.iter().flat_map(|root| unmount_volumes(&DataDir::new(root))));
    let host = Kernel::new().context("open netlink")?;
    if let Err(error) = coracle_proxy::reset(&names.proxy_config(""), &host).await {
        leftovers.push(format!("service rules: {error:#}"));
    }
    leftovers.extend(remove_policy_rules(&names, &host).await);
    leftovers.extend(remove_load_balancer(&names).await);
    let network = crate::bridge::reset_network(&names, &host).await;
    leftovers.extend(network.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)));
    leftovers.extend(remove_run_dir(&names));
    Ok(leftovers)
}

/// Removes the cluster's directory below `/run`, unless it records pods that cannot be killed. Returns what is left.
pub fn remove_run_dir(names: &HostNames) -> Option<String> {
    pod_cgroups::remove(names).err().map(|error| format!("{error:#}")).or_else(|| remove_dir(&names.run_dir))
}

/// Removes a directory. Returns what could not be removed.
pub fn remove_dir(path: &Path) -> Option<String> {
    coracle_host::fs::remove_all(path).err().map(|error| error.to_string())
}

/// Unmounts what the kubelet and its drivers have mounted. All other mounts in a data directory are the user's. Returns
/// what could not be unmounted.
#[must_use]
pub fn unmount_volumes(data_dir: &DataDir) -> Vec<String> {
    let dir = reservations::kubelet_dir(data_dir);
    let errors = match coracle_host::mount::umount_below(&dir) {
        Ok(failed) if failed.is_empty() => coracle_host::mount::umount_self_bind(&dir).err().into_iter().collect(),
        Ok(failed) => failed.into_iter().map(|(_, error)| error).collect(),
        Err(error) => vec![error],
    };
    errors.iter().map(ToString::to_string).collect()
}

/// Removes the rules of NetworkPolicies. Returns what could not be removed.
#[coracle_tasks::boxed]
pub async fn remove_policy_rules(names: &HostNames, host: &Kernel) -> Option<String> {
    let removed = coracle_network_policy::reset(&names.policy_table, host).await;
    removed.err().map(|error| format!("network policy rules: {}", error.chain()))
}

/// Removes the addresses and rules of the load balancer. Returns what could not be removed.
pub async fn remove_load_balancer(names: &HostNames) -> Option<String> {
    coracle_load_balancer::node::reset(&crate::configs::load_balancer_state(names))
        .await
        .err()
        .map(|error| format!("load balancer addresses: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_resource_names_to_instances() {
        let check = |name: &str, expected: Option<&str>| assert_eq!(instance_of(name).as_deref(), expected, "{name}");
        check("coracle", Some("coracle"));
        check("coracle0", Some("coracle"));
        check("coracle-network", Some("coracle"));
        check("coracle-0123456789abcdef01234567", Some("coracle"));
        check("coracle-01234567", Some("coracle-01234567"));
        check("cor01234567", Some("coracle-01234567"));
        check("coracle-01234567-proxy", Some("coracle-01234567"));
        check("coracle-01234567-0123456789abcdef01234567", Some("coracle-01234567"));
        for other in ["cor0123456789ab", "coracle-test-1", "coracle-0123456g", "core", "coracle-01234567-other", "eth0"]
        {
            check(other, None);
        }
    }
}
