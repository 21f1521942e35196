//! `coracle up`: runs a cluster in the foreground.

pub mod advice;
mod contents;
mod failed_init;
mod from_backup;
mod named;
pub mod network;
mod options;
mod resolve;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail};
use clap::ArgMatches;
use coracle_bootstrap::{DataDir, KubeconfigTarget};
use coracle_instance::Step;
use coracle_supervisor::Cluster;

pub use self::named::Command;
pub use self::options::Options;
pub use self::resolve::Checked;
use self::resolve::{find_defaults, resolve_settings};
use crate::commands::init::InitFlags;
use crate::commands::rootless;
use crate::flags::values::address;
use crate::signals::Signals;

/// Makes the OOM killer prefer pods to this process. Source: kubelet `--oom-score-adj`.
const OOM_SCORE: i32 = -999;

/// Sets up logging, and the limits that a process with a `node` passes on to its pods.
pub fn prepare_process(log: &str, node: bool) -> Result<()> {
    crate::log::init(log)?;
    let open_files = coracle_host::process::raise_open_files();
    tracing::debug!(open_files, "limit of open files");
    if node {
        // Container users must be able to enter their root directory even if the shell had a strict umask. Secret files
        // set their own mode.
        coracle_host::process::set_umask(0o022);
        if let Err(error) = coracle_host::process::set_oom_score(OOM_SCORE) {
            tracing::debug!(%error, "failed to set the OOM score adjustment");
        }
    }
    Ok(())
}

pub fn print_banner(data_dir: &DataDir) {
    say!("Coracle {}, data in {}", env!("CARGO_PKG_VERSION"), data_dir.root().display());
    crate::config::files().iter().for_each(|file| say!("Settings from {}", file.display()));
}

pub fn print_steps(steps: &[Step], started_at: Instant) {
    for step in steps {
        say!("  {:<12}{:>6} ms  {}", step.name, step.at.saturating_duration_since(started_at).as_millis(), step.detail);
    }
}

pub async fn run(mut options: Options, matches: &ArgMatches) -> Result<ExitCode> {
    options.read_kubelet_config(matches)?;
    options.local_nodes.inherit(matches, &options.agent.kubelet.from_file)?;
    run_with(options, None).await
}

/// Runs `up`, or `init` in the foreground.
pub async fn run_with(mut options: Options, init: Option<&InitFlags>) -> Result<ExitCode> {
    let started_at = rootless::started_at();
    if options.config.dry_run {
        network::choose_families(&mut options, init).await?;
        return options.dry_run(init).await;
    }
    if !options.no_node && !coracle_instance::is_root() {
        bail!("running pods needs root: run this as root, or with --no-node for the control plane alone");
    }
    prepare_process(&options.log, !options.no_node)?;
    // Before the signals are handled, so that Ctrl-C ends these two.
    let mut options = Box::pin(from_backup::restore(options, init.is_some())).await?;
    Box::pin(network::choose_families(&mut options, init)).await?;
    let mut signals = Signals::new()?;

    let kubeconfigs = options.kubeconfigs.targets()?;
    let data_dir = options.data_dir()?;
    options.preflight(&data_dir)?;
    let docker_socket = options.docker.bind()?;
    let lock = data_dir.lock()?;
    options.registry.bind(&options.kubeconfigs)?;
    options.publish.bind(false)?;
    let last_start = crate::config::record(&data_dir);
    let before = failed_init::settings_before(&data_dir);
    let mut code = ExitCode::SUCCESS;
    let interrupted = async { code = super::service::restore_containers_during(&data_dir, signals.received()).await };
    let (started, _api_forward) = match start(&options, init, &data_dir, interrupted).await {
        Ok(Some(started)) => started,
        failed => {
            crate::config::undo_record(last_start, &data_dir);
            failed_init::undo(before, &data_dir);
            if let Err(error) = lock.undo_first_start() {
                complain!("coracle: failed to clean up after the failed start: {error}");
            }
            if failed.is_err() {
                super::service::restore_containers_without_node(&data_dir).await;
            }
            return failed.map(|_| code);
        }
    };

    print_steps(started.steps(), started_at);
    let docker_host = docker_socket.as_ref().map(|socket| socket.docker_host());
    let admin = started.admin();
    let work = async {
        options.docker.configure_engine(&data_dir)?;
        if let Some(flags) = &options.flags_to_remember {
            coracle_clusters::remember(&data_dir, flags)?;
        }
        let applier = Box::pin(contents::prepare(&options, &admin, &data_dir)).await;
        announce(&options, &started, &data_dir, &kubeconfigs, docker_host, started_at);
        finish_start(&options, init, &started, &data_dir).await?;
        contents::follow(applier).await;
        anyhow::Ok(ExitCode::FAILURE)
    };
    let result = tokio::select! {
        result = work => result,
        error = options.registry.serve(&started) => Err(error),
        () = crate::flags::docker_socket::serve(docker_socket, &data_dir) => Ok(ExitCode::FAILURE),
        error = options.publish.serve(&started) => Err(error),
        error = rootless::forward_services(&started, &data_dir, options.publish.published()) => Err(error),
        _ = signals.received() => Ok(ExitCode::SUCCESS),
        reason = started.failed() => Err(anyhow::anyhow!(reason)),
    };
    let code = result.inspect_err(|error| complain!("coracle: {error:#}")).unwrap_or(ExitCode::FAILURE);
    started.stop().await;
    drop(lock);
    Ok(code)
}

/// Writes the kubeconfigs, and says that the cluster is Ready and how it is reached.
fn announce(
    options: &Options,
    cluster: &Cluster,
    data_dir: &DataDir,
    kubeconfigs: &[KubeconfigTarget],
    docker_host: Option<String>,
    started_at: Instant,
) {
    let (context, path) = crate::flags::kubeconfigs::write(cluster, kubeconfigs, data_dir);
    data_dir.clear_start_error();
    crate::commands::service::notify_ready();
    if !options.is_for_run {
        crate::commands::service::restore_containers(data_dir);
    }
    say!("Ready after {} ms. The context `{context}` is in {}.", started_at.elapsed().as_millis(), path.display());
    say!();

    let is_ingress_published = options.publish.published().web().is_some();
    rootless::print_addresses(!options.disable.has_ingress() && !is_ingress_published, data_dir);
    options.publish.print();
    if let Some(port) = options.registry.port() {
        say!("The registry is at localhost:{port}.\n");
    }
    if !options.kubeconfigs.is_found_by_kubectl(&path) {
        say!("  export KUBECONFIG={}", shell_word(&path.to_string_lossy()));
    }
    if let Some(host) = docker_host {
        say!("  export DOCKER_HOST={}", shell_word(&host));
    }
    say!("  coracle kubectl get nodes");
    say!("  coracle kubectl get pods --all-namespaces");
    say!();
    say!("{}", advice::how_to_stop(data_dir, options.is_in_background));
}

/// Prints the join command, deploys the demo, and releases a parent that waits.
async fn finish_start(
    options: &Options,
    init: Option<&InitFlags>,
    cluster: &Cluster,
    data_dir: &DataDir,
) -> Result<()> {
    // The service's log is no place for a token.
    if let Some(init) = init.filter(|_| !crate::commands::service::is_supervised())
        && let Err(error) = init.print_join_command(&cluster.admin(), data_dir).await
    {
        complain!("coracle: no join command: {error:#}");
    }
    if options.demo {
        crate::commands::demo::run(cluster).await?;
    }
    if options.is_for_run {
        options.publish.record(data_dir)?;
    }
    if options.is_in_background {
        coracle_tasks::Task::endless("log rotation", coracle_clusters::limit_log(data_dir.clone())).spawn();
        coracle_clusters::report_ready();
    }
    Ok(())
}

/// Quotes `text` for a POSIX shell if it needs it.
pub fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-:".contains(character));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Starts the cluster, and for an ordinary user the forward of its API. Returns `None` if it was interrupted.
async fn start(
    options: &Options,
    init: Option<&InitFlags>,
    data_dir: &DataDir,
    interrupted: impl Future<Output = ()>,
) -> Result<Option<(Cluster, Option<coracle_rootless::Held>)>> {
    let checked = options.check()?;
    // Held until the cluster has taken its port and networks.
    let defaults = find_defaults(options, data_dir).await?;
    let mut settings = resolve_settings(options, init, data_dir, &defaults).await?;
    network::warn_of_ranges(options.has_node(), &settings).await?;
    let listen = address(&settings.listen)?;
    let forward = rootless::forward_api(listen)?;
    coracle_bootstrap::save_settings(data_dir, &settings)?;
    if !options.no_node {
        options.local_nodes.options().configure(data_dir, &mut settings).await?;
    }
    // Others find the choices of a named cluster in its settings, so many can start at once.
    if !options.no_node && coracle_bootstrap::named::name_of(data_dir.root()).is_some() {
        drop(defaults);
    }
    print_banner(data_dir);
    let listen = forward.as_ref().map_or(listen, |held| held.address);
    let config = checked.into_config(options, init, data_dir, settings, listen);
    Ok(Cluster::start(config, interrupted).await?.map(|cluster| (cluster, forward)))
}
