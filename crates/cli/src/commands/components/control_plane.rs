//! Flags of `coracle apiserver`, `controller-manager` and `scheduler`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_apiserver::VersionChoice;
use coracle_bootstrap::DataDir;
use coracle_supervisor::standalone::{ApiServerConfig, ControllerManagerConfig, NodeIpam, SchedulerConfig};
use coracle_well_known::ports;
use ipnet::IpNet;

use super::common::{ConnectionFlags, ElectionFlags, LogFlags, SecurePortFlags, cidr, key_pair};
use super::compat::{Flag, Translated};
use super::tables;
use crate::flags::kubernetes_version::EmulationFlags;

/// The flags of kube-apiserver that `coracle apiserver` implements and `coracle up` rejects.
pub const API_SERVER_FLAGS: [&str; 8] = [
    "advertise-address",
    "bind-address",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "secure-port",
    "service-account-signing-endpoint",
];

#[derive(Debug, Args)]
#[command(after_long_help = tables::API_SERVER.help() + "Other flags of kube-apiserver that `coracle up` rejects get a warning, unless they restrict something.")]
#[command(
    mut_arg(
        "tls_cert_file",
        required(
            "Serving certificate, followed by any intermediates; reloaded on change. --cert-dir DIR stands for DIR/apiserver.crt and its key."
        )
    ),
    mut_arg("peer_ca_file", |argument| argument.requires("proxy_client_cert_file")),
    mut_arg("client_ca_file", required("CA bundle that verifies client certificates.")),
    mut_arg("service_account_signing_key_file", required("Private key that signs service account tokens."))
)]
pub struct StandaloneApiFlags {
    /// Directory of the built-in store, the audit log and the default encryption key.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/coracle-apiserver")]
    data_dir: PathBuf,
    /// Address to serve on.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    bind_address: IpAddr,
    /// Port to serve on.
    #[arg(long, value_name = "PORT", default_value_t = ports::API_SERVER, value_parser = clap::value_parser!(u16).range(1..))]
    secure_port: u16,
    /// Address at which the cluster reaches this server [default: --bind-address, or that of the default route].
    #[arg(long, value_name = "IP")]
    advertise_address: Option<IpAddr>,
    /// IP range of Services, or one of each IP family.
    #[arg(long, value_name = "CIDR[,CIDR]", value_delimiter = ',', default_value = "10.0.0.0/24", value_parser = cidr)]
    service_cluster_ip_range: Vec<IpNet>,
    /// Client certificate for kubelets [default: --tls-cert-file].
    #[arg(long, value_name = "FILE", requires = "kubelet_client_key")]
    kubelet_client_certificate: Option<PathBuf>,
    /// Private key for --kubelet-client-certificate.
    #[arg(long, value_name = "FILE", requires = "kubelet_client_certificate")]
    kubelet_client_key: Option<PathBuf>,
    /// Client certificate for aggregated API servers, from the CA of --requestheader-client-ca-file.
    #[arg(long, value_name = "FILE", requires_all = ["proxy_client_key_file", "requestheader_client_ca_file"])]
    proxy_client_cert_file: Option<PathBuf>,
    /// Private key for --proxy-client-cert-file.
    #[arg(long, value_name = "FILE", requires = "proxy_client_cert_file")]
    proxy_client_key_file: Option<PathBuf>,
    /// Unix socket of a program that signs service account tokens and provides their keys, in place of key files.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["service_account_signing_key_file", "service_account_key_file"])]
    service_account_signing_endpoint: Option<String>,
    /// Starts with the readable part of a store that is damaged, lacks writes or cannot be decrypted.
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    emulation: EmulationFlags,
    #[command(flatten)]
    api: crate::flags::api_server::ApiServerFlags,
}

/// Replaces `--cert-dir` with the files that kube-apiserver reads from there.
pub fn expand_cert_dir(line: &mut Translated) {
    let given = line.flags.extract_if(.., |flag| flag.name == "cert-dir" && flag.value.is_some());
    let Some(Flag { value: Some(dir), origin, .. }) = given.last() else { return };
    if line.flags.iter().any(|flag| flag.name == "tls-cert-file") {
        line.warnings.push(format!("{origin} has no effect: certificates come from --tls-cert-file"));
        return;
    }
    for (name, file) in [("tls-cert-file", "apiserver.crt"), ("tls-private-key-file", "apiserver.key")] {
        line.flags.push(Flag { name: name.to_owned(), value: Some(format!("{dir}/{file}")), origin: origin.clone() });
    }
}

/// Makes a flag required for which `coracle up` has a default.
fn required(help: &'static str) -> impl FnOnce(clap::Arg) -> clap::Arg {
    move |argument| argument.required(true).help(help).long_help(None)
}

impl StandaloneApiFlags {
    pub fn config(self) -> Result<ApiServerConfig> {
        let (range, secondary) =
            crate::flags::ip_families::pair("--service-cluster-ip-range", &self.service_cluster_ip_range)?;
        for range in &self.service_cluster_ip_range {
            ensure!(
                range.max_prefix_len() - range.prefix_len() >= 3,
                "--service-cluster-ip-range {range} is too small"
            );
        }
        let mut api = self.api.standalone_options()?;
        api.serving.version = self.emulation.emulated_version.map_or(VersionChoice::Keep, VersionChoice::Exactly);
        Ok(ApiServerConfig {
            data_dir: DataDir::new(&crate::flags::values::absolute(&self.data_dir)?),
            listen: SocketAddr::new(self.bind_address, self.secure_port),
            advertise: self.advertise_address,
            service_cidr: range,
            secondary_service_cidr: secondary,
            kubelet_client: key_pair(self.kubelet_client_certificate, self.kubelet_client_key),
            proxy_client: key_pair(self.proxy_client_cert_file, self.proxy_client_key_file),
            signing_endpoint: self.service_account_signing_endpoint,
            accept_data_loss: self.accept_data_loss,
            api,
        })
    }
}

#[derive(Debug, Args)]
#[command(after_long_help = tables::CONTROLLER_MANAGER.help())]
pub struct ControllerManagerFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Whether each controller acts as its own service account, which the default roles require.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    use_service_account_credentials: bool,
    /// CA bundle with which pods verify the API server [default: the kubeconfig's].
    #[arg(long, value_name = "FILE")]
    root_ca_file: Option<PathBuf>,
    /// CA that signs CertificateSigningRequests [default: they are not signed].
    #[arg(long, value_name = "FILE", requires = "cluster_signing_key_file")]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-cert-file.
    #[arg(long, value_name = "FILE", requires = "cluster_signing_cert_file")]
    cluster_signing_key_file: Option<PathBuf>,
    #[command(flatten)]
    signers: super::signers::SignerFlags,
    /// Private key that signs the tokens in service account Secrets [default: such Secrets stay empty].
    #[arg(long, value_name = "FILE")]
    service_account_private_key_file: Option<PathBuf>,
    /// Whether to give each Node a range of --cluster-cidr.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    allocate_node_cidrs: bool,
    /// IP range of pods, or one of each IP family.
    #[arg(long, value_name = "CIDR[,CIDR]", value_delimiter = ',', value_parser = cidr)]
    cluster_cidr: Vec<IpNet>,
    /// IP ranges of Services, which no Node gets.
    #[arg(long, value_name = "CIDR[,CIDR]", value_delimiter = ',', value_parser = cidr)]
    service_cluster_ip_range: Vec<IpNet>,
    /// Prefix length of a Node's range, if --cluster-cidr has one IP family.
    #[arg(long, value_name = "BITS", conflicts_with_all = ["node_cidr_mask_size_ipv4", "node_cidr_mask_size_ipv6"])]
    node_cidr_mask_size: Option<u8>,
    /// Prefix length of a Node's IPv4 range [default: 24].
    #[arg(long, value_name = "BITS")]
    node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a Node's IPv6 range [default: 64].
    #[arg(long, value_name = "BITS")]
    node_cidr_mask_size_ipv6: Option<u8>,
    /// How long a node may send no heartbeat before it is NotReady and tainted [default: 50s].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    node_monitor_grace_period: Option<Duration>,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    controllers: crate::flags::controllers::ControllerFlags,
    #[command(flatten)]
    emulation: EmulationFlags,
    #[command(flatten)]
    election: ElectionFlags,
    #[command(flatten)]
    serving: SecurePortFlags,
}

impl ControllerManagerFlags {
    pub fn config(self) -> Result<ControllerManagerConfig> {
        ensure!(self.node_monitor_grace_period != Some(Duration::ZERO), "--node-monitor-grace-period must be positive");
        Ok(ControllerManagerConfig {
            settings: self.controllers.settings(self.node_monitor_grace_period),
            emulated_version: self.emulation.emulated_version,
            node_ipam: self.node_ipam()?,
            connection: self.connection.connection(),
            election: self.election.election("kube-controller-manager")?,
            secure_port: self.serving.secure_port(ports::CONTROLLER_MANAGER),
            root_ca_file: self.root_ca_file,
            signer: key_pair(self.cluster_signing_cert_file, self.cluster_signing_key_file),
            named_signers: self.signers.signers(),
            service_account_private_key_file: self.service_account_private_key_file,
            use_service_account_credentials: self.use_service_account_credentials,
        })
    }

    fn node_ipam(&self) -> Result<NodeIpam> {
        let mut ipam = NodeIpam::default();
        match self.cluster_cidr.as_slice() {
            [] if self.allocate_node_cidrs => bail!("--allocate-node-cidrs needs --cluster-cidr"),
            [] => return Ok(ipam),
            _ if !self.allocate_node_cidrs => {
                tracing::warn!("--cluster-cidr has no effect without --allocate-node-cidrs");
                return Ok(ipam);
            }
            [_, _, ..] if self.node_cidr_mask_size.is_some() => {
                bail!(
                    "--node-cidr-mask-size is ambiguous for two IP families: use --node-cidr-mask-size-ipv4 and -ipv6"
                )
            }
            [first, ..] => {
                let size = |is_ipv4: bool| self.node_cidr_mask_size.filter(|_| first.addr().is_ipv4() == is_ipv4);
                ipam.mask_size_ipv4 = self.node_cidr_mask_size_ipv4.or(size(true)).unwrap_or(ipam.mask_size_ipv4);
                ipam.mask_size_ipv6 = self.node_cidr_mask_size_ipv6.or(size(false)).unwrap_or(ipam.mask_size_ipv6);
            }
        }
        ipam.cluster_cidrs.clone_from(&self.cluster_cidr);
        ipam.excluded_cidrs.clone_from(&self.service_cluster_ip_range);
        Ok(ipam)
    }
}

#[derive(Debug, Args)]
#[command(after_long_help = tables::SCHEDULER.help())]
pub struct SchedulerFlags {
    /// A KubeSchedulerConfiguration with profiles, plugins and extenders. Flags override its fields.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// The `spec.schedulerName` of the pods to schedule, if there is one profile [default: default-scheduler].
    #[arg(long, value_name = "NAME")]
    scheduler_name: Option<String>,
    #[command(flatten)]
    emulation: EmulationFlags,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    election: ElectionFlags,
    #[command(flatten)]
    serving: SecurePortFlags,
}

impl SchedulerFlags {
    pub fn config(self) -> Result<SchedulerConfig> {
        let mut settings = super::scheduler_config::load("--config", self.config.as_deref())?;
        if let Some(name) = self.scheduler_name {
            settings.set_scheduler_name(name).context("--scheduler-name")?;
        }
        settings.emulated_version = self.emulation.emulated_version;
        Ok(SchedulerConfig {
            connection: self.connection.connection(),
            election: self.election.election("kube-scheduler")?,
            secure_port: self.serving.secure_port(ports::SCHEDULER),
            settings,
        })
    }
}
