//! An Ingress proxy or a DNS server that hangs is reported and replaced.

use anyhow::Result;
use coracle_testkit::Lab;

use super::tenants::answers;
use crate::cluster::host::{self, Host};

/// The machine has a PID namespace of its own.
const HELPERS: &str = r"$(grep -lsaP '^coracle\x00(ingress-proxy|dns-server)' /proc/[0-9]*/cmdline | cut -d/ -f3)";

#[test]
fn hung_helper_processes_are_reported_and_replaced() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(host: &mut Host) -> Result<()> {
    host.start("up", "Ready after")?;
    host.sh("kubectl create service clusterip web --tcp 80 && kubectl create ingress web --rule 'web.test/*=web:80'")?;
    both_serve(host)?;

    host.sh(&format!("kill -STOP {HELPERS}"))?;
    for (command, part) in [
        ("kubectl get --raw /livez", "loops failed"),
        ("coracle why ingress/web", "Ingress proxy does not respond"),
        ("coracle why node/first", "LoopStuck: .*DNS server"),
        ("coracle status --data-dir data", "on node first, .*Ingress proxy"),
    ] {
        host.prints(&format!("{command} >said 2>&1 || true; grep -q '{part}' said || cat said"), "")?;
    }
    both_serve(host)?;

    host.stop()?;
    host.sh(&format!("kill -STOP {HELPERS}"))?;
    host.start("up", "Ready after")?;
    both_serve(host)
}

fn both_serve(host: &Host) -> Result<()> {
    host.prints(&format!("for pid in {HELPERS}; do cut -d' ' -f3 /proc/$pid/stat; done | tr -d '\\n'"), "SS")?;
    answers(host, host, "web.test/", "503")?;
    host.prints("kubectl get --raw /livez", "ok")
}
