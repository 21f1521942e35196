//! `coracle up`: runs a cluster in the foreground.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgMatches, Args};
use coracle_bootstrap::{Addon, ClusterSettings, DataDir, FORMAT_VERSION, RequestedSettings};
use coracle_supervisor::{ApiOptions, Cluster, Components, Config, Defaults, SecurePorts, ServingOptions, Step};

use crate::commands::components::scheduler_config;
use crate::commands::init::InitFlags;
use crate::commands::rootless;
use crate::flags::ip_families::{self, IpFamily, primary};
use crate::signals::Signals;

/// Makes the OOM killer prefer pods to this process. Source: kubelet `--oom-score-adj`.
const OOM_SCORE: i32 = -999;
/// Maximum length of a label value.
const LABEL_BYTES_MAX: usize = 63;

#[derive(Debug, Args)]
#[command(after_long_help = crate::flags::upstream::help())]
pub struct Options {
    #[command(flatten)]
    pub config: crate::config::ConfigFlags,
    #[command(flatten)]
    pub kubeconfigs: crate::flags::kubeconfigs::Options,
    /// Data directory of the cluster [default: /var/lib/coracle, or ~/.local/share/coracle for users other than root].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address of the API server [default: 127.0.0.1:6443, or the next free port].
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Name of this node [default: the hostname].
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// IP families of pods and Services, the primary one first, such as IPv4,IPv6. A second one can be added to an
    /// existing cluster [default: IPv4, or those of the ranges].
    #[arg(long, value_name = "FAMILY[,FAMILY]", value_delimiter = ',', ignore_case = true)]
    ip_families: Vec<IpFamily>,
    /// IP range of pods, or one of each IP family [default: 10.244.0.0/24 or fd00:10:244::/64, or the next free one].
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pod_cidr: Option<String>,
    /// IP range of Services, or one of each IP family [default: 10.96.0.0/16 or fd00:10:96::/112, or the next free one].
    #[arg(long, value_name = "CIDR[,CIDR]", visible_alias = "service-cluster-ip-range")]
    service_cidr: Option<String>,
    #[command(flatten)]
    overlay: crate::flags::overlay::OverlayFlags,
    #[command(flatten)]
    local_nodes: crate::commands::node::LocalNodeFlags,
    /// Runs only the control plane, which does not need root.
    #[arg(long, conflicts_with_all = crate::flags::agent_kubelet::node_ids())]
    no_node: bool,
    /// Disables the scheduler, for use with an external one.
    #[arg(long)]
    no_scheduler: bool,
    /// A KubeSchedulerConfiguration with the scheduler's profiles, plugins and extenders.
    #[arg(long, value_name = "FILE", conflicts_with = "no_scheduler")]
    scheduler_config: Option<PathBuf>,
    /// Disables the controllers, for use with an external kube-controller-manager.
    #[arg(long)]
    no_controllers: bool,
    #[command(flatten)]
    disable: crate::flags::disable::DisableFlag,
    /// Addresses of which each LoadBalancer Service gets one, as CIDRs or FIRST-LAST. Nodes announce them by ARP or NDP,
    /// and with `--network bgp` or `ipip` also by BGP [default: Services get the nodes' addresses].
    #[arg(long, value_name = "RANGE,...", value_delimiter = ',')]
    load_balancer_range: Vec<coracle_supervisor::LoadBalancerRange>,
    /// How long a node may send no heartbeat before it is NotReady and tainted; at least 15s [default: 50s].
    #[arg(long, value_name = "DURATION", value_parser = crate::commands::node::grace_period, conflicts_with = "no_controllers")]
    node_monitor_grace_period: Option<Duration>,
    /// HTTPS port of the scheduler's health checks and metrics; 0 for none. If it is in use, a free one is taken.
    #[arg(long, value_name = "PORT", default_value_t = SecurePorts::default().scheduler, conflicts_with = "no_scheduler")]
    scheduler_secure_port: u16,
    /// HTTPS port of the controller manager's health checks and metrics; 0 for none. If it is in use, a free one is taken.
    #[arg(long, value_name = "PORT", default_value_t = SecurePorts::default().controller_manager, conflicts_with = "no_controllers")]
    controller_manager_secure_port: u16,
    /// Also deploys a small web application, calls it through its Service and prints the response.
    #[arg(long, conflicts_with_all = ["no_node", "no_scheduler", "no_controllers"])]
    demo: bool,
    /// Starts with the readable part of a store that is damaged, lacks writes or cannot be decrypted. Without this flag
    /// such a store is rejected.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Check>,
    /// Log level on standard error: `warn`, `info`, `debug`, or a filter such as `coracle_kubelet=debug`.
    #[arg(long, value_name = "FILTER", default_value = "warn,nlink=error,boringtun=off")]
    log: String,
    #[command(flatten)]
    docker: crate::flags::docker_socket::DockerSocketFlags,
    #[command(flatten)]
    agent: crate::flags::agent::AgentFlags,
    #[command(flatten)]
    api: ApiServerFlags,
    #[command(flatten)]
    simulated: crate::flags::simulated::SimulatedFlags,
    #[command(flatten)]
    pub backups: crate::flags::backup::BackupFlags,
}

// The flags of the API server, which `coracle apiserver` shares.
#[derive(Debug, Args)]
pub struct ApiServerFlags {
    #[command(flatten)]
    api: crate::flags::api::ApiFlags,
    #[command(flatten)]
    serving: crate::flags::serving::ServingFlags,
    #[command(flatten)]
    admission: crate::flags::admission::AdmissionFlags,
    #[command(flatten)]
    tls: crate::flags::tls::TlsFlags,
}

impl Options {
    /// Returns whether the cluster is to run pods.
    pub fn has_node(&self) -> bool {
        !self.no_node
    }

    /// Returns the data directory, with an absolute path.
    pub fn data_dir(&self) -> Result<DataDir> {
        let default = || coracle_location::default_data_dir(coracle_supervisor::is_root());
        Ok(DataDir::new(&absolute(&self.data_dir.clone().unwrap_or_else(default))?))
    }

    /// Adds the fields of `--kubelet-config` to the flags, which were parsed from `matches`, and warns about flags that
    /// have no effect.
    pub fn read_kubelet_config(&mut self, matches: &ArgMatches) -> Result<()> {
        let shared = ["cluster_domain", "cloud_provider"];
        if self.no_node {
            for flag in crate::commands::service::flags_of::<crate::flags::agent::AgentFlags>(matches, &shared)? {
                eprintln!(
                    "coracle: warning: --{} has no effect with --no-node",
                    crate::flags::agent_kubelet::name_of(&flag)
                );
            }
        }
        self.agent.read_kubelet_config(matches)
    }

    /// Checks that the host can run pods, if it is to.
    pub fn preflight(&self, data_dir: &DataDir) -> Result<()> {
        crate::config::check_is_not_for_join(data_dir)?;
        if self.no_node {
            Ok(())
        } else {
            crate::commands::doctor::preflight(data_dir.root(), &self.ignore_preflight_errors)
        }
    }

    /// Returns what identifies this machine to a cluster that it joins: its name, its node and its API server.
    pub fn identity(&self, data_dir: &DataDir) -> Result<(String, coracle_supervisor::NodeOptions, ApiOptions)> {
        let name = self.node_name.clone().unwrap_or_else(coracle_supervisor::default_node_name);
        check_node_name(&name)?;
        Ok((name, self.agent.options(data_dir, None)?.node, self.api.options()?))
    }

    /// Returns whether the flags or the data directory name an etcd.
    pub fn uses_etcd(&self) -> Result<bool> {
        let stored = coracle_bootstrap::EtcdLocation::load(&self.data_dir()?)?;
        Ok(stored.is_some() || !self.api.options()?.storage.servers.is_empty())
    }

    /// Checks the flags as far as that is possible without starting.
    pub fn validate(&self) -> Result<()> {
        tracing_subscriber::EnvFilter::try_new(&self.log).context("--log")?;
        check_settings(self)?;
        self.backups.schedule()?;
        scheduler_config::load("--scheduler-config", self.scheduler_config.as_deref())?;
        self.load_balancer(&self.agent.options(&self.data_dir()?, primary(&self.pod_cidr))?)?;
        self.api.options().map(drop)
    }

    /// Makes the checks that come before a start, and prints the settings.
    pub async fn dry_run(&self, init: Option<&InitFlags>) -> Result<ExitCode> {
        let data_dir = self.data_dir()?;
        self.validate()?;
        self.kubeconfigs.targets()?;
        self.preflight(&data_dir)?;
        let defaults = find_defaults(self, init, &data_dir).await?;
        let settings = resolve_settings(self, init, &data_dir, &defaults).await?;
        self.agent.options(&data_dir, Some(&settings.pod_cidr))?;
        crate::config::finish_dry_run(&data_dir)
    }

    fn requested(&self) -> RequestedSettings<'_> {
        RequestedSettings {
            node_name: self.node_name.as_deref(),
            pod_cidr: primary(&self.pod_cidr),
            service_cidr: primary(&self.service_cidr),
            listen: self.listen.as_deref(),
        }
    }

    /// Creates the cluster from the backup of `--from`, if there is one.
    async fn restore(&self, is_init: bool) -> Result<()> {
        if self.backups.from.is_none() {
            return Ok(());
        }
        self.validate()?;
        let (data_dir, api) = (self.data_dir()?, self.api.options()?);
        let role = crate::commands::restore::Role { is_init, has_node: !self.no_node };
        crate::commands::restore::create_cluster(&self.backups, &data_dir, &self.requested(), &api, role).await
    }

    fn load_balancer(&self, agent: &coracle_supervisor::AgentOptions) -> Result<coracle_supervisor::LoadBalancer> {
        use coracle_supervisor::LoadBalancer;
        let is_disabled = self.disable.has_load_balancer();
        match (is_disabled, agent.node.cloud.is_external, self.load_balancer_range.as_slice()) {
            (false, false, ranges) => Ok(LoadBalancer::BuiltIn(ranges.to_vec())),
            (true, _, []) => Ok(LoadBalancer::Disabled),
            (false, true, []) => Ok(LoadBalancer::External),
            (true, _, _) => bail!("--load-balancer-range and --disable load-balancer exclude each other"),
            (false, true, _) => {
                bail!(
                    "with --cloud-provider=external, give --load-balancer-range to `coracle cloud-controller-manager`"
                )
            }
        }
    }
}

/// Sets up logging, and the limits that a process with a `node` passes on to its pods.
pub fn prepare_process(log: &str, node: bool) -> Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::try_new(log).context("--log")?)
        .with_writer(std::io::stderr)
        // Otherwise a log file on a full disk makes the task that logs panic.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .init();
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
    let (version, kubernetes) = (env!("CARGO_PKG_VERSION"), coracle_supervisor::KUBERNETES_VERSION);
    say!("Coracle {version} (Kubernetes {kubernetes}), data in {}", data_dir.root().display());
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
pub async fn run_with(options: Options, init: Option<&InitFlags>) -> Result<ExitCode> {
    let started_at = rootless::started_at();
    if options.config.dry_run {
        return options.dry_run(init).await;
    }
    if !options.no_node && !coracle_supervisor::is_root() {
        bail!("running pods needs root: run this as root, or with --no-node for the control plane alone");
    }
    prepare_process(&options.log, !options.no_node)?;
    // Before the signals are handled, so that Ctrl-C ends it.
    options.restore(init.is_some()).await?;
    let mut signals = Signals::new()?;

    let kubeconfigs = options.kubeconfigs.targets()?;
    let data_dir = options.data_dir()?;
    options.preflight(&data_dir)?;
    let docker_socket = options.docker.bind()?;
    let lock = data_dir.lock()?;
    let last_start = crate::config::record(&data_dir);
    let mut code = ExitCode::SUCCESS;
    let interrupted = async { code = signals.received().await };
    let (started, _api_forward) = match start(&options, init, &data_dir, interrupted).await {
        Ok(Some(started)) => started,
        failed => {
            crate::config::undo_record(last_start, &data_dir);
            if let Err(error) = lock.undo_first_start() {
                eprintln!("coracle: failed to clean up after the failed start: {error}");
            }
            return failed.map(|_| code);
        }
    };

    print_steps(started.steps(), started_at);
    let kubeconfig_path = crate::flags::kubeconfigs::write(&started, &kubeconfigs, &data_dir);
    crate::commands::service::notify_ready();
    crate::commands::service::restore_containers(&data_dir);
    say!(
        "Ready after {} ms. The context `coracle` is in {}.",
        started_at.elapsed().as_millis(),
        kubeconfig_path.display()
    );
    say!();
    rootless::print_addresses(!options.disable.has_ingress());
    if !options.kubeconfigs.is_found_by_kubectl(&kubeconfig_path) {
        say!("  export KUBECONFIG={}", shell_word(&kubeconfig_path.to_string_lossy()));
    }
    if let Some(socket) = &docker_socket {
        say!("  export DOCKER_HOST={}", shell_word(&socket.docker_host()));
    }
    say!("  kubectl get nodes                    (or: coracle kubectl get nodes)");
    say!("  kubectl get pods --all-namespaces");
    say!();
    say!(
        "Ctrl-C stops Coracle and leaves the pods running; `coracle up` adopts them again; `coracle reset` removes everything."
    );
    let demo = async {
        // The service's log is no place for a token.
        if let Some(init) = init.filter(|_| !crate::commands::service::is_supervised())
            && let Err(error) = init.print_join_command(&started.admin(), &data_dir).await
        {
            eprintln!("coracle: no join command: {error:#}");
        }
        match if options.demo { crate::commands::demo::run(&started).await } else { Ok(()) } {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    };
    let code = tokio::select! {
        error = demo => {
            eprintln!("coracle: {error:#}");
            ExitCode::FAILURE
        }
        () = crate::flags::docker_socket::serve(docker_socket, &data_dir) => ExitCode::FAILURE,
        error = rootless::forward_services(&started, &data_dir) => {
            eprintln!("coracle: {error:#}");
            ExitCode::FAILURE
        }
        _ = signals.received() => ExitCode::SUCCESS,
        reason = started.failed() => {
            eprintln!("coracle: {reason}");
            ExitCode::FAILURE
        }
    };
    started.stop().await;
    drop(lock);
    Ok(code)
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
    // Held until the cluster has taken its port and networks.
    let defaults = find_defaults(options, init, data_dir).await?;
    let mut settings = resolve_settings(options, init, data_dir, &defaults).await?;
    let listen = address(&settings.listen)?;
    let forward = rootless::forward_api(listen)?;
    coracle_bootstrap::save_settings(data_dir, &settings)?;
    let local_nodes = options.local_nodes.options();
    if !options.no_node {
        local_nodes.configure(data_dir, &mut settings).await?;
    }
    print_banner(data_dir);
    let agent = options.agent.options(data_dir, Some(&settings.pod_cidr))?;
    let load_balancer = options.load_balancer(&agent)?;
    let mut config = Config {
        listen: forward.as_ref().map_or(listen, |held| held.address),
        data_dir: data_dir.clone(),
        agent,
        settings,
        node: !options.no_node,
        local_nodes,
        simulated_nodes: options.simulated.options(),
        parts: Components {
            scheduler: !options.no_scheduler,
            controllers: !options.no_controllers,
            ingress: !options.disable.has_ingress(),
            load_balancer,
            node_monitor_grace_period: options.node_monitor_grace_period,
            secure_ports: SecurePorts {
                scheduler: options.scheduler_secure_port,
                controller_manager: options.controller_manager_secure_port,
            },
        },
        api: ApiOptions { backups: options.backups.schedule()?, ..options.api.options()? },
        scheduler: scheduler_config::load_embedded(options.scheduler_config.as_deref())?,
        accept_data_loss: options.accept_data_loss,
    };
    config.api.accounts.use_domain(&config.settings.cluster_domain);
    if let Some(init) = init {
        init.configure_storage(&mut config.api.storage);
    }
    Ok(Cluster::start(config, interrupted).await?.map(|cluster| (cluster, forward)))
}

async fn find_defaults(options: &Options, init: Option<&InitFlags>, data_dir: &DataDir) -> Result<Defaults> {
    let lacks_cidr = !options.no_node && (options.pod_cidr.is_none() || options.service_cidr.is_none());
    let mut defaults = match !data_dir.store().exists() && (options.listen.is_none() || lacks_cidr) {
        true => Defaults::find(data_dir, !options.no_node).await?,
        false => Defaults::default(),
    };
    if !data_dir.store().exists() && options.listen.is_none() {
        defaults.listen = rootless::free_api_address(defaults.listen);
    }
    if options.ip_families.first() == Some(&IpFamily::Ipv6) {
        [defaults.pod_cidr, defaults.service_cidr] = Defaults::cidrs(data_dir, !options.no_node, false).await?;
    }
    if let Some(cidr) = init.map(InitFlags::first_pod_cidr).transpose()?.flatten() {
        defaults.pod_cidr = cidr;
    }
    Ok(defaults)
}

impl ApiServerFlags {
    pub fn options(&self) -> Result<ApiOptions> {
        let serving = self.serving.options(crate::config::own_flags())?;
        let serving = ServingOptions { runtime_config: self.admission.runtime_config()?, ..serving };
        Ok(ApiOptions {
            serving,
            shared_settings: crate::config::settings().shared(),
            admission: self.admission.options()?,
            certificates: self.tls.options()?,
            history: self.serving.history(),
            event_ttl: self.serving.event_ttl(),
            node_ports: self.serving.node_ports(),
            ..self.api.options()?
        })
    }
}

/// Makes a path absolute, so that it does not depend on a component's working directory.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("path {}", path.display()))
}

pub fn address(text: &str) -> Result<SocketAddr> {
    let text = text.replace("localhost", "127.0.0.1");
    text.parse().with_context(|| format!("--listen {text:?} is not ADDRESS:PORT, such as 127.0.0.1:6443"))
}

fn check_settings(options: &Options) -> Result<()> {
    requested_families(options, None)?;
    let lacks_services = options.disable.has(Addon::Dns) || options.disable.has(Addon::Proxy);
    ensure!(!options.demo || !lacks_services, "--demo needs the built-in dns and proxy, which --disable turns off");
    options.node_name.as_deref().map_or(Ok(()), check_node_name)?;
    if let Some(listen) = &options.listen {
        address(listen)?;
    }
    Ok(())
}

fn requested_families(options: &Options, init: Option<&InitFlags>) -> Result<ip_families::Requested> {
    let requested = ip_families::Requested {
        families: options.ip_families.clone(),
        pod_cidr: ip_families::secondary("--pod-cidr", options.pod_cidr.as_deref())?,
        service_cidr: ip_families::secondary("--service-cidr", options.service_cidr.as_deref())?,
        cluster_cidr: init.map(InitFlags::secondary_cluster_cidr).transpose()?.flatten(),
    };
    requested.validate()?;
    Ok(requested)
}

pub fn check_node_name(name: &str) -> Result<()> {
    if let Some(reason) = coracle_api_meta::names::is_dns1123_subdomain(name).first() {
        bail!("--node-name {name:?}: {reason}");
    }
    if name.len() > LABEL_BYTES_MAX {
        bail!(
            "--node-name {name:?}: must be no more than {LABEL_BYTES_MAX} characters, because it is also a label value"
        );
    }
    Ok(())
}

async fn resolve_settings(
    options: &Options,
    init: Option<&InitFlags>,
    data_dir: &DataDir,
    defaults: &Defaults,
) -> Result<ClusterSettings> {
    check_settings(options)?;
    options.agent.kubelet.settings.settings(None)?;
    let text = |value: &Option<String>, fallback: &str| value.clone().unwrap_or_else(|| fallback.to_owned());
    let fresh = ClusterSettings {
        format_version: FORMAT_VERSION,
        node_name: text(&options.node_name, &coracle_supervisor::default_node_name()),
        pod_cidr: primary(&options.pod_cidr).map_or_else(|| defaults.pod_cidr.to_string(), str::to_owned),
        service_cidr: primary(&options.service_cidr).map_or_else(|| defaults.service_cidr.to_string(), str::to_owned),
        cluster_domain: options.agent.cluster_domain().unwrap_or("cluster.local").to_owned(),
        listen: text(&options.listen, &defaults.listen.to_string()),
        instance: coracle_supervisor::instance_name(data_dir.root()),
        ..ClusterSettings::default()
    };
    let requested = options.requested();
    let mut settings = coracle_bootstrap::plan_settings(data_dir, &requested, fresh)?;
    options.overlay.apply(&mut settings.network);
    options.disable.apply(&mut settings)?;
    change_domain(options.agent.cluster_domain(), &mut settings)?;
    let families = requested_families(options, init)?;
    let second = match families.is_dual_stack() {
        true => Some(Defaults::cidrs(data_dir, !options.no_node, settings.pod_cidr.contains(':')).await?),
        false => None,
    };
    families.apply(&mut settings, second)?;
    if let Some(init) = init {
        let listen = address(&settings.listen)?;
        init.apply(&mut settings, listen, options.listen.is_some())?;
    }
    options.local_nodes.options().check(data_dir, &settings)?;
    coracle_supervisor::validate_network(&settings)?;
    check_disjoint(&settings.pod_cidr, &settings.service_cidr)?;
    Ok(settings)
}

fn change_domain(requested: Option<&str>, settings: &mut ClusterSettings) -> Result<()> {
    let Some(domain) = requested.filter(|domain| *domain != settings.cluster_domain) else { return Ok(()) };
    let previous = std::mem::replace(&mut settings.cluster_domain, domain.to_owned());
    ensure!(!settings.is_joining(), "--cluster-domain {domain}: the cluster's domain is {previous}");
    tracing::warn!(
        "the cluster's domain changes to {domain}: recreate the running pods, which still search {previous}"
    );
    Ok(())
}

/// Checks that the pod and service CIDRs are of one family and do not overlap.
fn check_disjoint(pods: &str, services: &str) -> Result<()> {
    let (Ok(pod_net), Ok(service_net)) = (pods.parse::<ipnet::IpNet>(), services.parse::<ipnet::IpNet>()) else {
        return Ok(());
    };
    if pod_net.addr().is_ipv4() != service_net.addr().is_ipv4() {
        bail!(
            "--pod-cidr {pods} and --service-cidr {services} are not of the same family: set both, or choose the defaults with --ip-families"
        );
    }
    if pod_net.contains(&service_net) || service_net.contains(&pod_net) {
        bail!("--pod-cidr {pods} and --service-cidr {services} overlap: choose a different range for one of them");
    }
    Ok(())
}

pub fn check_cidr(flag: &str, text: &str) -> Result<()> {
    let cidr: ipnet::IpNet =
        text.parse().with_context(|| format!("{flag} {text:?} is not a network such as 10.244.0.0/24"))?;
    let address = cidr.network();
    if address.is_loopback() || address.is_multicast() || address.is_unspecified() {
        bail!("{flag} {text:?} cannot be used for pods or services: choose a private network such as 10.244.0.0/24");
    }
    if cidr.addr() != cidr.network() {
        bail!("{flag} {text:?} has bits set beyond its prefix: did you mean {}?", cidr.trunc());
    }
    if cidr.max_prefix_len() - cidr.prefix_len() < 4 {
        bail!(
            "{flag} {text:?} holds too few addresses: a prefix of /{} or shorter is needed",
            cidr.max_prefix_len() - 4
        );
    }
    Ok(())
}
