//! A full cluster of the previous release is upgraded, and goes back.

use std::path::Path;

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::fixture::FullCluster;
use super::{fill, works};
use crate::cluster::host::{Host, with_logs};
use crate::machines::packages::previous_binary;
use crate::site::{machines, start_cluster, upgrade::stripped};

const CONTAINERS: &str = "kubectl get pods -A -o jsonpath='{.items[*].status.containerStatuses[*].containerID}'";

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn a_full_cluster_of_the_previous_release_is_upgraded_and_goes_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = dir.path().join("previous");
    std::fs::copy(previous_binary()?, &old)?;
    let new = stripped(dir.path())?;

    let lab = Lab::new()?;
    let mut hosts = machines(&lab, dir.path(), &old)?;
    let result = scenario(&mut hosts, &old, &new);
    with_logs(result, &hosts)
}

fn scenario(hosts: &mut [Host], old: &Path, new: &Path) -> Result<()> {
    start_cluster(hosts, "")?;
    let full = fill(hosts)?;
    works(&full, hosts)?;

    change_release(&full, hosts, &format!("coracle upgrade {}", new.display()), new)?;
    change_release(&full, hosts, "coracle upgrade --rollback", old)
}

/// Runs a command that must give each node `binary`, and restart no container.
fn change_release(full: &FullCluster, hosts: &[Host], command: &str, binary: &Path) -> Result<()> {
    let main = &hosts[0];
    let before = main.sh(CONTAINERS)?;
    main.sh(command)?;
    for host in hosts {
        host.sh(&format!("cmp bin/coracle {}", binary.display()))?;
    }
    works(full, hosts)?;
    let after = main.sh(CONTAINERS)?;
    ensure!(after == before, "`{command}` changed the containers from {before} to {after}");

    // This release removes the pods that the other one has started.
    main.sh("kubectl -n shop rollout restart ds/web; kubectl -n shop rollout status ds/web --timeout=180s")?;
    works(full, hosts)
}
