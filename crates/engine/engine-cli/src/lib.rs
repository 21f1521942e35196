//! Docker's container, image and volume commands, with its flags, output columns and exit codes.
//!
//! Those for containers and volumes run on the calling thread without an async runtime: they start faster, and some of them fork.

#[macro_use(complain)]
extern crate coracle_tasks;

mod booleans;
mod compose;
mod events;
mod exec;
mod export;
mod files;
mod flags;
pub mod images;
mod inspect;
mod lifecycle;
mod logs;
mod network;
mod ps;
mod run;
mod service;
mod session;
mod stats;
mod system;
mod top;
mod unsupported;
mod volume;

pub use volume::{EvictionFlags, MoveOptions};

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use coracle_engine::{Container, Engine};
use coracle_location::ClusterLocation;

pub use booleans::retry_with_boolean_values;
pub use network::Command as NetworkCommand;
pub use service::socket_path;
pub use unsupported::unsupported_flag_message;
use unsupported::with_tip_for_clusters;

/// The exit code when the engine, rather than the container's program, has failed.
const ENGINE_ERROR_CODE: u8 = 125;
const SHORT_ID_LENGTH: usize = 12;

/// The subcommands of this crate, flattened into those of the binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Creates and starts a container, with or without a running cluster.
    Run(Box<run::Run>),
    /// Creates a container without starting it.
    Create(Box<run::Create>),
    /// Starts stopped containers.
    Start(run::Start),
    /// Stops containers with their stop signal, and kills them after a grace period.
    Stop(lifecycle::Stop),
    /// Sends a signal to containers.
    Kill(lifecycle::Kill),
    /// Stops containers and starts them again.
    Restart(lifecycle::Stop),
    /// Removes containers.
    Rm(lifecycle::Remove),
    /// Gives a container another name.
    Rename(lifecycle::Rename),
    /// Changes the limits and the restart policy of containers.
    Update(lifecycle::Update),
    /// Lists containers. Those of pods are not included.
    Ps(ps::Ps),
    /// Runs a command in a running container.
    Exec(exec::Exec),
    /// Connects the standard streams to a running container.
    Attach(run::Attach),
    /// Prints the output of a container.
    Logs(logs::Logs),
    /// Prints the details of containers, images, networks and volumes.
    Inspect(inspect::Inspect),
    /// Copies files between a container and the host.
    Cp(files::Cp),
    /// Shows the resource usage of containers.
    Stats(stats::Stats),
    /// Lists the processes of a container.
    Top(top::Top),
    /// Waits until containers exit, and prints their exit codes.
    Wait(Targets),
    /// Freezes all processes of containers.
    Pause(Targets),
    /// Resumes paused containers.
    Unpause(Targets),
    /// Lists the files that a container has added (A), changed (C) or deleted (D).
    Diff(files::Diff),
    /// Creates an image from a container's files, without its volumes, /etc/hosts and /etc/resolv.conf.
    Commit(files::Commit),
    /// Writes the files of a container, without its mounts, to a tar archive.
    Export(export::Export),
    /// Creates an image from a tar archive of files.
    Import(export::Import),
    /// Prints what happens to containers, networks, volumes and images.
    Events(events::Events),
    /// Describes the container engine and its host.
    Info(system::Info),
    /// Lists the published ports of a container.
    Port(ps::Port),
    /// Manages the volumes of containers, and moves those of PVCs between nodes.
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manages all containers, networks, volumes and images at once.
    #[command(subcommand)]
    System(system::Command),
    /// Runs Docker Compose against this engine. Compose must be installed, and Docker need not be.
    Compose(compose::Compose),
    /// Manages containers: `container COMMAND` runs any container command, and `container ls` runs `ps`.
    #[command(subcommand)]
    Container(ContainerCommand),
}

/// What exists only below `coracle container`.
#[derive(Debug, Subcommand)]
pub enum ContainerCommand {
    /// Removes all stopped containers.
    Prune(lifecycle::Prune),
}

/// The arguments of a command that acts on each of several containers.
#[derive(Debug, Args)]
pub struct Targets {
    #[command(flatten)]
    location: ClusterLocation,
    /// Names, IDs or unique ID prefixes.
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
}

impl Targets {
    /// Runs `action` on each container and prints its name.
    fn apply(&self, action: impl Fn(&Engine, &Container) -> coracle_engine::Result<()>) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        Ok(for_each(&self.containers, |name| {
            action(&engine, &engine.container(name)?)?;
            print(&format!("{name}\n"))
        }))
    }
}

#[derive(Debug, Parser)]
#[command(name = "coracle", version, propagate_version = true, max_term_width = 100, args_override_self = true)]
struct Arguments {
    #[command(subcommand)]
    command: Selected,
}

#[derive(Debug, Subcommand)]
enum Selected {
    #[command(flatten)]
    Own(Box<Command>),
    /// The binary has this command too, for the pod network.
    #[command(subcommand)]
    Network(Box<NetworkCommand>),
}

/// Runs the command that `arguments` (starting with the program name) select. Returns `None` if it is not one of this crate.
/// Must be called before any thread is started.
#[must_use]
pub fn main(arguments: &[String]) -> Option<ExitCode> {
    let internal = coracle_engine::run_internal_command(arguments);
    if let Some(code) = internal.or_else(|| coracle_engine_api::run_internal_command(arguments)) {
        return Some(exit_code(code));
    }
    if matches!(arguments, [_, group, verb, ..] if group == "volume" && verb == "move") {
        return None;
    }

    let is_network_verb = arguments.get(2).is_some_and(|verb| NetworkCommand::has_subcommand(verb));
    arguments.get(1).filter(|name| Command::has_subcommand(name) || (*name == "network" && is_network_verb))?;
    let parsed = parse(arguments.to_vec());
    if let Ok((selected, matches)) = &parsed
        && let Err(error) = enter_namespaces(selected, matches)
    {
        report(&error);
        return Some(ExitCode::from(ENGINE_ERROR_CODE));
    }
    let parsed = parsed.map(|(selected, matches)| (selected, ClusterLocation::of_command(&matches)));
    if let Ok((Selected::Own(command), location)) = &parsed
        && matches!(
            **command,
            Command::Ps(_) | Command::Volume(_) | Command::Compose(_) | Command::Run(_) | Command::Start(_)
        )
        && let Some(note) = other_engine(location)
    {
        writeln!(std::io::stderr(), "Note: {note}").ok();
    }
    if let Ok((Selected::Own(command), location)) = &parsed
        && matches!(**command, Command::Run(_) | Command::Create(_) | Command::Compose(_) | Command::Volume(_))
    {
        location.resume_engine(true);
    }
    Some(match parsed.map(|(selected, _)| selected) {
        Ok(Selected::Own(command)) => run(*command),
        Ok(Selected::Network(command)) => command.run().inspect_err(report).unwrap_or(ExitCode::FAILURE),
        Err(error) => {
            let code = if error.use_stderr() { ExitCode::from(ENGINE_ERROR_CODE) } else { ExitCode::SUCCESS };
            match unsupported_flag_message(arguments, &error) {
                Some(message) => report(&anyhow::anyhow!(message)),
                None => drop(with_tip_for_clusters(arguments, error).print()),
            }
            code
        }
    })
}

impl Command {
    /// Returns the flags of `volume move`, which [`main`] leaves to its caller.
    #[must_use]
    pub fn volume_move(&self) -> Option<&MoveOptions> {
        if let Self::Volume(volume::Command::Move(options)) = self { Some(options) } else { None }
    }
}

/// Makes an ordinary user root in that user's namespaces.
fn enter_namespaces(selected: &Selected, matches: &ArgMatches) -> Result<()> {
    let command = if let Selected::Own(command) = selected { Some(&**command) } else { None };
    let uses_service = matches!(command, Some(Command::Compose(compose)) if compose.may_use_service());
    if rustix::process::geteuid().is_root() || uses_service {
        return Ok(());
    }
    ClusterLocation::of_command(matches).enter_engine_namespaces(coracle_rootless::Reach::Containers)?;
    coracle_location::check_paths(matches)?;
    if matches!(command, Some(Command::Run(_) | Command::Create(_))) {
        warn_of_lacks();
    }
    Ok(())
}

/// Returns a note if the current context is a named cluster with containers or volumes, as release 0.4.0 made them.
fn other_engine(location: &ClusterLocation) -> Option<String> {
    let engine = location.engine_dir(true).ok()?;
    let cluster = location.data_dir(true).ok().filter(|cluster| *cluster != engine)?;
    let has_entries = |name| cluster.root().join(name).read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let name = coracle_bootstrap::named::name_of(cluster.root())?;
    (has_entries("engine/containers") || has_entries("engine/volumes")).then(|| {
        format!("the cluster {name} has containers or volumes of its own. To use them, add --context coracle-{name}.")
    })
}

/// Tells an ordinary user what new containers will lack. A limit that is not enforced is reported where it is set.
pub fn warn_of_lacks() {
    for lack in coracle_rootless::lacks().iter().filter(|lack| lack.topic != coracle_rootless::Topic::Cgroups) {
        writeln!(std::io::stderr(), "coracle: warning: {}", lack.message).ok();
    }
}

fn parse(mut arguments: Vec<String>) -> Result<(Selected, ArgMatches), clap::Error> {
    if let [_, group, verb, ..] = arguments.as_mut_slice()
        && group == "container"
    {
        match verb.as_str() {
            "ls" | "list" => "ps".clone_into(verb),
            "remove" => "rm".clone_into(verb),
            _ => {}
        }
        if Command::has_subcommand(verb) {
            arguments.remove(1);
        }
    }
    let try_parse = |arguments: &[String]| {
        let matches = Arguments::command().try_get_matches_from(arguments);
        let matches = matches.or_else(|error| retry_with_boolean_values(Arguments::command(), arguments, error))?;
        Arguments::from_arg_matches(&matches).map(|parsed| (parsed.command, matches))
    };
    try_parse(&arguments).or_else(|error| {
        // A bare `--userns` is told from `--userns MODE` only by what follows it.
        let rejected = error.get(clap::error::ContextKind::InvalidArg).map(ToString::to_string);
        let lacks_mode =
            error.kind() == ErrorKind::InvalidValue && rejected.is_some_and(|flag| flag.starts_with("--userns"));
        let flag = arguments.iter_mut().find(|argument| *argument == "--userns").filter(|_| lacks_mode).ok_or(error)?;
        flag.push_str("=auto");
        try_parse(&arguments)
    })
}

/// Runs one command and prints its error.
#[must_use]
pub fn run(command: Command) -> ExitCode {
    let creates = matches!(command, Command::Run(_) | Command::Create(_));
    let runs_program = matches!(command, Command::Run(_) | Command::Exec(_));
    dispatch(command).unwrap_or_else(|error| {
        report(&error);
        let of_program = error.downcast_ref().and_then(coracle_engine::Error::program_exit_code);
        ExitCode::from(of_program.filter(|_| runs_program).unwrap_or(if creates { ENGINE_ERROR_CODE } else { 1 }))
    })
}

fn dispatch(command: Command) -> Result<ExitCode> {
    match command {
        Command::Run(options) => run::run(*options),
        Command::Create(options) => run::create(*options),
        Command::Start(options) => run::start(&options),
        Command::Stop(options) => options.run(Engine::stop),
        Command::Kill(options) => options.run(),
        Command::Restart(options) => options.run(Engine::restart),
        Command::Rm(options) => options.run(),
        Command::Rename(options) => options.run(),
        Command::Update(options) => options.run(),
        Command::Export(options) => options.run(),
        Command::Import(options) => options.run(),
        Command::Events(options) => options.run(),
        Command::Info(options) => options.run(),
        Command::System(options) => options.run(),
        Command::Ps(options) => options.run(),
        Command::Exec(options) => options.run(),
        Command::Attach(options) => run::attach(&options),
        Command::Logs(options) => options.run(),
        Command::Inspect(options) => options.run(),
        Command::Cp(options) => options.run(),
        Command::Stats(options) => options.run(),
        Command::Top(options) => options.run(),
        Command::Wait(targets) => lifecycle::wait(&targets),
        Command::Pause(targets) => targets.apply(|engine, container| engine.set_paused(container, true)),
        Command::Unpause(targets) => targets.apply(|engine, container| engine.set_paused(container, false)),
        Command::Diff(options) => options.run(),
        Command::Commit(options) => options.run(),
        Command::Port(options) => options.run(),
        Command::Compose(options) => options.run(),
        Command::Volume(command) => command.run(),
        Command::Container(ContainerCommand::Prune(options)) => options.run(),
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    coracle_tasks::start_runtime(tokio::runtime::Builder::new_multi_thread().enable_all())
}

fn open(location: &ClusterLocation) -> Result<Engine> {
    Ok(Engine::open(location.engine_dir(true)?.root())?)
}

/// Returns all containers that can be read, and warns of the others.
fn all_containers(engine: &Engine) -> Result<Vec<Container>> {
    let (containers, errors) = engine.containers()?;
    errors.into_iter().for_each(|error| report(&error.into()));
    Ok(containers)
}

/// Runs `action` on every name. A failure is reported and does not stop the others.
fn for_each(names: &[String], mut action: impl FnMut(&str) -> Result<()>) -> ExitCode {
    let failures = names.iter().filter_map(|name| action(name).err()).inspect(report).count();
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn report(error: &anyhow::Error) {
    if error.downcast_ref::<std::io::Error>().is_none_or(|error| error.kind() != std::io::ErrorKind::BrokenPipe) {
        writeln!(std::io::stderr(), "coracle: {error:#}").ok();
    }
}

fn print(text: &str) -> Result<()> {
    let mut stdout = std::io::stdout().lock();
    Ok(stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush())?)
}

fn exit_code(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX))
}

fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}

/// Converts nanoseconds since the epoch.
fn timestamp(nanos: i64) -> jiff::Timestamp {
    jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_nanos(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn parse_line(line: &str) -> Result<Command, clap::Error> {
        let Selected::Own(command) = parse(line.split(' ').map(str::to_owned).collect())?.0 else { panic!("{line}") };
        Ok(*command)
    }

    #[test]
    fn flags_are_consistent() {
        <Arguments as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn container_is_a_prefix_of_every_command() {
        assert!(matches!(parse_line("coracle container ls -a"), Ok(Command::Ps(_))));
        assert!(matches!(parse_line("coracle container stop web"), Ok(Command::Stop(_))));
        assert!(matches!(parse_line("coracle container prune -f"), Ok(Command::Container(_))));
    }
}
