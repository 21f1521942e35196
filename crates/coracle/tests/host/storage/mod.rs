//! Volumes on two nodes: a CSI driver in a DaemonSet, with the usual paths and mount propagation, and `local-path`.
//!
//! The driver is this test binary. The test itself plays the driver's attacher and resizer.

use crate::nodes::cluster;
mod faults;
mod objects;
mod volumes;

use anyhow::{Result, anyhow};
use cluster::{Cluster, IMAGE};
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

const FLAGS: &str = "--nodes 2";
/// Prints what the kubelets have of CSI volumes, in the file system and in the API.
const LEFTOVERS: &str = "cat /proc/[0-9]*/mountinfo 2>/dev/null | grep -E 'kubernetes.io[~/]csi' | sort -u || true
    find one -name vol_data.json -o -name globalmount -o -path '*volumeDevices/*/*' 2>/dev/null || true
    kubectl get volumeattachments -o name
    kubectl get nodes -o jsonpath='{.items[*].status.volumesInUse}{.items[*].status.volumesAttached}'";

#[test]
fn csi_and_local_path_volumes() -> Result<()> {
    with_cluster(|cluster| {
        volumes::driver_is_registered(cluster)?;
        volumes::pods_share_a_volume(cluster)?;
        volumes::inline_and_block_volumes(cluster)?;
        volumes::local_path_grows(cluster)?;
        volumes::local_path_reports_a_denied_volume(cluster)?;
        faults::driver_misbehaves(cluster)?;
        faults::kubelet_and_driver_disappear(cluster)?;
        volumes::republish_and_limit(cluster)?;
        cluster.prints(LEFTOVERS, "")?;
        faults::node_dies(cluster)
    })
}

#[test]
#[ignore = "slow: starts and kills a thousand pods"]
fn nothing_leaks_after_a_thousand_pods() -> Result<()> {
    with_cluster(|cluster| {
        faults::churn(cluster, 50, 20)?;
        cluster.prints(LEFTOVERS, "")
    })
}

/// The driver's process.
#[test]
#[ignore = "not a test: the CSI driver of the others"]
fn subprocess_driver() -> Result<()> {
    let node = std::env::var("CSI_NODE")?;
    Ok(coracle_test_plugins::csi::run(coracle_test_plugins::csi::Options {
        name: objects::DRIVER.to_owned(),
        node,
        data: "/data".into(),
        socket: "/csi/csi.sock".into(),
        endpoint: "/var/lib/kubelet/plugins/test/csi.sock".into(),
        registration_dir: "/registration".into(),
    })?)
}

fn with_cluster(scenarios: impl FnOnce(&mut Cluster<'_>) -> Result<()>) -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("first")?;
    write_layout(&machine.dir().join("image"), "1.0", &busybox_files()?)?;
    machine.sh(&format!(
        "mkdir -p bin csi/faults; ln -s '{}' bin/coracle; touch resolv.conf csi/calls",
        coracle_binary()
    ))?;
    let _attacher = machine.spawn("attacher", machine.command("bash").args(["-c", objects::ATTACHER]))?;
    let mut cluster = Cluster::new(&machine, "one");
    let run = |cluster: &mut Cluster<'_>| {
        cluster.up(FLAGS)?;
        cluster.sh(&format!("coracle image load image --name {IMAGE}"))?;
        cluster.apply(&objects::driver(&machine.dir().join("csi"))?)?;
        scenarios(cluster)
    };
    run(&mut cluster).map_err(|error| {
        let state = cluster.sh("kubectl get pods,pvc; kubectl events | tail -n 30; tail csi/calls | cut -c 1-200");
        anyhow!("{error:#}\n{}\n{}", state.unwrap_or_default(), cluster.log_tail())
    })
}
