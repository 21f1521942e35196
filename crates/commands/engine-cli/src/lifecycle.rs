//! `stop`, `restart`, `kill`, `rm`, `wait` and `container prune`.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_engine::{Container, Engine, Error};
use coracle_location::ClusterLocation;
use nix::sys::signal::Signal;

use crate::flags::values;
use crate::{Targets, for_each, open, print};

/// Source: Docker's `defaultParallel`.
const PARALLEL_STOPS_MAX: usize = 50;

#[derive(Debug, Args)]
pub struct Stop {
    /// Signal to send first [default: the container's stop signal].
    #[arg(long, short, value_parser = values::signal)]
    signal: Option<i32>,
    /// Seconds to wait before SIGKILL; -1 waits forever [default: the container's --stop-timeout, or 10].
    #[arg(long, short, alias = "time", value_name = "SECONDS", allow_negative_numbers = true)]
    timeout: Option<i64>,
    #[command(flatten)]
    targets: Targets,
}

type StopFn = fn(&Engine, &Container, Option<i32>, Option<i64>) -> coracle_engine::Result<()>;

impl Stop {
    /// The grace periods of several containers run concurrently.
    pub(crate) fn run(&self, action: StopFn) -> Result<ExitCode> {
        let engine = open(&self.targets.location)?;
        let stop = |name: &str| action(&engine, &engine.container(name)?, self.signal, self.timeout);
        let mut results = self.targets.containers.chunks(PARALLEL_STOPS_MAX).flat_map(|names| {
            std::thread::scope(|scope| {
                let threads: Vec<_> = names.iter().map(|name| scope.spawn(|| stop(name))).collect();
                let joined = threads.into_iter().map(|thread| thread.join());
                joined.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect::<Vec<_>>()
            })
        });
        Ok(for_each(&self.targets.containers, |name| {
            results.next().transpose()?;
            print(&format!("{name}\n"))
        }))
    }
}

#[derive(Debug, Args)]
pub struct Kill {
    /// Signal to send, by name or number.
    #[arg(long, short, default_value = "KILL", value_parser = values::signal)]
    signal: i32,
    #[command(flatten)]
    targets: Targets,
}

impl Kill {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        self.targets.apply(|engine, container| engine.kill(container, self.signal))
    }
}

#[derive(Debug, Args)]
pub struct Remove {
    /// Kills running containers, and ignores missing ones.
    #[arg(long, short)]
    force: bool,
    /// Also removes the containers' anonymous volumes.
    #[arg(long, short)]
    volumes: bool,
    #[command(flatten)]
    targets: Targets,
}

impl Remove {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.targets.location)?;
        Ok(for_each(&self.targets.containers, |name| {
            let container = match engine.container(name) {
                Err(Error::NoSuchContainer(_)) if self.force => return Ok(()),
                other => other?,
            };
            // On a full disk the monitor reports that it could not save the exit, which must not prevent the removal.
            let stopped = if self.force { engine.stop(&container, Some(Signal::SIGKILL as i32), None) } else { Ok(()) };
            engine.remove(&container, self.volumes).or_else(|error| stopped.and(Err(error)))?;
            print(&format!("{name}\n"))
        }))
    }
}

pub(crate) fn wait(targets: &Targets) -> Result<ExitCode> {
    let engine = open(&targets.location)?;
    Ok(for_each(&targets.containers, |name| print(&format!("{}\n", engine.wait(&engine.container(name)?)?))))
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Prune {
    #[command(flatten)]
    pub(crate) location: ClusterLocation,
    /// Skips the confirmation prompt.
    #[arg(long, short)]
    force: bool,
}

impl Prune {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        self.confirm("all stopped containers")?;
        let mut containers = crate::all_containers(&engine)?;
        containers.retain(|container| !container.status.phase.is_active());
        let ids: Vec<String> = containers.iter().map(|container| container.id().to_owned()).collect();
        remove_all("Containers", &ids, |id| {
            let container = engine.container(id)?;
            let size = coracle_host::fs::disk_usage(&container.upper_dir()).0;
            engine.remove(&container, false).map(|()| size)
        })
    }

    pub(crate) fn confirm(&self, objects: &str) -> Result<()> {
        if self.force {
            return Ok(());
        }
        ensure!(std::io::stdin().is_terminal(), "this removes {objects}: pass --force to confirm");
        print(&format!("Remove {objects}? [y/N] "))?;
        let mut input = String::new();
        std::io::stdin().read_line(&mut input)?;
        ensure!(matches!(input.trim(), "y" | "Y" | "yes"), "nothing was removed");
        Ok(())
    }
}

/// Prints the report of a prune. `remove` returns the bytes that it has freed.
pub(crate) fn remove_all(
    kind: &str,
    names: &[String],
    remove: impl Fn(&str) -> coracle_engine::Result<u64>,
) -> Result<ExitCode> {
    let (mut removed, mut bytes) = (String::new(), 0);
    let code = for_each(names, |name| {
        bytes += remove(name)?;
        removed += &format!("{name}\n");
        Ok(())
    });
    let list = if removed.is_empty() { removed } else { format!("Deleted {kind}:\n{removed}\n") };
    print(&format!("{list}Total reclaimed space: {}\n", coracle_format::human_size(bytes))).map(|()| code)
}
