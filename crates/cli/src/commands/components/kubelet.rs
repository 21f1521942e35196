//! Flags of `coracle kubelet`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use coracle_supervisor::standalone::KubeletConfig;
use coracle_well_known::ports;

use super::common::{ConnectionFlags, LogFlags, NodeDirFlag, NodeNameFlag, key_pair};
use crate::flags::hardening::restrict_tls;

#[derive(Debug, Args)]
#[command(after_long_help = super::tables::KUBELET.help())]
pub struct KubeletFlags {
    /// A KubeletConfiguration. Flags override its fields.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory of `.conf` files that are merged into the KubeletConfiguration, in the order of their names.
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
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
    #[arg(long, value_name = "PORT", default_value_t = ports::KUBELET, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Address of the unauthenticated /healthz.
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    healthz_bind_address: IpAddr,
    /// Port of the unauthenticated /healthz; 0 for none.
    #[arg(long, value_name = "PORT", default_value_t = ports::KUBELET_HEALTH)]
    healthz_port: u16,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel` or `all`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    ignore_preflight_errors: Vec<coracle_doctor::Ignored>,
    #[command(flatten)]
    pub log: LogFlags,
    #[command(flatten)]
    certificates: CertificateFlags,
    #[command(flatten)]
    settings: crate::flags::kubelet::KubeletSettingsFlags,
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
    /// Minimum TLS version of the kubelet's API: VersionTLS12 or VersionTLS13 [default: VersionTLS12].
    #[arg(long, value_name = "VERSION")]
    tls_min_version: Option<String>,
    /// Cipher suites of the kubelet's API for TLS 1.2 [default: all secure ones].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    tls_cipher_suites: Vec<String>,
    /// Key exchange groups of the kubelet's API by their IANA numbers, such as 29 for X25519.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    tls_curve_preferences: Vec<u16>,
}

impl KubeletFlags {
    pub fn config(self) -> Result<KubeletConfig> {
        let data_dir = self.dir.data_dir()?;
        let certificates = self.certificates;
        if certificates.rotate_server_certificates && certificates.tls_cert_file.is_some() {
            bail!("--rotate-server-certificates and --tls-cert-file exclude each other");
        }
        let mut node = self.settings.config(&data_dir)?;
        let settings = &mut node.kubelet;
        settings.node_name = self.name.node_name()?;
        let version_min = certificates.tls_min_version.as_deref();
        restrict_tls(settings, version_min, &certificates.tls_cipher_suites, &certificates.tls_curve_preferences)?;

        let connection = self.connection.connection();
        let has_server = connection.kubeconfig.is_some() || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        settings.is_standalone = !has_server && connection.servers.is_empty() && settings.static_pod_dir.is_some();
        if settings.is_standalone && (certificates.rotate_certificates || certificates.rotate_server_certificates) {
            bail!("--rotate-certificates and --rotate-server-certificates need --kubeconfig");
        }

        Ok(KubeletConfig {
            connection,
            listen: SocketAddr::new(self.address, self.port),
            healthz: (self.healthz_port != 0).then_some(SocketAddr::new(self.healthz_bind_address, self.healthz_port)),
            bootstrap_kubeconfig: certificates.bootstrap_kubeconfig,
            rotate_certificates: certificates.rotate_certificates,
            rotate_server_certificates: certificates.rotate_server_certificates,
            cert_dir: crate::flags::values::absolute(&certificates.cert_dir.unwrap_or_else(|| data_dir.pki("")))?,
            certificate: key_pair(certificates.tls_cert_file, certificates.tls_private_key_file),
            client_ca_file: certificates.client_ca_file,
            data_dir,
            node,
        })
    }

    /// Checks that the host can run pods.
    pub fn preflight(&self) -> Result<()> {
        crate::commands::doctor::preflight(self.dir.data_dir()?.root(), &self.ignore_preflight_errors)
    }
}
