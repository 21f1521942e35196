//! Certificates from pebble, the test CA of Let's Encrypt. The steps are in `acme.sh`.

use anyhow::Result;
use coracle_testkit::Lab;

use super::{PEERS, PYTHON, SCRIPTS, gateway};
use crate::cluster::host::{self, Host};

const UP: &str =
    "up --acme-email admin@example.test --acme-server https://127.0.0.1:14000/dir --acme-ca-file pebble.crt";

#[test]
fn gets_and_renews_certificates() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(host: &mut Host) -> Result<()> {
    let step = |name: &str| format!("PATH={PEERS}/bin:$PATH; . {SCRIPTS}/acme.sh; {name}");
    host.sh(&step(&format!("start_ca {PYTHON} -B {SCRIPTS}/acme_front.py")))?;
    host.start(UP, "Ready after")?;
    gateway::apply(host, "definitions.json", ["GatewayClass", "Gateway"].map(gateway::definition).to_vec())?;
    host.sh(&step("before_restart"))?;

    host.stop()?;
    host.start(UP, "Ready after")?;
    host.sh(&step("after_restart"))?;

    host.stop()?;
    host.start(&UP.replace("14000", "14002"), "Ready after")?;
    host.sh(&step("with_short_certificates")).map(drop)
}
