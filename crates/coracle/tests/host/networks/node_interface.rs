//! What other programs see of a node: `docs/reference/node-interface.md`.

use anyhow::Result;
use coracle_json::json;
use coracle_testkit::Lab;

use crate::networks::apply;
use crate::networks::dual_stack::server;
use crate::networks::host::{self, Host};

const DEBIAN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/debian/usr");
const ROOTS: &str =
    r"for pid in $(pgrep -x httpd); do grep -om1 '/.*kubepods/besteffort/pod' /proc/$pid/cgroup; done | uniq";

#[test]
fn a_node_looks_like_upstreams() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?];
    // All tests share the cgroups.
    let root = format!("/node-interface-{}", std::process::id());
    let result = scenario(&mut hosts[0], &root);
    hosts[0].sh(&format!("find /sys/fs/cgroup/{{,*/}}{root} -depth -type d -delete 2>/dev/null || true"))?;
    host::with_logs(result, &hosts)
}

fn scenario(a: &mut Host, root: &str) -> Result<()> {
    let up = format!("up --cni-chain --cni-conf-dir net.d --cni-bin-dir plugins,{DEBIAN}/lib/cni");
    a.start(&format!("{up} --cgroup-root {root}"), "Ready after")?;
    a.load_image()?;
    a.prints("pgrep -cx kubelet || true", "0")?;

    a.sh(r#"sed -i 's/}]/}, {"type": "tuning", "mtu": 1234}]/' net.d/*.conflist"#)?;
    let mut installer = server("installer", "a");
    installer["spec"]["hostPID"] = json!(true);
    apply(a, &[installer])?;
    a.prints("kubectl exec installer -- cat /sys/class/net/eth0/mtu", "1234")?;
    a.prints("kubectl exec installer -- ps -o args | grep -c '^kubelet .* --root-dir=/var/lib/kubelet$'", "1")?;
    let cgroup = format!("{root}/kubepods/besteffort/pod");
    a.prints(ROOTS, &cgroup)?;

    // The running pod keeps the node's cgroup where it is, and the configuration keeps its plugin.
    a.stop()?;
    a.prints("pgrep -cx -r D,R,S kubelet || true", "0")?;
    a.sh(&format!(
        r#"printf '#!/bin/sh\ntouch %s/ran; exec {DEBIAN}/sbin/runc "$@"' "$PWD" >vendor; chmod +x vendor"#
    ))?;
    let handler = format!("--runtime-handler vendor={}/vendor", a.machine.dir().display());
    a.start(&format!("{up} {handler} --default-runtime-handler vendor"), "Ready after")?;
    apply(a, &[server("later", "a")])?;
    a.prints("kubectl exec later -- cat /sys/class/net/eth0/mtu; ls ran", "1234\nran")?;
    a.prints(ROOTS, &cgroup)?;
    a.prints("kubectl get pods -o jsonpath='{..restartCount}'", "0 0")?;

    a.stop()?;
    a.sh("touch net.d/other.conf; coracle reset --data-dir data --yes")?;
    a.prints(&format!("ls net.d; ls -d /sys/fs/cgroup/{{,*/}}{root}/kubepods 2>/dev/null || true"), "other.conf")
}
