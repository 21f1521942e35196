//! The `coracle` binary: parses the command line and runs the subcommand.
//!
//! The runtime executes this same file as a pod's shim and as a container's first process. Those modes are dispatched first,
//! so that they skip the initialization that only the server needs.

/// Like `println!`, but ignores a closed standard output instead of panicking.
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

mod commands;
mod config;
mod first_process;
mod flags;
mod help;
#[cfg(test)]
mod reference;
mod settings;
mod short_help;
mod signals;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use coracle_host::{huge_pages, memory};

use crate::commands::{
    about, backup, certs, components, demo, detached, doctor, etcd, history, init, join, join_control_plane, net, node,
    recover, reset, rootless, service, status, token, up, upgrade,
};
use crate::config::Kind;

#[global_allocator]
static ALLOCATOR: coracle_host::Allocator = coracle_host::Allocator;

coracle_host::forbid_huge_pages_from_the_start!();

const HELP_WIDTH_MAX: usize = 100;

/// Coracle is Kubernetes in one binary: `coracle up` runs a whole cluster.
#[derive(Debug, Parser)]
#[command(name = "coracle", version, propagate_version = true, max_term_width = HELP_WIDTH_MAX)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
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
    /// Shows the nodes, API servers, leaders, etcd members and this machine's certificates. Fails if any has a problem.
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

fn main() -> ExitCode {
    coracle_tasks::supervise();
    let mut arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    if let Some(code) = coracle_runtime::run_internal_command(&arguments) {
        return ExitCode::from(u8::try_from(code & 0xff).unwrap_or(1));
    }
    if arguments.len() == 1 && std::env::var_os("CNI_COMMAND").is_some() {
        return coracle_supervisor::cni_plugin_main();
    }
    if arguments.get(1).is_some_and(|command| command == coracle_backup::THAW_COMMAND) {
        return coracle_backup::thaw_main(arguments.get(2));
    }
    if let Some(code) =
        coracle_rootless::run_internal_command(&arguments).or_else(|| coracle_upgrade::guard::main(&arguments))
    {
        return code;
    }
    if let Some(code) = first_process::main(&arguments) {
        return code;
    }
    coracle_http_client::set_host_dialer(coracle_rootless::dial_from_host);
    if let Some(code) = coracle_engine_cli::main(&arguments) {
        return code;
    }
    if let Some(code) = detached::main(&arguments).or_else(|| coracle_supervisor::KubeletStandIn::main(&arguments)) {
        return code;
    }
    if let Some(command) = arguments.first().and_then(|program| components::command_of_program(program)) {
        // Installers read this line.
        if arguments[1..] == ["--version"] {
            say!("Kubernetes {}", coracle_supervisor::KUBERNETES_VERSION);
            return ExitCode::SUCCESS;
        }
        arguments.splice(..1, ["coracle", command].map(str::to_owned));
    }
    let arguments = match node::enter_if_local_node(arguments).and_then(prepare_flags) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("coracle: {error}");
            return ExitCode::from(2);
        }
    };
    let parsed = Arguments::command()
        .try_get_matches_from(&arguments)
        .or_else(|error| match arguments.get(1) {
            Some(name) if coracle_engine_cli::images::Command::has_subcommand(name) => {
                coracle_engine_cli::retry_with_boolean_values(Arguments::command(), &arguments, error)
            }
            _ => Err(error),
        })
        .and_then(|matches| Ok((Arguments::from_arg_matches(&matches)?, matches)));
    let (arguments, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return report_usage_error(&arguments, &error),
    };
    if let Command::Images(_)
    | Command::Kubectl(_)
    | Command::Insight(_)
    | Command::History(_)
    | Command::Bench(_)
    | Command::About(_) = arguments.command
    {
        // Exit quietly when the output is piped into a program such as `head`.
        coracle_host::process::restore_sigpipe();
    }
    // These take kubectl's arguments and give its messages, which have no program name.
    let speaks_as_kubectl = matches!(arguments.command, Command::Kubectl(_) | Command::Insight(_));
    match run(arguments, &matches).map_err(service::explain_lock_error) {
        Ok(code) => code,
        Err(error) => {
            let is_kubectl_error = speaks_as_kubectl || error.is::<coracle_kubectl::ServerError>();
            eprintln!("{}{error:#}", if is_kubectl_error { "" } else { "coracle: " });
            ExitCode::FAILURE
        }
    }
}

/// Adds the keys of a command's configuration file to its flags, and removes the upstream flags that it has no use for.
fn prepare_flags(mut arguments: Vec<String>) -> Result<Vec<String>, String> {
    if let [_, command, flags @ ..] = arguments.as_slice()
        && let Some(translated) = components::translate(command, flags)
    {
        let translated = translated?;
        translated.warnings.iter().for_each(|warning| eprintln!("coracle: warning: {warning}"));
        arguments.splice(2.., translated.arguments);
        return Ok(arguments);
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
    let resolved = resolved.map_err(|error| format!("{error:#}"))?;
    resolved.warnings.iter().for_each(|warning| eprintln!("coracle: warning: {warning}"));
    if resolved.kind == Kind::JoinControlPlane {
        join_control_plane::COMMAND.clone_into(&mut arguments[1]);
    }
    arguments.extend_from_slice(&resolved.arguments);
    resolved.install();
    Ok(arguments)
}

/// Prints help or a parse error. For an unknown flag of `coracle kubectl`, the message and exit code are kubectl's.
fn report_usage_error(arguments: &[String], error: &clap::Error) -> ExitCode {
    if let Some(message) = coracle_engine_cli::unsupported_flag_message(arguments, error) {
        eprintln!("coracle: {message}");
        return ExitCode::from(2);
    }
    for file in config::files() {
        eprintln!("coracle: the flags include the settings of {}", file.display());
    }
    let kubectl = arguments.get(1).is_some_and(|command| command == "kubectl");
    let flag = error.get(clap::error::ContextKind::InvalidArg).map(ToString::to_string);
    match flag {
        Some(flag) if kubectl && error.kind() == clap::error::ErrorKind::UnknownArgument && flag.starts_with('-') => {
            let verbs = <coracle_kubectl::Arguments as clap::Args>::augment_args(clap::Command::new("kubectl"));
            let verb = arguments.iter().skip(2).find(|argument| verbs.find_subcommand(argument).is_some());
            let verb = verb.map(|verb| format!("{verb} ")).unwrap_or_default();
            let message = match flag.strip_prefix('-').filter(|rest| !rest.starts_with('-')) {
                Some(short) => {
                    format!("unknown shorthand flag: '{}' in {flag}", short.chars().next().unwrap_or_default())
                }
                None => format!("unknown flag: {flag}"),
            };
            eprintln!("Error: {message}\nSee 'kubectl {verb}--help' for usage.");
            ExitCode::FAILURE
        }
        _ if kubectl && error.kind() == clap::error::ErrorKind::InvalidSubcommand => {
            let command =
                error.get(clap::error::ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
            eprintln!(
                "error: `coracle kubectl` has no subcommand {command:?} here: use stock kubectl, which works with this cluster"
            );
            ExitCode::FAILURE
        }
        // Grouping is left until help is wanted, so that other commands do not pay for it.
        _ => match help::group_by_task(short_help::apply(Arguments::command(), arguments))
            .try_get_matches_from(arguments)
        {
            Err(grouped) => grouped.exit(),
            Ok(_) => error.exit(),
        },
    }
}

/// Idle threads cost memory, and the store's one writer limits what more could do.
const WORKER_THREADS_MAX: usize = 32;

async fn allow_huge_pages_once_large() {
    const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if huge_pages::are_worthwhile() {
            return huge_pages::allow();
        }
    }
}

fn run(arguments: Arguments, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    match &arguments.command {
        Command::Up(command) => command.prepare()?,
        Command::Cluster(coracle_clusters::Command::Hold { .. }) => coracle_clusters::leave_terminal()?,
        _ => {}
    }
    rootless::enter(&arguments.command, matches)?;
    let leaves_nothing = matches!(arguments.command, Command::Reset(_) | Command::Doctor(_));
    let threads = std::thread::available_parallelism().map_or(2, std::num::NonZero::get).clamp(2, WORKER_THREADS_MAX);
    memory::release_large_c_blocks_when_freed();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(threads).on_thread_park(memory::join_release).enable_all().build()?;
    let result = runtime.block_on(async {
        coracle_tasks::Task::finite("huge pages", allow_huge_pages_once_large()).spawn();
        match arguments.command {
            Command::Up(command) => command.run(matches).await,
            Command::Cluster(command) => Box::pin(coracle_clusters::run(command)).await,
            Command::Init(options) => init::run(*options, matches).await,
            Command::Join(options) => join::run(*options, matches).await,
            Command::JoinControlPlane(options) => join_control_plane::run(*options, matches).await,
            Command::Status(options) => status::run(options).await,
            Command::Node(command) => node::run(command).await,
            Command::Token(command) => token::run(command).await,
            Command::Kubeconfig(options) => commands::kubeconfig::run(options).await,
            Command::Config(command) => commands::config::run(command),
            Command::Certs(command) => certs::run(command).await,
            Command::Service(command) => service::run(command, matches).await,
            Command::Net(command) => net::run(command).await,
            Command::Component(command) => components::run(command).await,
            Command::Doctor(options) => doctor::run(options).await,
            Command::About(command) => about::run(&command).map(|()| ExitCode::SUCCESS),
            Command::Reset(options) => reset::run(options).await,
            Command::Upgrade(options) => Box::pin(upgrade::run(options)).await,
            Command::Backup(options) => backup::run(options).await,
            Command::Restore(options) => commands::restore::run(options).await,
            Command::Recover(options) => recover::run(options).await,
            Command::MoveToEtcd(options) => etcd::move_to_etcd(options).await,
            Command::Dashboard(options) => coracle_dashboard::run(options).await,
            Command::Envtest(options) => commands::envtest::run(options).await.map(|()| ExitCode::SUCCESS),
            Command::Bench(bench) => coracle_bench::run(bench).await.map(|()| ExitCode::SUCCESS),
            Command::Engine(command) => match command.volume_move() {
                Some(options) => commands::volume_move::move_claim(options).map(|()| ExitCode::SUCCESS),
                None => Ok(coracle_engine_cli::run(command)),
            },
            Command::Images(command) => coracle_engine_cli::images::run(command).await,
            Command::Kubectl(arguments) => coracle_kubectl::run(arguments).await,
            Command::Insight(command) => coracle_insight::run(command).await,
            Command::History(options) => history::run(options).await.map(|()| ExitCode::SUCCESS),
            Command::DemoWeb(options) => demo::serve(options).await.map(|()| ExitCode::SUCCESS),
        }
    });
    coracle_tasks::stop_supervising();
    coracle_upgrade::guard::enter_if_requested(|| upgrade::restart_arguments(matches))?;
    if leaves_nothing {
        coracle_rootless::leave();
    }
    result
}
