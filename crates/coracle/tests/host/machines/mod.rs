//! Two whole machines, on which an administrator follows the manual: installs the previous release, runs the tutorial and a
//! database, upgrades, reboots, goes back, upgrades again, and uninstalls. [`packages`] says which releases those are.

mod apparmor;
mod database;
mod machine;
pub mod packages;
mod selinux;
mod server;
mod ssh;

use std::time::Instant;

use anyhow::{Context as _, Result};

use server::Server;

type Step = (&'static str, fn(&mut Server) -> Result<()>);

/// Runs the steps until one fails.
fn run(mut server: Server, steps: &[Step]) -> Result<()> {
    let start = Instant::now();
    for (name, step) in steps {
        println!("{:>5} s  {name}", start.elapsed().as_secs());
        step(&mut server).inspect_err(|_| server.machine.print_state()).with_context(|| format!("step: {name}"))?;
    }
    Ok(())
}
