//! Where the cgroups of a node's pods are.
//!
//! As upstream, they are below `kubepods`. If that is outside of the instance's own cgroup, a file below `/run` records that it is
//! the instance's, and lasts as long as cgroups do. Release 0.3.0 put pods directly into the instance's cgroup.

use std::path::PathBuf;

use anyhow::Result;
use coracle_cri::CgroupDriver;
use coracle_host::cgroup::Cgroups;
use coracle_kubelet::CgroupTree;

use crate::HostNames;

const DRIVERS: [CgroupDriver; 2] = [CgroupDriver::Cgroupfs, CgroupDriver::Systemd];
const KUBEPODS: &str = "/kubepods";

/// Returns the parent of the pods' cgroups for this start, without a leading slash. `requested` is `--cgroup-root`.
pub fn claim(names: &HostNames, requested: Option<&str>) -> Result<String> {
    let is_default = names.cgroup_root == HostNames::of("coracle").cgroup_root;
    let parent = requested.unwrap_or(if is_default { "/" } else { &names.cgroup_root });
    let wanted = format!("{}{KUBEPODS}", parent.trim_end_matches('/'));

    let groups = Cgroups::discover()?;
    let exists = DRIVERS.iter().any(|driver| groups.group(&driver.path(&wanted)).is_ok_and(|group| group.exists()));
    let own = own_roots(names);
    let in_use = own.iter().find(|root| trees_of(root).iter().any(CgroupTree::has_pods));
    let chosen = choose(&wanted, exists, &own, in_use.map(String::as_str));
    if chosen != wanted && requested.is_some() {
        let reason = if in_use.is_some() { "pods run there: reboot the node" } else { "the other one exists already" };
        tracing::warn!("--cgroup-root: using {chosen} and not {wanted}, because {reason}");
    }

    if in_use.is_none() && recorded(names).as_deref() != Some(chosen) {
        remove(names)?;
        if !own.iter().any(|root| root == chosen) {
            coracle_host::fs::replace(&record(names), chosen.as_bytes(), true)?;
        }
    }
    Ok(chosen.trim_start_matches('/').to_owned())
}

/// Kills the pods outside of the instance's own cgroup, and gives up their `kubepods`.
pub fn remove(names: &HostNames) -> Result<()> {
    let Some(root) = recorded(names) else { return Ok(()) };
    trees_of(&root).iter().try_for_each(CgroupTree::remove_all)?;
    Ok(coracle_host::fs::remove_all(&record(names))?)
}

/// Returns the processes of the instance's pods, shims and helpers.
pub fn pids(groups: &Cgroups, names: &HostNames) -> Result<Vec<i32>> {
    let mut pids = Vec::new();
    for root in [names.cgroup_root.clone()].into_iter().chain(recorded(names)) {
        pids.extend(groups.group(&root)?.pids());
    }
    Ok(pids)
}

/// Returns each tree in which the instance may have pods.
pub(crate) fn trees(names: &HostNames) -> Vec<CgroupTree> {
    own_roots(names).iter().flat_map(|root| trees_of(root)).collect()
}

/// Running pods cannot move, and a `kubepods` that is not among `own` is another kubelet's.
fn choose<'a>(wanted: &'a str, exists: bool, own: &'a [String], in_use: Option<&'a str>) -> &'a str {
    let is_taken = exists && !own.iter().any(|root| root == wanted);
    in_use.unwrap_or(if is_taken { &own[0] } else { wanted })
}

/// The first is always free.
fn own_roots(names: &HostNames) -> Vec<String> {
    let inside = [format!("{}{KUBEPODS}", names.cgroup_root), names.cgroup_root.clone()];
    inside.into_iter().chain(recorded(names)).collect()
}

fn trees_of(root: &str) -> [CgroupTree; 2] {
    DRIVERS.map(|driver| CgroupTree::new(root, driver))
}

fn record(names: &HostNames) -> PathBuf {
    names.run_dir.join("pod-cgroup")
}

/// A damaged record must not name a cgroup with other processes.
fn recorded(names: &HostNames) -> Option<String> {
    std::fs::read_to_string(record(names)).ok().filter(|root| root.ends_with(KUBEPODS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_pods_and_another_kubelet_keep_their_cgroups() {
        let own = ["/coracle/kubepods", "/coracle", "/recorded/kubepods"].map(str::to_owned);
        assert_eq!(choose("/kubepods", false, &own, None), "/kubepods");
        assert_eq!(choose("/kubepods", true, &own, None), "/coracle/kubepods");
        assert_eq!(choose("/kubepods", false, &own, Some("/coracle")), "/coracle");
        assert_eq!(choose("/recorded/kubepods", true, &own, None), "/recorded/kubepods");
    }
}
