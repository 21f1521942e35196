//! The subcommands, and how a command line is parsed into one.

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::commands::{
    self, about, backup, certs, components, demo, doctor, etcd, history, init, join, join_control_plane, net, node,
    recover, reset, service, status, token, up, upgrade,
};
use crate::config::{self, Kind};
use crate::{help, short_help};

/// The most columns that help takes on a wide terminal.
pub const HELP_WIDTH_MAX: usize = 100;

/// Coracle is Kubernetes in one binary: `coracle up` runs a whole cluster.
#[derive(Debug, Parser)]
#[command(name = "coracle", version, propagate_version = true, max_term_width = HELP_WIDTH_MAX)]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs a whole cluster, in the foreground or with --name and --detach in the background.
    Up(up::Command),
    /// Lists, stops, starts and removes named clusters, or runs a command against a private one.
    #[command(subcommand)]
    Cluster(coracle_clusters::Command),
    /// Starts a cluster that other machines can join, and prints the join command. It also converts a cluster that `up`
    /// created. Under systemd it installs the service and returns.
    Init(Box<init::Options>),
    /// Makes this machine a worker or a further control plane of a cluster. Under systemd it installs the service and returns.
    Join(Box<join::Options>),
    /// Makes this machine a further control plane. Give it the API server's flags of the first one.
    #[command(hide = true, override_usage = "coracle join --control-plane [OPTIONS] [HOST:PORT]")]
    JoinControlPlane(Box<join_control_plane::Options>),
    /// Shows the nodes, API servers, leaders, etcd members and this machine's certificates. Tries the way of a new pod,
    /// and lists the users' failing work. Fails if it finds a problem.
    Status(status::Options),
    /// Drains any node. Lists, adds, stops, starts and removes those that `up --nodes` runs on this machine.
    #[command(subcommand)]
    Node(node::Command),
    /// Manages the bootstrap tokens with which machines join.
    #[command(subcommand)]
    Token(token::Command),
    /// Prints a kubeconfig for another machine, for the administrator or a named user. Run it on a control plane.
    Kubeconfig(commands::kubeconfig::Options),
    /// Shows the settings in effect, and the schema of the configuration file.
    #[command(subcommand)]
    Config(commands::config::Command),
    /// Shows and renews this machine's certificates.
    #[command(subcommand)]
    Certs(certs::Command),
    /// Inspects the pod network.
    #[command(subcommand)]
    Net(net::Command),
    /// Runs the cluster as a systemd service.
    #[command(subcommand)]
    Service(service::Command),
    #[command(flatten)]
    Component(components::Command),
    /// Checks whether this host can run a cluster, and prints a remedy for each problem.
    Doctor(doctor::Options),
    /// Stops all pods and containers, deletes the cluster's data and undoes all changes to this host. A worker leaves its cluster.
    Reset(reset::Options),
    /// Replaces the binary of every node, one at a time, while pods keep running. A node that fails goes back by itself. Run
    /// it on a control plane.
    Upgrade(upgrade::Options),
    /// Copies a cluster to one file, with its volumes and images if you wish, or to a directory.
    Backup(backup::Options),
    /// Puts one namespace of a backup, or all of its objects, back into a cluster. `up --from` makes a new one.
    Restore(commands::restore::Options),
    /// Gives the volumes that a restore has retained their reclaim policy back.
    Unretain(commands::unretain::Options),
    /// Makes a working cluster from the last control plane, when the others are gone. It needs no backup, and pods keep
    /// running. Stop Coracle first.
    Recover(recover::Options),
    /// Moves a stopped cluster's data from the embedded store to etcd. Pods keep running.
    MoveToEtcd(etcd::ImportOptions),
    /// Serves a web page on 127.0.0.1 that shows the cluster live, with the rights of your kubeconfig.
    Dashboard(coracle_dashboard::Options),
    /// Prints a directory for KUBEBUILDER_ASSETS, with which an operator's envtest suite runs on Coracle.
    Envtest(commands::envtest::Options),
    /// Benchmarks any Kubernetes API server.
    #[command(subcommand)]
    Bench(coracle_bench::Bench),
    #[command(flatten)]
    Engine(coracle_engine_cli::Command),
    #[command(flatten)]
    Images(coracle_engine_cli::images::Command),
    /// Runs the most common kubectl commands, for machines without kubectl.
    Kubectl(coracle_kubectl::Arguments),
    #[command(flatten)]
    Insight(coracle_insight::Command),
    /// Shows who changed an object, when and how, even if it was deleted; or the steps that made an image.
    History(history::Options),
    #[command(flatten)]
    About(about::Command),
    /// The web application of `up --demo`.
    #[command(hide = true)]
    DemoWeb(demo::WebOptions),
}

/// Parses a command line. A request for help is an error too, which [`report_usage_error`] prints.
pub fn parse(arguments: &[String]) -> Result<(Arguments, ArgMatches), clap::Error> {
    let command = || command_for(arguments);
    let matches = command().try_get_matches_from(arguments).or_else(|error| {
        if is_for_images(arguments) {
            coracle_engine_cli::retry_with_boolean_values(command(), arguments, error)
        } else {
            Err(error)
        }
    })?;
    Ok((Arguments::from_arg_matches(&matches)?, matches))
}

/// Returns the commands that parsing needs. Building all of them would be half of the work of a short command for images.
fn command_for(arguments: &[String]) -> clap::Command {
    if is_for_images(arguments) {
        coracle_engine_cli::images::Command::augment_subcommands(clap::Command::new("coracle"))
    } else {
        Arguments::command()
    }
}

fn is_for_images(arguments: &[String]) -> bool {
    arguments.get(1).is_some_and(|name| coracle_engine_cli::images::Command::has_subcommand(name))
}

/// Adds the keys of a command's configuration file to its flags, and removes the upstream flags that it has no use for.
pub fn prepare_flags(mut arguments: Vec<String>) -> Result<Vec<String>, String> {
    if let [_, command, flags @ ..] = arguments.as_slice()
        && let Some(translated) = components::translate(command, flags)
    {
        let translated = translated?;
        translated.warnings.iter().for_each(|warning| complain!("coracle: warning: {warning}"));
        arguments.splice(2.., translated.arguments);
        return Ok(arguments);
    }
    if arguments.get(1).is_some_and(|command| command == "reset") {
        config::strip_from_reset(&mut arguments).iter().for_each(|warning| complain!("coracle: warning: {warning}"));
    }
    let (kind, first_flag) = match arguments.as_slice() {
        [_, command, ..] if command == "up" => (Kind::Up, 2),
        [_, command, ..] if command == "init" => (Kind::Init, 2),
        [_, command, ..] if command == "join" => (Kind::Join, 2),
        [_, command, ..] if command == join_control_plane::COMMAND => (Kind::JoinControlPlane, 2),
        [_, command, verb, ..] if command == "service" && verb == "install" => (Kind::Up, 3),
        _ => return Ok(arguments),
    };
    let flags = arguments.split_off(first_flag);
    let is_named = flags.iter().any(|flag| flag == "--name" || flag.starts_with("--name="));
    let location = match config::Location::from_environment() {
        // That file describes the machine's own cluster, with its ports and its storage.
        config::Location::Default(_) if is_named => config::Location::None,
        location => location,
    };
    let resolved = config::resolve(Some(kind), flags, location);
    let mut resolved = resolved.map_err(|error| format!("{error:#}"))?;
    resolved.add_restored().map_err(|error| format!("{error:#}"))?;
    resolved.continue_last_start();
    resolved.warnings.iter().for_each(|warning| complain!("coracle: warning: {warning}"));
    if resolved.kind == Kind::JoinControlPlane {
        join_control_plane::COMMAND.clone_into(&mut arguments[1]);
    }
    arguments.extend_from_slice(&resolved.arguments);
    resolved.install();
    Ok(arguments)
}

/// Prints help or a parse error.
pub fn report_usage_error(arguments: &[String], error: &clap::Error) -> ExitCode {
    if let Some(message) = coracle_engine_cli::unsupported_flag_message(arguments, error) {
        complain!("coracle: {message}");
        return ExitCode::from(2);
    }
    for file in config::files() {
        complain!("coracle: the flags include the settings of {}", file.display());
    }
    // Grouping is left until help is wanted, so that other commands do not pay for it.
    let words = arguments.get(1..).unwrap_or_default();
    let mut root = help::group_by_task(short_help::apply(Arguments::command(), arguments), words);
    match root.try_get_matches_from_mut(arguments) {
        Err(grouped) => crate::wrong_command::explain(grouped, &root, words).exit(),
        Ok(_) => error.exit(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_for_images_is_parsed_without_the_other_commands() {
        let line = ["coracle", "tag", "a", "b"].map(str::to_owned);
        assert!(command_for(&line).find_subcommand("up").is_none());
        assert!(matches!(parse(&line).expect("a valid line").0.command, Command::Images(_)));
    }
}
