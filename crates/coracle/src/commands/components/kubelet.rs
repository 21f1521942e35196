//! Flags of `coracle kubelet`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_api_meta::Quantity;
use coracle_supervisor::standalone::{KubeletConfig, KubeletSettings};

use super::common::{ConnectionFlags, LogFlags, NodeDirFlag, NodeNameFlag, cluster_domain, key_pair};

#[derive(Debug, Args)]
#[command(after_long_help = super::tables::KUBELET.help())]
pub struct KubeletFlags {
    /// A KubeletConfiguration. Flags override its fields.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    name: NodeNameFlag,
    #[command(flatten)]
    dir: NodeDirFlag,
    /// Address of the kubelet's API.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    address: IpAddr,
    /// Port of the kubelet's API, which includes /metrics.
    #[arg(long, value_name = "PORT", default_value_t = 10250, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Address of the unauthenticated /healthz.
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    healthz_bind_address: IpAddr,
    /// Port of the unauthenticated /healthz; 0 for none.
    #[arg(long, value_name = "PORT", default_value_t = 10248)]
    healthz_port: u16,
    /// Name servers of pods with the DNS policy ClusterFirst.
    #[arg(long, value_name = "IP,...", value_delimiter = ',')]
    cluster_dns: Vec<IpAddr>,
    /// Domain of the cluster.
    #[arg(long, value_name = "DOMAIN", default_value = "cluster.local")]
    cluster_domain: String,
    /// The host's resolver configuration, which pods inherit; "" for none.
    #[arg(long, value_name = "FILE", default_value = crate::commands::dns::HOST_RESOLV_CONF)]
    resolv_conf: String,
    /// Directory of static pod manifests.
    #[arg(long, value_name = "DIR")]
    pod_manifest_path: Option<PathBuf>,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Check>,
    #[command(flatten)]
    registries: crate::flags::registries::Options,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    certificates: CertificateFlags,
    #[command(flatten)]
    limits: LimitFlags,
    #[command(flatten)]
    node: crate::flags::node::NodeFlags,
    #[command(flatten)]
    runtime: crate::flags::runtime::RuntimeFlags,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Certificates")]
struct CertificateFlags {
    /// Kubeconfig with a bootstrap token. Without a valid --kubeconfig, the kubelet requests a client certificate with it
    /// and then writes that file.
    #[arg(long, value_name = "FILE", requires = "kubeconfig")]
    bootstrap_kubeconfig: Option<PathBuf>,
    /// Whether to renew the client certificate before it expires.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    rotate_certificates: bool,
    /// Whether to request and renew the serving certificate. Each request needs approval.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    rotate_server_certificates: bool,
    /// Directory of the certificates that the kubelet requests [default: pki in --data-dir].
    #[arg(long, value_name = "DIR")]
    cert_dir: Option<PathBuf>,
    /// Serving certificate, reloaded on change [default: a self-signed one].
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// CA bundle that verifies client certificates, such as the API server's [default: the kubeconfig's].
    #[arg(long, value_name = "FILE")]
    client_ca_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Limits")]
struct LimitFlags {
    /// Maximum number of processes and threads per pod; -1 for 90% of the host's limit.
    #[arg(long, value_name = "NUMBER", default_value_t = -1, allow_negative_numbers = true)]
    pod_max_pids: i64,
    /// Size at which a container's log is rotated [default: 10Mi].
    #[arg(long, value_name = "QUANTITY", value_parser = bytes)]
    container_log_max_size: Option<u64>,
    /// Number of log files per container [default: 5].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(2..))]
    container_log_max_files: Option<u16>,
    /// Number of images that are pulled at a time [default: 5].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    max_parallel_image_pulls: Option<u16>,
    /// Disk usage at which unused images are removed [default: 85, if less than 2Gi is free].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(..=100))]
    image_gc_high_threshold: Option<u64>,
    /// Disk usage down to which they are removed [default: 80].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(..=100))]
    image_gc_low_threshold: Option<u64>,
    /// Thresholds below which pods are evicted, such as memory.available<100Mi,nodefs.available<10%.
    #[arg(long, value_name = "SIGNAL<VALUE,...", value_delimiter = ',')]
    eviction_hard: Vec<String>,
    /// How long a pressure condition stays set after the pressure ends [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    eviction_pressure_transition_period: Option<Duration>,
}

impl KubeletFlags {
    pub fn config(self) -> Result<KubeletConfig> {
        let data_dir = self.dir.data_dir()?;
        let certificates = self.certificates;
        if certificates.rotate_server_certificates && certificates.tls_cert_file.is_some() {
            bail!("--rotate-server-certificates and --tls-cert-file exclude each other");
        }
        // The pod CIDR is assigned later, so assume a large one.
        let node = self.node.options("10.0.0.0/8")?;
        let defaults = self.limits.settings()?;
        let settings = KubeletSettings {
            node_name: self.name.node_name()?,
            node_ips: node.ips,
            static_pod_dir: self.pod_manifest_path.as_deref().map(crate::commands::up::absolute).transpose()?,
            cluster_dns: self.cluster_dns,
            cluster_domain: cluster_domain(&self.cluster_domain)?,
            resolv_conf: crate::commands::dns::resolv_conf(&self.resolv_conf)?,
            labels: node.labels,
            taints: node.taints,
            cloud: node.cloud,
            pods_max: node.max_pods.unwrap_or(defaults.pods_max),
            reserved: node.reserved,
            cpu_policy: node.cpu_policy,
            shutdown_periods: node.shutdown_periods,
            ..defaults
        };
        Ok(KubeletConfig {
            connection: self.connection.connection(),
            registries: self.registries.resolve(data_dir.root(), |name| std::env::var(name).ok())?,
            shim: std::env::current_exe().context("find this binary")?,
            runtime: self.runtime.options()?,
            listen: SocketAddr::new(self.address, self.port),
            healthz: (self.healthz_port != 0).then_some(SocketAddr::new(self.healthz_bind_address, self.healthz_port)),
            bootstrap_kubeconfig: certificates.bootstrap_kubeconfig,
            rotate_certificates: certificates.rotate_certificates,
            rotate_server_certificates: certificates.rotate_server_certificates,
            cert_dir: crate::commands::up::absolute(&certificates.cert_dir.unwrap_or_else(|| data_dir.pki("")))?,
            certificate: key_pair(certificates.tls_cert_file, certificates.tls_private_key_file),
            client_ca_file: certificates.client_ca_file,
            data_dir,
            settings,
        })
    }

    /// Checks that the host can run pods.
    pub fn preflight(&self) -> Result<()> {
        crate::commands::doctor::preflight(self.dir.data_dir()?.root(), &self.ignore_preflight_errors)
    }
}

impl LimitFlags {
    fn settings(&self) -> Result<KubeletSettings> {
        let base = KubeletSettings::default();
        let mut settings = KubeletSettings {
            pod_pids_max: crate::flags::agent::pids_max(self.pod_max_pids)?,
            container_log_bytes_max: self.container_log_max_size.unwrap_or(base.container_log_bytes_max),
            container_log_files_max: self.container_log_max_files.map_or(base.container_log_files_max, usize::from),
            image_pulls_parallel_max: self.max_parallel_image_pulls.map_or(base.image_pulls_parallel_max, usize::from),
            ..base
        };
        if let Some(percent) = self.image_gc_high_threshold {
            (settings.image_gc.high_percent, settings.image_gc.available_bytes_max) = (percent, u64::MAX);
        }
        settings.image_gc.low_percent = self.image_gc_low_threshold.unwrap_or(settings.image_gc.low_percent);
        let eviction = &mut settings.eviction;
        eviction.pressure_transition = self.eviction_pressure_transition_period.unwrap_or(eviction.pressure_transition);
        for item in self.eviction_hard.iter().filter(|item| !item.is_empty()) {
            let (signal, amount) = item.split_once(['<', '=']).context("--eviction-hard: expected SIGNAL<VALUE")?;
            eviction.hard.insert(signal.parse()?, amount.parse()?);
        }
        settings.validate()?;
        Ok(settings)
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    let value = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
    value.ok_or_else(|| "not a quantity such as 100Mi".to_owned())
}
