//! `coracle join`: makes this machine a worker of a cluster.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgMatches, Args};
use coracle_bootstrap::{DataDir, DataDirLock};
use coracle_client::{ClientConfig, Kubeconfig};
use coracle_image::Proxies;
use coracle_instance::Endpoint;
use coracle_join::tokens::BootstrapToken;
use coracle_join::{CaSource, Discovery};
use coracle_supervisor::{Worker, WorkerConfig};
use coracle_well_known::ports;

use crate::flags::secret::Secret;
use crate::settings::{Declare as _, Lifetime, Repeater, stores};
use crate::signals::Signals;

const FOREGROUND: &str = "--foreground";
const DISCOVERY_FILE_BYTES_MAX: usize = 1 << 20;
const SHA256_HEX_DIGITS: usize = 64;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    discovery: DiscoveryFlags,
    #[command(flatten)]
    config: crate::config::ConfigFlags,
    /// Data directory of the node.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/coracle")]
    data_dir: PathBuf,
    /// Kubeconfig to add the context `coracle` to at every start, with the permissions of the node [default: none].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Name of this node [default: the hostname].
    #[arg(long, value_name = "NAME", lifetime = Lifetime::Fixed(stores::NODE_NAME))]
    node_name: Option<String>,
    /// Runs in the foreground, as on a host without systemd, instead of installing the service.
    #[arg(long, lifetime = Lifetime::Setup)]
    foreground: bool,
    /// Joins as a control plane, which also takes the flags of `up`: see `coracle join --control-plane --help`.
    #[arg(long = "control-plane", lifetime = Lifetime::Setup)]
    _control_plane: bool,
    /// With --control-plane: the key from `coracle init --upload-certs` or `coracle token create --control-plane`.
    #[arg(long = "certificate-key", value_name = "KEY", requires = "_control_plane", lifetime = Lifetime::Setup)]
    _certificate_key: Option<String>,
    /// Joins even if the control plane cannot connect to this node's kubelet. Logs, exec and metrics then fail.
    #[arg(long)]
    skip_kubelet_port_check: bool,
    /// Whether the control plane reaches this node through a tunnel that the node opens, and other nodes learn its address
    /// from its packets. The node keeps the value [default: detected when it joins].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(lifetime = Lifetime::Kept(stores::BEHIND_NAT))]
    behind_nat: Option<bool>,
    /// Starts the last pods, with Services and DNS, after a reboot without the API server. This keeps their Secrets on disk,
    /// and a pod that the cluster has replaced meanwhile runs twice.
    #[arg(long)]
    start_offline: bool,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel` or `all`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Ignored>,
    /// Log level on standard error: `warn`, `info`, `debug`, or a filter such as `coracle_kubelet=debug`.
    #[arg(long, value_name = "FILTER", default_value = "warn,boringtun=off")]
    log: String,
    #[command(flatten)]
    agent: crate::flags::agent::AgentFlags,
}

// How to find and trust a cluster.
#[derive(Debug, Args)]
pub struct DiscoveryFlags {
    /// Address of the API server. A node that has joined starts again without it.
    #[arg(value_name = "HOST:PORT", requires = "token", group = "cluster", lifetime = Lifetime::Setup)]
    endpoint: Option<String>,
    /// Bootstrap token from `coracle init` or `coracle token create`. It is not stored.
    #[arg(long, value_name = "TOKEN", value_parser = Secret(BootstrapToken::parse), requires = "cluster", alias = "discovery-token")]
    #[arg(lifetime = Lifetime::Setup)]
    token: Option<BootstrapToken>,
    /// A kubeconfig, or its https:// URL, with the cluster's address and CA, instead of HOST:PORT and a hash. Without a
    /// token, its credentials are used.
    #[arg(long, value_name = "FILE", group = "cluster",
        conflicts_with_all = ["endpoint", "discovery_token_ca_cert_hash", "discovery_token_unsafe_skip_ca_verification"])]
    #[arg(lifetime = Lifetime::Setup)]
    discovery_file: Option<PathBuf>,
    /// Bootstrap token with which the node requests its certificate [default: --token].
    #[arg(long, value_name = "TOKEN", value_parser = Secret(BootstrapToken::parse), requires = "cluster")]
    #[arg(lifetime = Lifetime::Setup)]
    tls_bootstrap_token: Option<BootstrapToken>,
    /// Hash of the public key of the cluster's CA. May be repeated.
    #[arg(long, value_name = "sha256:HEX", value_delimiter = ',', value_parser = ca_hash, requires = "endpoint")]
    #[arg(lifetime = Lifetime::Setup)]
    discovery_token_ca_cert_hash: Vec<String>,
    /// Joins without a hash. Anyone who has the token can then pose as the control plane.
    #[arg(long, conflicts_with = "discovery_token_ca_cert_hash", lifetime = Lifetime::Setup)]
    discovery_token_unsafe_skip_ca_verification: bool,
    /// How long to wait for the API server to respond.
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, default_value = "20s")]
    #[arg(lifetime = Lifetime::Setup)]
    discovery_timeout: Duration,
}

fn ca_hash(text: &str) -> Result<String, String> {
    let is_hash = |hex: &&str| hex.len() == SHA256_HEX_DIGITS && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let hash = text.strip_prefix("sha256:").filter(is_hash).map(str::to_ascii_lowercase);
    hash.ok_or_else(|| format!("expected sha256:HEX, where HEX is {SHA256_HEX_DIGITS} hexadecimal digits"))
}

impl DiscoveryFlags {
    /// Returns whether a present or former CA of the data directory has the given hash, or none is given.
    pub fn matches_ca(&self, data_dir: &coracle_bootstrap::DataDir) -> Result<bool> {
        let path = data_dir.pki("ca.crt");
        let pem = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let pem = pem + &coracle_bootstrap::retired_cas(data_dir)?;
        coracle_join::is_pinned(&pem, &self.discovery_token_ca_cert_hash)
    }

    /// Returns `None` if no cluster is named.
    pub async fn discovery(&self) -> Result<Option<Discovery>> {
        let credential = self.tls_bootstrap_token.as_ref().or(self.token.as_ref());
        if let Some(path) = &self.discovery_file {
            let read = async {
                let file = read_discovery_file(path).await?;
                Discovery::from_kubeconfig(file, path.parent().unwrap_or(path), credential, self.discovery_timeout)
            };
            return read.await.map(Some).context("--discovery-file");
        }
        let (Some(endpoint), Some(token)) = (&self.endpoint, &self.token) else { return Ok(None) };
        ensure!(
            !self.discovery_token_ca_cert_hash.is_empty() || self.discovery_token_unsafe_skip_ca_verification,
            "--discovery-token-ca-cert-hash is missing: `coracle token create --print-join-command` on the control plane prints the whole command"
        );
        Ok(Some(Discovery {
            server: Endpoint::parse(endpoint)?.url(ports::API_SERVER),
            ca: CaSource::Token(token.clone()),
            credentials: ClientConfig { token: credential.map(ToString::to_string), ..ClientConfig::default() },
            ca_hashes: self.discovery_token_ca_cert_hash.clone(),
            timeout: self.discovery_timeout,
        }))
    }
}

async fn read_discovery_file(path: &Path) -> Result<Kubeconfig> {
    let Some(url) = path.to_str().filter(|text| text.contains("://")) else { return Ok(Kubeconfig::load(path)?) };
    ensure!(url.starts_with("https://"), "a URL must start with https://, because the file says whom to trust");
    let proxies = Proxies::from_environment(|name| std::env::var(name).ok());
    let (bytes, name) = coracle_http_client::fetch(url, proxies, DISCOVERY_FILE_BYTES_MAX).await?;
    Ok(Kubeconfig::parse(bytes, &name)?)
}

impl Options {
    fn node_name(&self) -> Result<String> {
        let name = self.node_name.clone().unwrap_or_else(coracle_instance::default_node_name);
        crate::flags::values::check_node_name(&name).map(|()| name)
    }

    /// Checks that the cluster would take this machine, and prints the settings.
    async fn dry_run(&self, config: &WorkerConfig, discovery: Option<&Discovery>, is_member: bool) -> Result<ExitCode> {
        let data_dir = &config.data_dir;
        if let Some(discovery) = discovery.filter(|_| !is_member) {
            for warning in coracle_join::check_join(discovery, &self.node_name()?, &config.agent.node).await? {
                complain!("coracle: warning: {warning}");
            }
        }
        if is_member {
            self.check_against_cluster(config)?;
            config.check_restart(discovery.is_some())?;
        }
        if coracle_upgrade::offered::is_this_process(data_dir) {
            coracle_upgrade::offered::check_node(data_dir)?;
        }
        crate::config::finish_dry_run(data_dir)
    }

    /// Gets or renews the node's credentials. Returns whether an expired certificate was replaced.
    async fn enroll(&self, config: &WorkerConfig, discovery: &Discovery, is_member: bool) -> Result<bool> {
        if is_member {
            return tolerate_stale_file(coracle_join::rejoin(&config.data_dir, discovery).await);
        }
        coracle_join::enroll(&config.data_dir, discovery, &self.node_name()?, &config.agent.node).await?;
        Ok(false)
    }

    /// Turns the flags into the checked configuration of a worker.
    fn worker_config(&self, data_dir: &DataDir) -> Result<WorkerConfig> {
        Ok(WorkerConfig {
            data_dir: data_dir.clone(),
            agent: self.agent.options(data_dir)?,
            check_kubelet_port: !self.skip_kubelet_port_check,
            behind_nat: self.behind_nat,
            start_offline: self.start_offline,
        })
    }

    /// Checks the configuration against the settings that the node has stored of its cluster.
    fn check_against_cluster(&self, config: &WorkerConfig) -> Result<()> {
        let settings = coracle_bootstrap::load_settings(&config.data_dir)?;
        if let Some(domain) = self.agent.cluster_domain().filter(|domain| *domain != settings.cluster_domain) {
            let problem = format!("--cluster-domain {domain}: the cluster's domain is {}", settings.cluster_domain);
            // A member stays one when the control plane changes the domain.
            ensure!(settings.begun, "{problem}");
            tracing::warn!("{problem}, and this node uses that");
        }
        // All workers' ranges have the same size.
        let pod_cidr = match (settings.pod_cidr.as_str(), &settings.cluster_cidr) {
            ("", Some(cluster_cidr)) => {
                coracle_instance::cluster_network::first_node_cidr(cluster_cidr.parse()?)?.to_string()
            }
            _ => settings.pod_cidr,
        };
        config.agent.node.check(Some(&pod_cidr))
    }
}

pub async fn run(mut options: Options, matches: &ArgMatches) -> Result<ExitCode> {
    let started_at = Instant::now();
    ensure!(coracle_instance::is_root(), "running pods needs root: run this as root");
    crate::commands::up::prepare_process(&options.log, true)?;
    let mut signals = Signals::new()?;
    let data_dir = DataDir::new(&crate::flags::values::absolute(&options.data_dir)?);
    options.agent.read_kubelet_config(matches, &data_dir)?;
    let config = options.worker_config(&data_dir)?;
    options.kubeconfig.as_deref().map_or(Ok(()), coracle_bootstrap::check_kubeconfig)?;
    let is_member = coracle_join::is_member(&data_dir, options.node_name.as_deref())?;
    let discovery = tokio::select! {
        discovery = options.discovery.discovery() => discovery,
        code = signals.received() => return Ok(code),
    };
    let discovery = if is_member { tolerate_stale_file(discovery) } else { discovery }?;
    if discovery.is_none() && !data_dir.exists() {
        bail!(
            "this machine has not joined a cluster: run the command that `coracle token create --print-join-command` prints on the control plane"
        );
    }
    crate::commands::doctor::preflight(data_dir.root(), &options.ignore_preflight_errors)?;
    let as_service = !options.foreground && crate::commands::service::should_install();
    // Renewing the certificate of a running node changes none of its flags.
    if is_member && (as_service || data_dir.lock_holder().is_none()) {
        crate::config::check_keeps_protections(&data_dir)?;
    }
    if options.config.dry_run {
        return options.dry_run(&config, discovery.as_ref(), is_member).await;
    }
    // A member may be running, and takes up a new certificate by itself.
    let lock = if is_member { None } else { Some(data_dir.lock()?) };
    if let Some(discovery) = &discovery {
        let enrolled = tokio::select! {
            renewed = options.enroll(&config, discovery, is_member) => renewed.map(Ok),
            code = signals.received() => Ok(Err(code)),
        };
        match enrolled {
            Ok(Ok(true)) if !as_service && data_dir.lock_holder().is_some() => {
                say!("Renewed the certificate of the running node.");
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Ok(_)) => {}
            Ok(Err(code)) => return undo(lock, Ok(code)),
            Err(error) => return undo(lock, Err(error)),
        }
    }
    if as_service {
        return install(&options, matches, &config, lock).await;
    }
    let lock = lock.map_or_else(|| data_dir.lock(), Ok)?;
    run_worker(&options, matches, config, lock, signals, started_at).await
}

/// A member must start although the token in its configuration file has expired, or the discovery file is gone.
fn tolerate_stale_file<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if ["endpoint", "discovery-file"].into_iter().any(crate::config::is_from_file) => {
            tracing::warn!("keeping the membership that this node has: {error:#}");
            Ok(T::default())
        }
        result => result,
    }
}

/// Removes what a first join has stored, and returns `result`.
fn undo(lock: Option<DataDirLock>, result: Result<ExitCode>) -> Result<ExitCode> {
    if let Some(Err(error)) = lock.map(DataDirLock::undo_first_start) {
        complain!("coracle: failed to clean up after the failed start: {error}");
    }
    result
}

async fn install(
    options: &Options,
    matches: &ArgMatches,
    config: &WorkerConfig,
    lock: Option<DataDirLock>,
) -> Result<ExitCode> {
    let data_dir = &config.data_dir;
    let is_first = lock.is_some();
    if let Err(error) = options.check_against_cluster(config) {
        return undo(lock, Err(error));
    }
    drop(lock);
    let installed = crate::commands::service::activate("join", &member_flags(matches)?, data_dir, false, true).await;
    if installed.is_err() && is_first {
        let _lock = data_dir.lock().context("clean up after the failed start")?;
        if let Err(error) = coracle_reset::leave(data_dir).await {
            complain!("coracle: {error:#}");
        }
        for leftover in coracle_reset::reset(data_dir, coracle_reset::Keep::Workloads).await? {
            complain!("coracle: failed to remove {leftover}");
        }
    }
    say!("{} coracle.service. This machine is a node of the cluster and starts at boot.", installed?);
    // The service says this only in its log.
    crate::commands::up::network::warn_of_ranges(true, &coracle_bootstrap::load_settings(data_dir)?).await?;
    say!("Log: journalctl -u coracle");
    Ok(ExitCode::SUCCESS)
}

async fn run_worker(
    options: &Options,
    matches: &ArgMatches,
    config: WorkerConfig,
    lock: DataDirLock,
    mut signals: Signals,
    started_at: Instant,
) -> Result<ExitCode> {
    let data_dir = &config.data_dir.clone();
    crate::config::record(data_dir);
    crate::commands::up::print_banner(data_dir);
    // Later the file may have been replaced, and this path is that of its successor.
    let binary = std::env::current_exe().context("find this binary")?;
    let mut code = ExitCode::SUCCESS;
    let started = match options.check_against_cluster(&config) {
        Ok(()) => {
            let interrupted =
                async { code = super::service::restore_containers_during(data_dir, signals.received()).await };
            Worker::start(config, interrupted).await
        }
        Err(error) => Err(error),
    };
    if started.is_err() {
        super::service::restore_containers_without_node(data_dir).await;
    }
    let worker = match started {
        Ok(Some(worker)) => worker,
        failed => return undo(Some(lock), failed.map(|_| code)),
    };
    crate::commands::up::print_steps(worker.steps(), started_at);
    if let Some(path) = &options.kubeconfig
        && let Err(error) =
            crate::flags::values::absolute(path).and_then(|path| coracle_join::write_node_kubeconfig(data_dir, &path))
    {
        complain!("coracle: the context is not in {}: {error:#}", path.display());
    }
    data_dir.clear_start_error();
    crate::commands::service::notify_ready();
    crate::commands::service::restore_containers(data_dir);

    let elapsed = || started_at.elapsed().as_millis();
    let say_ready = || say!("Ready after {} ms. This machine is a node of the cluster.", elapsed());
    if worker.is_ready() {
        say_ready();
    } else {
        say!("Started after {} ms without the API server. The node becomes Ready when it is reachable.", elapsed());
    }
    let stop = crate::commands::up::advice::what_a_stop_does(crate::commands::service::is_supervised());
    say!("\n{stop}; `coracle join` adopts them again; `coracle reset` leaves the cluster.");

    // Scripts wait for that line, also when the API server was only slow.
    let say_ready_later = async {
        if !worker.is_ready() && worker.wait_ready().await {
            say_ready();
        }
        std::future::pending().await
    };
    let code = tokio::select! {
        never = say_ready_later => never,
        _ = signals.received() => Some(ExitCode::SUCCESS),
        reason = worker.failed() => {
            complain!("coracle: {reason}");
            Some(ExitCode::FAILURE)
        }
        () = worker.needs_restart() => None,
    };
    worker.stop().await;
    drop(lock);
    code.map_or_else(|| restart(&binary, matches), Ok)
}

/// Returns the flags with which a machine that has joined starts again.
pub fn member_flags(matches: &ArgMatches) -> Result<Vec<String>> {
    let flags = crate::commands::service::flags_of::<Options>(matches, &[])?;
    let mut flags = crate::config::for_later_starts(flags, Repeater::Service);
    flags.push(FOREGROUND.to_owned());
    Ok(flags)
}

/// Replaces this process with a new worker, which adopts the pods.
fn restart(binary: &Path, matches: &ArgMatches) -> Result<ExitCode> {
    // The cluster's process starts a local node again.
    if std::env::args_os().nth(1).is_some_and(|command| command == coracle_local_nodes::COMMAND) {
        return Ok(ExitCode::SUCCESS);
    }
    let error = std::process::Command::new(binary).arg("join").args(member_flags(matches)?).exec();
    Err(error).with_context(|| format!("restart {}", binary.display()))
}
