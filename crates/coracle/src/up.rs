//! `coracle up`: a whole cluster in the foreground.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_bootstrap::{Asked, ClusterFolder, ClusterSettings, FORMAT_VERSION};
use coracle_supervisor::{ApiOptions, Cluster, Config, Defaults, Parts, ProxyAddresses, ServingOptions};
use tokio::signal::unix::{SignalKind, signal};

/// Pods are killed for want of memory before what runs them. Source: kubelet `--oom-score-adj`.
const OOM_SCORE: i32 = -999;
/// Longest value of a label.
const LABEL_BYTES_MAX: usize = 63;

#[derive(Debug, Args)]
#[command(after_long_help = crate::upstream_flags::help())]
pub struct Options {
    #[command(flatten)]
    pub kubeconfigs: crate::kubeconfigs::Options,
    /// Folder that holds the cluster [default: /var/lib/coracle, or ~/.local/share/coracle for users other than root].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Where to serve the API [default: 127.0.0.1:6443, or the next free port].
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Name of this node [default: the host's name].
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Addresses of pods [default: 10.244.0.0/24, or the next free /24].
    #[arg(long, value_name = "CIDR")]
    pod_cidr: Option<String>,
    /// Addresses of services [default: 10.96.0.0/16, or the next free /16].
    #[arg(long, value_name = "CIDR", visible_alias = "service-cluster-ip-range")]
    service_cidr: Option<String>,
    /// Resolver configuration for pods and for the upstream servers of cluster DNS; "" for none.
    #[arg(long, value_name = "FILE", default_value = crate::dns::HOST_RESOLV_CONF)]
    resolv_conf: String,
    /// Only the control plane: no pods run here, and root is not needed.
    #[arg(long)]
    no_node: bool,
    /// Runs no scheduler here: another program binds pods to nodes.
    #[arg(long)]
    no_scheduler: bool,
    /// Runs no controllers here: another program does their work, such as upstream's kube-controller-manager.
    #[arg(long)]
    no_controllers: bool,
    /// Also deploys a small web application, calls it through its Service and shows the answer.
    #[arg(long, conflicts_with_all = ["no_node", "no_scheduler", "no_controllers"])]
    demo: bool,
    #[command(flatten)]
    registries: crate::registries::Options,
    /// Where load balancers ask whether Services work on this node, as kube-proxy's flag says.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().healthz)]
    healthz_bind_address: SocketAddr,
    /// Where the metrics of the service proxy are, as kube-proxy's flag says.
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = ProxyAddresses::default().metrics)]
    metrics_bind_address: SocketAddr,
    /// Most processes and threads of one pod; -1 for nine tenths of what this machine can have.
    #[arg(long, value_name = "NUMBER", default_value_t = -1, allow_negative_numbers = true)]
    pod_max_pids: i64,
    /// Goes on with what can be read of a store that is damaged, lacks writes or holds what no key opens. Without it such a
    /// store is refused.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Check>,
    /// What to log to standard error: `warn`, `info`, `debug`, or a filter such as `coracle_kubelet=debug`.
    #[arg(long, value_name = "FILTER", default_value = "warn,nlink=error")]
    log: String,
    #[command(flatten)]
    node: crate::node_flags::NodeFlags,
    #[command(flatten)]
    api: crate::api_flags::ApiFlags,
    #[command(flatten)]
    serving: crate::serving_flags::ServingFlags,
    #[command(flatten)]
    admission: crate::admission_flags::AdmissionFlags,
    #[command(flatten)]
    tls: crate::tls_flags::TlsFlags,
}

impl Options {
    /// Returns the data directory, with an absolute path.
    pub fn data_dir(&self) -> Result<ClusterFolder> {
        let default = || ClusterFolder::default_path(coracle_supervisor::is_root());
        Ok(ClusterFolder::new(&absolute(&self.data_dir.clone().unwrap_or_else(default))?))
    }

    /// Checks that the host can run pods, if it is to.
    pub fn preflight(&self, data_dir: &ClusterFolder) -> Result<()> {
        if self.no_node { Ok(()) } else { crate::doctor::preflight(data_dir.root(), &self.ignore_preflight_errors) }
    }

    /// Checks the flags as far as that is possible without starting.
    pub fn validate(&self) -> Result<()> {
        tracing_subscriber::EnvFilter::try_new(&self.log).context("--log")?;
        check_settings(self)?;
        pids_max(self.pod_max_pids)?;
        // An existing cluster's pod CIDR is only read at the start, so assume a large one.
        self.node.options(self.pod_cidr.as_deref().unwrap_or("10.0.0.0/8"))?;
        self.registries.settle(|name| std::env::var(name).ok())?;
        api(self).map(drop)
    }
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let begin = Instant::now();
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::try_new(&options.log).context("--log")?)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .init();
    if !options.no_node && !coracle_supervisor::is_root() {
        bail!("running pods needs root: run this as root, or with --no-node for the control plane alone");
    }
    coracle_host::process::avoid_huge_pages();
    // Before anything is started, as pods inherit it.
    let open_files = coracle_host::process::raise_open_files();
    if !options.no_node {
        // Who runs in a pod must reach its root folder, also when a shell with a strict mask started this. What is secret
        // says so itself.
        coracle_host::process::set_umask(0o022);
    }
    tracing::debug!(open_files, "limit of open files");
    if !options.no_node
        && let Err(error) = coracle_host::process::set_oom_score(OOM_SCORE)
    {
        tracing::debug!(%error, "pods may outlive this process when memory runs out");
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    let kubeconfigs = options.kubeconfigs.targets()?;
    let folder = options.data_dir()?;
    options.preflight(&folder)?;
    let lock = folder.lock()?;
    let mut code = ExitCode::SUCCESS;
    let interrupted = async {
        tokio::select! {
            _ = interrupt.recv() => code = ExitCode::from(130),
            _ = terminate.recv() => code = ExitCode::from(143),
        }
    };
    let started = match start(&options, &folder, interrupted).await {
        Ok(Some(started)) => started,
        failed => {
            if let Err(error) = lock.undo_first_start() {
                eprintln!("coracle: this start leaves something behind: {error}");
            }
            return failed.map(|_| code);
        }
    };

    for step in started.steps() {
        say!("  {:<12}{:>6} ms  {}", step.name, step.at.saturating_duration_since(begin).as_millis(), step.detail);
    }
    let shown = crate::kubeconfigs::write(&started, &kubeconfigs, &folder);
    crate::service::notify_ready();
    say!("Ready after {} ms. The context `coracle` is in {}.", begin.elapsed().as_millis(), shown.display());
    say!();
    if !options.kubeconfigs.is_found_by_kubectl(&shown) {
        say!("  export KUBECONFIG={}", shell_word(&shown.to_string_lossy()));
    }
    say!("  kubectl get nodes                    (or: coracle kubectl get nodes)");
    say!("  kubectl get pods --all-namespaces");
    say!();
    say!(
        "Ctrl-C stops Coracle and leaves the pods running; `coracle up` takes them up again; `coracle reset` removes it all."
    );
    let demo = async {
        match if options.demo { crate::demo::run(&started).await } else { Ok(()) } {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    };
    let code = tokio::select! {
        error = demo => {
            eprintln!("coracle: {error:#}");
            ExitCode::FAILURE
        }
        _ = interrupt.recv() => ExitCode::SUCCESS,
        _ = terminate.recv() => ExitCode::SUCCESS,
        why = started.failed() => {
            eprintln!("coracle: {why}");
            ExitCode::FAILURE
        }
    };
    started.stop().await;
    drop(lock);
    Ok(code)
}

/// Quotes `text` for a POSIX shell if it needs it.
fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// `None` when it was interrupted.
async fn start(
    options: &Options,
    folder: &ClusterFolder,
    interrupted: impl Future<Output = ()>,
) -> Result<Option<Cluster>> {
    let lacks_cidr = !options.no_node && (options.pod_cidr.is_none() || options.service_cidr.is_none());
    // Held until the cluster has taken its port and networks.
    let defaults = match !folder.store().exists() && (options.listen.is_none() || lacks_cidr) {
        true => Defaults::find(folder, !options.no_node).await?,
        false => Defaults::default(),
    };
    let settings = settle(options, folder, &defaults)?;
    say!(
        "Coracle {} (Kubernetes {}), data in {}",
        env!("CARGO_PKG_VERSION"),
        coracle_supervisor::KUBERNETES_VERSION,
        folder.root().display()
    );
    let config = Config {
        listen: address(&settings.listen)?,
        folder: folder.clone(),
        node_options: options.node.options(&settings.pod_cidr)?,
        settings,
        node: !options.no_node,
        resolv_conf: crate::dns::resolv_conf(&options.resolv_conf)?,
        parts: Parts { scheduler: !options.no_scheduler, controllers: !options.no_controllers },
        api: api(options)?,
        shim: std::env::current_exe().context("find this binary")?,
        proxy: ProxyAddresses { healthz: options.healthz_bind_address, metrics: options.metrics_bind_address },
        pod_pids_max: pids_max(options.pod_max_pids)?,
        accept_data_loss: options.accept_data_loss,
        registries: options.registries.settle(folder.root(), |name| std::env::var(name).ok())?,
    };
    Cluster::start(config, interrupted).await
}

/// Source: `--pod-max-pids` of the kubelet.
fn pids_max(asked: i64) -> Result<Option<u64>> {
    match u64::try_from(asked) {
        Ok(0) => bail!("--pod-max-pids 0: a pod needs a process"),
        Ok(max) => Ok(Some(max)),
        Err(_) if asked == -1 => Ok(None),
        Err(_) => bail!("--pod-max-pids {asked}: is a number of processes, or -1"),
    }
}

fn api(options: &Options) -> Result<ApiOptions> {
    let serving =
        ServingOptions { runtime_config: options.admission.runtime_config()?, ..options.serving.options(flags())? };
    Ok(ApiOptions {
        serving,
        admission: options.admission.options()?,
        certificates: options.tls.options()?,
        event_ttl: options.serving.event_ttl(),
        node_ports: options.serving.node_ports(),
        ..options.api.options()?
    })
}

fn flags() -> Vec<(String, String)> {
    let arguments: Vec<String> = std::env::args_os().skip(2).map(|word| word.to_string_lossy().into_owned()).collect();
    crate::upstream_flags::given(&arguments)
}

/// Relative paths must not change their meaning when a component changes its folder.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("path {}", path.display()))
}

fn address(text: &str) -> Result<SocketAddr> {
    let text = text.replace("localhost", "127.0.0.1");
    text.parse().with_context(|| format!("--listen {text:?} is not ADDRESS:PORT, such as 127.0.0.1:6443"))
}

fn check_settings(options: &Options) -> Result<()> {
    for (flag, value) in [("--pod-cidr", &options.pod_cidr), ("--service-cidr", &options.service_cidr)] {
        if let Some(value) = value {
            check_cidr(flag, value)?;
        }
    }
    if let Some(name) = &options.node_name
        && let Some(why) = coracle_api_meta::names::is_dns1123_subdomain(name).first()
    {
        bail!("--node-name {name:?}: {why}");
    }
    if let Some(name) = options.node_name.as_ref().filter(|name| name.len() > LABEL_BYTES_MAX) {
        bail!(
            "--node-name {name:?}: must be no more than {LABEL_BYTES_MAX} characters, as it is a label of the node too"
        );
    }
    if let Some(listen) = &options.listen {
        address(listen)?;
    }
    Ok(())
}

fn settle(options: &Options, folder: &ClusterFolder, defaults: &Defaults) -> Result<ClusterSettings> {
    check_settings(options)?;
    let text = |value: &Option<String>, fallback: &str| value.clone().unwrap_or_else(|| fallback.to_owned());
    let fresh = ClusterSettings {
        format_version: FORMAT_VERSION,
        node_name: text(&options.node_name, &coracle_supervisor::default_node_name()),
        pod_cidr: text(&options.pod_cidr, &defaults.pod_cidr.to_string()),
        service_cidr: text(&options.service_cidr, &defaults.service_cidr.to_string()),
        cluster_domain: "cluster.local".to_owned(),
        listen: text(&options.listen, &defaults.listen.to_string()),
        instance: coracle_supervisor::instance_name(folder.root()),
        root: Default::default(),
        begun: false,
    };
    let asked = Asked {
        node_name: options.node_name.as_deref(),
        pod_cidr: options.pod_cidr.as_deref(),
        service_cidr: options.service_cidr.as_deref(),
        listen: options.listen.as_deref(),
    };
    let settings = coracle_bootstrap::settle(folder, &asked, fresh)?;
    check_apart(&settings.pod_cidr, &settings.service_cidr)?;
    Ok(settings)
}

/// Pods and services must be told apart by their addresses.
fn check_apart(pods: &str, services: &str) -> Result<()> {
    let (Ok(pod_net), Ok(service_net)) = (pods.parse::<ipnet::IpNet>(), services.parse::<ipnet::IpNet>()) else {
        return Ok(());
    };
    if pod_net.addr().is_ipv4() != service_net.addr().is_ipv4() {
        bail!("--pod-cidr {pods} and --service-cidr {services} are not of the same family");
    }
    if pod_net.contains(&service_net) || service_net.contains(&pod_net) {
        bail!("--pod-cidr {pods} and --service-cidr {services} overlap: choose networks that do not");
    }
    Ok(())
}

fn check_cidr(flag: &str, text: &str) -> Result<()> {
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
