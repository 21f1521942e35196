//! `init` on a cluster that exists already.

use anyhow::Result;
use coracle_testkit::Lab;

use super::host::{self, Host};

#[test]
fn init_can_be_repeated_with_other_settings() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "neighbor")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, neighbor]: &mut [Host; 2]) -> Result<()> {
    let init = "timeout 170 coracle init --foreground --data-dir data --resolv-conf=";
    first.start("up", "Ready after")?;
    first.stop()?;
    // The flags are accepted, but this machine cannot listen there.
    let taken = neighbor.machine.address();
    first.fails(&format!("{init} --pod-network-cidr 10.244.0.0/15 --listen {taken}:6443"), "is not an address")?;

    let etcd = crate::ha::stacked::etcd_flag();
    first.start(
        &format!("init --foreground --pod-network-cidr 10.244.0.0/17 --stacked-etcd {etcd}"),
        "To add a machine",
    )?;
    first.prints("kubectl -n kube-system get configmap coracle-config -o name", "configmap/coracle-config")?;
    // Calico finds its IP pool in this way.
    let pool =
        "kubectl -n kube-system get configmap kubeadm-config -o jsonpath='{.data.*}' | sed -n 's/.*podSubnet: //p'";
    first.prints(pool, "10.244.0.0/17")?;
    first.stop()?;
    first.fails(&format!("{init} --virtual-ip {taken}"), "is in use by another machine")?;

    first.start("init --foreground --cluster-domain new.test", "Ready after")?;
    let maps = "kubectl -n kube-system get configmap kubeadm-config kubelet-config -o jsonpath='{..data}'";
    first.prints(&format!("{maps} | grep -oE 'cluster.local|new.test' | xargs"), "new.test new.test")?;
    first.prints(pool, "10.244.0.0/17")
}
