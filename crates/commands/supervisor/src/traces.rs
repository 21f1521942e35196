//! What clusters of this host have left on it, found by the names that they give to things: also when a data folder has
//! been deleted, or the process was killed while it removed its cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_bootstrap::ClusterFolder;
use coracle_bootstrap::control::socket_path;
use coracle_host::cgroup::Cgroups;
use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::Family;

use crate::claims::{self, Logs};
use crate::names::HostNames;

/// In a cluster's folder below `/run`: where its data is.
const DATA_DIR_FILE: &str = "data-dir";
/// Digits after `coracle-` in the name of a cluster whose folder is not the usual one.
const HASH_LENGTH: usize = 8;

/// Something on this host bears the name of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    pub instance: String,
    /// Where its data is or was, if that is known.
    pub data_dir: Option<PathBuf>,
}

impl Trace {
    /// Whether its process lives.
    #[must_use]
    pub fn is_running(&self) -> bool {
        std::os::unix::net::UnixStream::connect(socket_path(&self.instance)).is_ok()
    }

    /// The folder of its data, if that is still there.
    #[must_use]
    pub fn folder(&self) -> Option<ClusterFolder> {
        let folder = ClusterFolder::new(self.data_dir.as_deref()?);
        folder.exists().then_some(folder)
    }
}

/// Notes where the data of a cluster is, for who finds the rest without it.
pub(crate) fn note_data_dir(run_dir: &Path, root: &Path) -> Result<()> {
    let path = run_dir.join(DATA_DIR_FILE);
    std::fs::create_dir_all(run_dir)
        .and_then(|()| std::fs::write(&path, root.as_os_str().as_encoded_bytes()))
        .with_context(|| format!("write {}", path.display()))
}

/// After a start that failed: what else is in the folder belongs to a cluster that was there before.
pub(crate) fn forget_data_dir(run_dir: &Path) {
    if std::fs::remove_file(run_dir.join(DATA_DIR_FILE)).is_ok() {
        let _ = std::fs::remove_dir(run_dir);
    }
}

fn noted_data_dir(instance: &str) -> Option<PathBuf> {
    let noted = std::fs::read(HostNames::of(instance).run_dir.join(DATA_DIR_FILE)).ok()?;
    String::from_utf8(noted).ok().map(PathBuf::from)
}

/// Returns the data directories of the clusters that have run a node since boot.
pub(crate) fn noted_data_dirs() -> Vec<PathBuf> {
    let entries = std::fs::read_dir("/run").into_iter().flatten().flatten();
    entries.filter_map(|entry| noted_data_dir(&instance_of(entry.file_name().to_str()?)?)).collect()
}

/// There since [`crate::release`], until the cluster goes on: a copy may have its claims in the volumes.
pub(crate) fn released_mark(folder: &ClusterFolder) -> PathBuf {
    folder.node().join("released")
}

/// Refuses when pods of another cluster than `instance` use volumes in `folder`: those of a copy have them from its original.
pub(crate) fn check_volumes_unused(folder: &ClusterFolder, instance: &str) -> Result<()> {
    // Without cgroups there are no pods.
    let Ok(groups) = Cgroups::discover() else { return Ok(()) };
    let volumes = folder.volumes();
    for other in groups.top() {
        if other == instance || instance_of(&other).as_ref() != Some(&other) {
            continue;
        }
        let pids = groups.group(&HostNames::of(&other).cgroup_root)?.pids();
        if coracle_host::mount::is_in_containers(&volumes, &pids)? {
            let user = noted_data_dir(&other).map_or(other, |path| path.display().to_string());
            anyhow::bail!(
                "nothing was removed: pods of the cluster in {user} use volumes in {}; delete those pods first",
                volumes.display()
            );
        }
    }
    let has_any = std::fs::read_dir(&volumes).is_ok_and(|mut entries| entries.next().is_some());
    anyhow::ensure!(
        !has_any || !released_mark(folder).exists(),
        "nothing was removed: since `coracle reset --keep-data`, a copy of the cluster may need {}; delete that folder first if none does",
        volumes.display()
    );
    Ok(())
}

/// Every cluster that this host shows something of.
pub async fn find_traces() -> Result<Vec<Trace>> {
    let mut instances = BTreeMap::new();
    for name in names_on_host().await? {
        let Some(instance) = instance_of(&name) else { continue };
        let noted = noted_data_dir(&instance);
        let usual = (instance == "coracle").then(|| ClusterFolder::default_path(true));
        instances.insert(instance, noted.or(usual));
    }
    for (instance, data_dir) in claims::abandoned() {
        instances.entry(instance).or_insert(None).get_or_insert(data_dir);
    }
    let usual = ClusterFolder::default_path(true);
    if ClusterFolder::new(&usual).exists() {
        instances.insert("coracle".to_owned(), Some(usual));
    }
    Ok(instances.into_iter().map(|(instance, data_dir)| Trace { instance, data_dir }).collect())
}

async fn names_on_host() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for folder in ["/run", coracle_host::netns::NETNS_DIR] {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        names.extend(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    }
    names.extend(Cgroups::discover()?.top());
    let links = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    names.extend(links.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())));
    let host = Kernel::new().context("open netlink")?;
    for family in [Family::Ip, Family::Ip6] {
        names.extend(host.tables(family).await?);
    }
    Ok(names)
}

/// The cluster that gives such a name to something.
fn instance_of(name: &str) -> Option<String> {
    let is_hash = |text: &str| text.len() == HASH_LENGTH && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if name == "coracle0" {
        return Some("coracle".to_owned());
    }
    if let Some(hash) = name.strip_prefix("cor").filter(|hash| is_hash(hash)) {
        return Some(format!("coracle-{hash}"));
    }
    let of_hash = name.strip_prefix("coracle-").and_then(|rest| rest.get(..HASH_LENGTH)).filter(|hash| is_hash(hash));
    let candidates = of_hash.map(|hash| format!("coracle-{hash}")).into_iter().chain(["coracle".to_owned()]);
    candidates.into_iter().find(|instance| {
        let names = HostNames::of(instance);
        let tables = [&names.network_table, &names.proxy_table];
        name == instance || tables.iter().any(|table| *table == name) || coracle_runtime::is_netns_name(instance, name)
    })
}

/// Removes what a cluster whose process does not live has on this host, but for its data. Returns what could not be removed.
pub async fn remove_traces(trace: &Trace) -> Result<Vec<String>> {
    let mut left = remove_node_traces(trace).await?;
    let folder = trace.data_dir.as_deref().map(ClusterFolder::new);
    left.extend(claims::release(folder.as_ref(), &trace.instance, Logs::Remove).await);
    Ok(left)
}

/// Removes a stopped cluster's pods, mounts and network. Returns what could not be removed.
pub(crate) async fn remove_node_traces(trace: &Trace) -> Result<Vec<String>> {
    let names = HostNames::of(&trace.instance);
    let mut folders = vec![names.run_dir.clone()];
    folders.extend(trace.data_dir.clone());
    let mut left = coracle_runtime::remove_traces(&names.cgroup_root, &trace.instance, &folders);
    let host = Kernel::new().context("open netlink")?;
    if let Err(error) = coracle_proxy::reset(&names.proxy_config(""), &host).await {
        left.push(format!("service rules: {error:#}"));
    }
    let network = coracle_network::reset(&names.network_config(), &host).await;
    left.extend(network.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.why)));
    left.extend(crate::reset::remove_folder(&names.run_dir));
    Ok(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_their_cluster() {
        let check = |name: &str, wanted: Option<&str>| assert_eq!(instance_of(name).as_deref(), wanted, "{name}");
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
