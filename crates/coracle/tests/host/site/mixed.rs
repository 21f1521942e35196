//! The latest release beside this one: up machine by machine, and back, with no object edited.

use std::path::Path;

use anyhow::Result;
use coracle_testkit::{Lab, coracle_binary};

use super::shop::{self, Traffic};
use super::{machines, restart, start_cluster};
use crate::cluster::host::{Host, with_logs};
use crate::machines::packages::previous_binary;

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn no_request_fails_on_the_way_up_from_the_latest_release_and_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
    std::fs::copy(previous_binary()?, &old)?;
    std::fs::copy(coracle_binary(), &new)?;

    let lab = Lab::new()?;
    let mut hosts = machines(&lab, dir.path(), &old)?;
    let result = scenario(&mut hosts, &old, &new);
    with_logs(result, &hosts)
}

fn scenario(hosts: &mut [Host; 3], old: &Path, new: &Path) -> Result<()> {
    start_cluster(hosts, "")?;
    shop::deploy(hosts)?;
    new_pods_work(hosts, 0)?;
    let dry_run = format!("coracle upgrade --dry-run {}", new.display());
    hosts[0].sh(&dry_run)?;
    let traffic = Traffic::start(hosts, 0.5)?;

    for (step, (index, binary)) in (1..).zip([(0, new), (1, new), (2, new), (2, old), (1, old), (0, old)]) {
        println!("step {step}: {} gets {}", hosts[index].machine.name(), binary.display());
        hosts[index].sh(&format!("ln -f {} $(readlink bin/coracle)", binary.display()))?;
        restart(&mut hosts[index], "")?;

        // A helper that the other release has left would keep its last routes and names.
        let helpers = "for pid in $(pgrep -f '^coracle (dns-server|ingress-proxy)'); do test /proc/$pid/exe -ef bin/coracle; echo own; done";
        hosts[index].prints(helpers, "own\nown")?;
        new_pods_work(hosts, step)?;
        hosts[0].prints("coracle status >/dev/null", "")?;
        if step == 1 {
            hosts[0].sh(&dry_run)?;
        }
    }
    traffic.finish(hosts)
}

/// Starts a pod with a volume on each node, and reaches it from all. Then restarts and removes those of the step before.
fn new_pods_work(hosts: &[Host; 3], step: u32) -> Result<()> {
    let main = &hosts[0];
    let nodes = hosts.each_ref().map(|host| host.machine.name());
    for node in nodes {
        let objects = include_str!("step.yaml").replace("NAME", &format!("{node}-{step}")).replace("NODE", node);
        shop::apply(main, &objects)?;
    }

    for name in nodes.map(|node| format!("{node}-{step}")) {
        for Host { machine, .. } in hosts {
            main.prints(&format!("curl -sS -m 5 -H 'Host: {name}.test' {}", machine.address()), &name)?;
            main.prints(&format!("kubectl exec {} -- timeout 5 wget -qO- http://{name}", machine.name()), &name)?;
        }
    }

    let Some(before) = step.checked_sub(1) else { return Ok(()) };
    for (host, name) in hosts.iter().zip(nodes.map(|node| format!("{node}-{before}"))) {
        main.sh(&format!("kubectl exec {name} -- killall httpd || true"))?;
        main.prints(&format!("kubectl logs {name}"), &format!("{name}\n{name}"))?;

        // The other release has mounted the volume.
        main.sh(&format!("kubectl delete pod {name} --timeout=180s"))?;
        host.prints("ls data/node/kubelet/pods | wc -l", "2")?;
        host.sh(&format!("test -s data/volumes/*_{name}/index.html"))?;
        main.sh(&format!("kubectl delete pvc,service,ingress {name} --wait=false"))?;
    }
    hosts.iter().try_for_each(|host| host.prints("ls data/volumes | wc -l", "1"))
}
