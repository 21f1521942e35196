//! `stop`, `restart`, `kill`, `rm`, `rename`, `update`, `wait` and `container prune`.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_engine::{Container, Engine, Error, Resources, RestartPolicy};
use coracle_location::ClusterLocation;

use crate::flags::limits::LimitFlags;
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
            let remove = if self.force { Engine::force_remove } else { Engine::remove };
            remove(&engine, &container, self.volumes)?;
            print(&format!("{name}\n"))
        }))
    }
}

#[derive(Debug, Args)]
pub struct Rename {
    #[command(flatten)]
    location: ClusterLocation,
    /// Name, ID or unique ID prefix.
    container: String,
    /// The new name.
    name: String,
}

impl Rename {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        engine.rename(&engine.container(&self.container)?, &self.name)?;
        Ok(ExitCode::SUCCESS)
    }
}

#[derive(Debug, Args)]
pub struct Update {
    /// When to restart the container: no, always, unless-stopped or on-failure[:MAX_RETRIES].
    #[arg(long, value_name = "POLICY", value_parser = values::restart_policy)]
    restart: Option<RestartPolicy>,
    #[command(flatten)]
    limits: LimitFlags,
    #[command(flatten)]
    targets: Targets,
}

impl Update {
    pub(crate) fn run(self) -> Result<ExitCode> {
        let resources = self.limits.into_resources();
        let is_given = self.restart.is_some() || resources != Resources::default();
        ensure!(is_given, "nothing to update: pass a limit or --restart");
        self.targets.apply(|engine, container| {
            let of_policy = self.restart.and_then(|policy| engine.reboot_warning(policy));
            for warning in engine.limits_warning(&resources)?.into_iter().chain(of_policy) {
                complain!("coracle: warning: {warning}");
            }
            engine.update(container, resources.clone(), self.restart)
        })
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
    /// Removes only what matches: label=KEY[=VALUE], label!=KEY[=VALUE], or except for volumes until=TIME.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    pub(crate) filter: Vec<(String, String)>,
}

impl Prune {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let (ids, bytes) = self.confirm("all stopped containers")?.prune_containers(&self.filter)?;
        print_reclaimed(&deleted("Containers", &ids), bytes)
    }

    /// Opens the engine, and asks whether to go on.
    pub(crate) fn confirm(&self, objects: &str) -> Result<Engine> {
        let engine = open(&self.location)?;
        if self.force {
            return Ok(engine);
        }
        ensure!(std::io::stdin().is_terminal(), "this removes {objects}: pass --force to confirm");
        print(&format!("Remove {objects}? [y/N] "))?;
        let mut input = String::new();
        std::io::stdin().read_line(&mut input)?;
        ensure!(matches!(input.trim(), "y" | "Y" | "yes"), "nothing was removed");
        Ok(engine)
    }
}

/// Returns one list of a prune's report.
pub(crate) fn deleted(kind: &str, names: &[String]) -> String {
    if names.is_empty() { String::new() } else { format!("Deleted {kind}:\n{}\n\n", names.join("\n")) }
}

/// Prints the end of a prune's report.
pub(crate) fn print_reclaimed(list: &str, bytes: u64) -> Result<ExitCode> {
    print(&format!("{list}Total reclaimed space: {}\n", coracle_format::human_size(bytes))).map(|()| ExitCode::SUCCESS)
}
