//! CNI add-ons on the built-in network. Each machine has CNI directories of its own.

use anyhow::{Result, ensure};
use coracle_json::json;
use coracle_testkit::{Lab, coracle_binary};

use crate::networks::apply;
use crate::networks::dual_stack::{gets, server};
use crate::networks::host::{self, Host, TIMEOUT};

const INIT: &str = "init --foreground";
const RESET: &str = "coracle reset --data-dir data --yes";
const FILES: &str = "find /etc/cni /opt/cni -type f -printf '%f\\n' | sort | xargs";
/// How much of the allocator's mapping, which is the largest, is resident in the process of the only sandbox.
const SANDBOX_HEAP_KIB: &str = "awk '/^Size/ { size = $2 } /^Rss/ && size > max { max = size; rss = $2 } END { print rss }' \
    /proc/$(pgrep -x pause)/smaps";

#[test]
fn a_plugin_in_front_delegates_to_the_built_in_network() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?, Host::new(&lab, "b")?];
    let [a, b] = &mut hosts;
    let result = scenario(a, b);
    host::with_logs(result, &hosts)
}

fn scenario(a: &mut Host, b: &mut Host) -> Result<()> {
    a.sh("mkdir /etc/cni/net.d; echo left >/etc/cni/net.d/05-earlier.conf")?;
    let join = host::join_arguments(&a.start(INIT, "--discovery-token-ca-cert-hash")?)?;
    new_nodes_have_their_defaults(b, &format!("{join} --foreground"))?;
    a.load_image()?;
    a.prints(FILES, "05-earlier.conf.before-coracle 10-coracle-chain.conflist coracle")?;
    apply(a, &[server("before", "a")])?;
    gets(a, "before", "127.0.0.1", "before")?;
    a.prints(SANDBOX_HEAP_KIB, "0")?;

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
    a.sh(RESET)?;
    a.prints(FILES, "00-multus.conf 05-earlier.conf outer")
}

fn new_nodes_have_their_defaults(b: &mut Host, join: &str) -> Result<()> {
    // A node that was created with the plugins off leaves them off.
    for arguments in [&format!("{join} --cni-chain=false"), join] {
        b.start(arguments, "Ready after")?;
        b.stop()?;
        b.prints(FILES, "")?;
    }
    b.sh(RESET)?;

    // The unit of `service install` runs `up`, to which systemd passes this variable.
    let mut service = b.machine.command(coracle_binary());
    service.args(["up", "--data-dir=data", "--resolv-conf="]).env("NOTIFY_SOCKET", "/run/none");
    let mut service = b.machine.spawn("coracle", &mut service)?;
    service.wait_for_log("Ready after", TIMEOUT)?;
    service.stop("TERM")?;
    b.prints(FILES, "10-coracle-chain.conflist coracle")?;
    b.sh(RESET)?;

    b.sh("mount -o remount,bind,ro /opt/cni")?;
    let log = b.start(join, "Ready after")?;
    ensure!(log.contains("failed to write the CNI plugin to /opt/cni/bin"), "{log}");
    b.prints(FILES, "10-coracle-chain.conflist")?;
    b.stop()?;
    b.sh(RESET)?;
    b.prints(FILES, "")
}

fn skipped_plugins_are_reported(a: &mut Host) -> Result<()> {
    a.stop()?;
    let log = a.start(&format!("{INIT} --cni-chain=false"), "Ready after")?;
    ensure!(log.contains("pass --cni-chain"), "{log}");
    a.prints("{ coracle why pod/daemon || true; } | grep -c 'with --cni-chain'", "1")?;

    a.sh("kubectl replace --force -f daemon.yaml")?;
    a.process()?.wait_for_log("runs no plugins without --cni-chain", TIMEOUT).map(drop)
}
