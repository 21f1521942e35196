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
    first.sh(
        "kubectl -n kube-system annotate configmap kubeadm-config a=b 2>&1 | grep 'Warning: Coracle does not read'",
    )?;
    let etcd_items = "coracle doctor --security --data-dir data | awk '$2 ~ /^2[.][1-6]$/ { print $1 }' | xargs";
    first.prints(etcd_items, "pass pass pass pass pass pass")?;
    first.stop()?;
    first.fails(&format!("{init} --virtual-ip {taken}"), "is in use by another machine")?;

    first.sh("touch data/node/kubelet/config.yaml")?;
    let rsa = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
    let hardened = format!("--anonymous-auth=false --tls-cipher-suites {rsa} --kubelet-tls-cipher-suites {rsa}");
    first.start(&format!("init --foreground --cluster-domain new.test {hardened}"), "Ready after")?;
    for warning in ["kubelet/config.yaml is not read", "-suites: no client can connect", "API: no client can connect"] {
        first.process()?.wait_for_log(warning, host::TIMEOUT)?;
    }
    let join = first.sh("coracle token create --print-join-command --data-dir data")?;
    neighbor
        .fails(&format!("coracle {} --dry-run --data-dir data", host::join_arguments(&join)?), "--discovery-file")?;
    let maps = "kubectl -n kube-system get configmap kubeadm-config kubelet-config -o jsonpath='{..data}'";
    first.prints(&format!("{maps} | grep -oE 'cluster.local|new.test' | xargs"), "new.test new.test")?;
    first.prints(pool, "10.244.0.0/17")
}
