//! A small site over the years: upgrades, releases side by side, and a reboot without the API.

mod mixed;
mod offline;
mod shop;
pub mod upgrade;
mod upgrade_checks;

use std::path::Path;

use anyhow::Result;
use coracle_testkit::Lab;

use crate::cluster::host::{Host, join_arguments};

/// A binary that passes for Coracle, but does not start.
pub const BROKEN_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/site/broken.c");

/// Makes machines that each have their own installed file, `DIR/NAME/coracle`, which is a link to `binary` at first.
pub fn machines(lab: &Lab, dir: &Path, binary: &Path) -> Result<[Host; 3]> {
    let machine = |name: &str| {
        let installed = dir.join(name).join("coracle");
        std::fs::create_dir(dir.join(name))?;
        std::fs::hard_link(binary, &installed)?;
        Host::with_binary(lab, name, &installed)
    };
    Ok([machine("main")?, machine("east")?, machine("west")?])
}

/// The first host becomes the control plane.
pub fn start_cluster(hosts: &mut [Host], worker_flags: &str) -> Result<()> {
    let join = join_arguments(&hosts[0].start("init --foreground", "--discovery-token-ca-cert-hash")?)?;
    for worker in &mut hosts[1..] {
        worker.start(&format!("{join} --foreground {worker_flags}"), "Ready after")?;
    }
    Ok(())
}

fn restart(host: &mut Host, flags: &str) -> Result<()> {
    let command = if host.machine.name() == "main" { "init" } else { "join" };
    host.stop()?;
    host.start(&format!("{command} --foreground {flags}"), "Ctrl-C").map(drop)
}
