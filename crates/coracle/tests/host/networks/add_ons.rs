//! CNI add-ons on the built-in network. The machine has CNI directories of its own.

use anyhow::{Result, ensure};
use coracle_json::json;
use coracle_testkit::Lab;

use crate::networks::apply;
use crate::networks::dual_stack::{gets, server};
use crate::networks::host::{self, Host, TIMEOUT};

const INIT: &str = "init --foreground";
const FILES: &str = "find /etc/cni /opt/cni -type f -printf '%f\\n' | sort | xargs";

#[test]
fn a_plugin_in_front_delegates_to_the_built_in_network() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(a: &mut Host) -> Result<()> {
    a.sh("mkdir /etc/cni/net.d; echo left >/etc/cni/net.d/05-earlier.conf")?;
    a.start(INIT, "Ready after")?;
    a.load_image()?;
    a.prints(FILES, "05-earlier.conf.before-coracle 10-coracle-chain.conflist coracle")?;
    apply(a, &[server("before", "a")])?;
    gets(a, "before", "127.0.0.1", "before")?;

    std::fs::write(a.machine.dir().join("daemon.yaml"), include_str!("add_ons.yaml").replace("IMAGE", host::IMAGE))?;
    a.sh("kubectl create -f daemon.yaml")?;
    a.prints("kubectl logs daemon", "installed")?;

    // The node keeps its default, and the add-on its configuration.
    a.stop()?;
    a.start(INIT, "Ready after")?;
    let mut after = server("after", "a");
    after["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]);
    apply(a, &[after])?;
    gets(a, "before", &format!("{}:8080", a.machine.address()), "after")?;
    a.prints("ip -o address | grep -cE ' cor[0-9a-f]{12} ' || true", "0")?;
    a.sh("kubectl delete pod after")?;
    a.prints("kubectl logs daemon", "installed\nADD /var/run/netns nsfs\nDEL /var/run/netns nsfs")?;
    a.prints("ip -o link | grep -cE ' cor[0-9a-f]{12}@'", "1")?;

    skipped_plugins_are_reported(a)?;
    a.stop()?;
    a.sh("coracle reset --data-dir data --yes")?;
    a.prints(FILES, "00-multus.conf 05-earlier.conf outer")
}

fn skipped_plugins_are_reported(a: &mut Host) -> Result<()> {
    a.stop()?;
    let log = a.start(&format!("{INIT} --cni-chain=false"), "Ready after")?;
    ensure!(log.contains("pass --cni-chain"), "{log}");
    a.prints("{ coracle why pod/daemon || true; } | grep -c 'with --cni-chain'", "1")?;

    a.sh("kubectl replace --force -f daemon.yaml")?;
    a.process()?.wait_for_log("runs no plugins without --cni-chain", TIMEOUT).map(drop)
}
