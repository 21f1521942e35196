//! Runs the `console` blocks of `docs/guides/learning.md`, which take a snapshot of stacked etcd and restore it.

use std::cell::RefCell;

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, Machine, Process, coracle_binary, etcd_program};

use super::TIMEOUT;
use crate::ha::stacked::etcd_flag;
use crate::tutorial::blocks_of;

const PAGE: &str = include_str!("../../../../../docs/guides/learning.md");

#[test]
fn the_guides_snapshot_and_restore_work_as_written() -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("first")?;
    let service = RefCell::new(start(&machine)?);
    let tools = etcd_program("etcdctl").with_file_name("");
    let shell = |script: &str| machine.sh(&format!("PATH='{}':$PATH; exec 2>&1\n{script}", tools.display()));

    // The machine has no systemd, so the test stops and starts the process in its place.
    let run = |script: &str| {
        let lines = Vec::from_iter(script.lines());
        let mut output = String::new();
        for commands in lines.chunk_by(|a, b| !a.starts_with("systemctl ") && !b.starts_with("systemctl ")) {
            match commands {
                ["systemctl stop coracle"] => ensure!(service.borrow_mut().stop("TERM")?.success(), "failed to stop"),
                ["systemctl start coracle"] => *service.borrow_mut() = start(&machine)?,
                _ => output += &shell(&commands.join("\n"))?,
            }
        }
        Ok(output)
    };
    for block in blocks_of(PAGE) {
        block.follow(TIMEOUT, run)?;
    }

    // `etcdutl` gives the member an address on localhost, at which no further control plane could reach it.
    let members = shell(". /var/lib/coracle/etcd/etcdctl.env; etcdctl member list")?;
    ensure!(members.contains(&format!("https://{}:2380", machine.address())), "{members}");
    ensure!(machine.dir().join("etcd-before-restore").exists(), "the page has no restore");
    Ok(())
}

/// Starts a control plane in the default data directory, whose paths the page has.
fn start(machine: &Machine) -> Result<Process> {
    let mut command = machine.command(coracle_binary());
    command.args(["init", "--foreground", "--stacked-etcd", "--no-node", &etcd_flag()]);

    let mut process = machine.spawn("coracle", &mut command)?;
    process.wait_for_log("Ready after", TIMEOUT)?;
    Ok(process)
}
