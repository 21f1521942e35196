//! Starts the async runtime and runs a parsed subcommand on it.

use std::process::ExitCode;

use clap::ArgMatches;
use coracle_host::{huge_pages, memory};

use crate::commands::{
    self, about, backup, certs, components, demo, doctor, etcd, history, init, join, join_control_plane, net, node,
    recover, reset, rootless, service, status, token, upgrade,
};
use crate::{Arguments, Command};

/// Idle threads cost memory, and the store's one writer limits what more could do.
const WORKER_THREADS_MAX: usize = 32;

/// Runs a subcommand to its end. No other thread may exist yet, because it may enter namespaces.
pub fn run(arguments: Arguments, matches: &ArgMatches, commit: &str) -> anyhow::Result<ExitCode> {
    match &arguments.command {
        Command::Up(command) => command.prepare()?,
        Command::Cluster(coracle_clusters::Command::Hold { .. }) => coracle_clusters::leave_terminal()?,
        _ => {}
    }
    rootless::enter(&arguments.command, matches)?;
    upgrade::allow_restart(&arguments.command, matches);
    let leaves_nothing = matches!(arguments.command, Command::Reset(_) | Command::Doctor(_));
    let threads = std::thread::available_parallelism().map_or(2, std::num::NonZero::get).clamp(2, WORKER_THREADS_MAX);
    memory::release_large_c_blocks_when_freed();
    if std::env::var_os("CORACLE_COUNT_HEAP").is_some_and(|value| value == "1") {
        coracle_host::Allocator::start_counting();
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).on_thread_park(memory::join_release).enable_all();
    let runtime = coracle_tasks::start_runtime(&mut builder)?;
    let result = runtime.block_on(async {
        coracle_tasks::Task::finite("huge pages", allow_huge_pages_while_large()).spawn();
        match arguments.command {
            Command::Up(command) => command.run(matches).await,
            Command::Cluster(command) => coracle_clusters::run(command).await,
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
            Command::About(command) => about::run(&command, commit).map(|()| ExitCode::SUCCESS),
            Command::Reset(options) => reset::run(options).await,
            Command::Upgrade(options) => Box::pin(upgrade::run(options)).await,
            Command::Backup(options) => backup::run(options).await,
            Command::Restore(options) => commands::restore::run(options).await,
            Command::Unretain(options) => commands::unretain::run(options).await,
            Command::Recover(options) => recover::run(options).await,
            Command::MoveToEtcd(options) => etcd::move_to_etcd(options).await,
            Command::Dashboard(options) => coracle_dashboard::run(options).await,
            Command::Envtest(options) => commands::envtest::run(options).await.map(|()| ExitCode::SUCCESS),
            Command::Bench(bench) => coracle_bench::run(bench).await.map(|()| ExitCode::SUCCESS),
            Command::Engine(command) => match command.volume_move() {
                Some(options) => commands::volume_move::move_claim(options).map(|()| ExitCode::SUCCESS),
                None => Ok(coracle_engine_cli::run(command)),
            },
            Command::Images(command) => {
                if matches!(command, coracle_engine_cli::images::Command::Pull(_)) {
                    print_warnings();
                }
                coracle_engine_cli::images::run(command).await
            }
            Command::Kubectl(arguments) => Ok(coracle_kubectl::run(arguments).await),
            Command::Insight(command) => coracle_insight::run(command).await,
            Command::History(options) => history::run(options).await.map(|()| ExitCode::SUCCESS),
            Command::DemoWeb(options) => demo::serve(options).await.map(|()| ExitCode::SUCCESS),
        }
    });
    coracle_tasks::stop_supervising();
    coracle_upgrade::guard::enter_if_requested()?;
    if leaves_nothing {
        coracle_rootless::leave();
    }
    result
}

/// Shows what a node would log, such as a mirror that does not respond.
fn print_warnings() {
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr);
    log.log_internal_errors(false).with_ansi(false).with_target(false).without_time().init();
}

/// In a heap that has shrunk, the kernel would fill the gaps again to make huge pages.
async fn allow_huge_pages_while_large() {
    const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
    let mut is_large = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if huge_pages::are_worthwhile() != is_large {
            is_large = !is_large;
            if is_large { huge_pages::allow() } else { huge_pages::forbid() }
        }
    }
}
