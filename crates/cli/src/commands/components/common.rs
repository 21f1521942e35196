//! Flags that several components share.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_supervisor::standalone::{Connection, KeyPairFiles, LeaderElection, SecurePort};

use crate::flags::api::duration;

/// Maximum length of a label value.
const LABEL_BYTES_MAX: usize = 63;

#[derive(Debug, Args)]
pub struct LogFlags {
    /// Log level on standard error: `warn`, `info`, `debug`, or a filter such as `coracle_kubelet=debug` [default: info].
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Log level as a number; 4 and above is `debug`. --log overrides it.
    #[arg(long = "v", value_name = "LEVEL")]
    verbosity: Option<u32>,
}

impl LogFlags {
    pub fn filter(&self) -> &str {
        let is_verbose = self.verbosity.is_some_and(|level| level >= 4);
        self.log.as_deref().unwrap_or(if is_verbose {
            "info,coracle=debug,boringtun=off"
        } else {
            "info,boringtun=off"
        })
    }
}

#[derive(Debug, Args)]
pub struct ConnectionFlags {
    /// Kubeconfig with the API server's address and this component's credentials. Certificate and token files that it
    /// names are reloaded when they change [default: the pod's service account].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// URLs of API servers, instead of the kubeconfig's. When one fails, the next is used.
    #[arg(long, value_name = "URL,...", value_delimiter = ',')]
    master: Vec<String>,
}

impl ConnectionFlags {
    pub fn connection(&self) -> Connection {
        Connection { kubeconfig: self.kubeconfig.clone(), servers: self.master.clone() }
    }
}

#[derive(Debug, Args)]
pub struct NodeNameFlag {
    /// Name of this node [default: the hostname].
    #[arg(long, value_name = "NAME")]
    hostname_override: Option<String>,
}

impl NodeNameFlag {
    pub fn node_name(&self) -> Result<String> {
        let Some(name) = self.hostname_override.as_deref().filter(|name| !name.is_empty()) else {
            return Ok(coracle_instance::default_node_name());
        };
        let name = name.trim().to_ascii_lowercase();
        if let Some(reason) = coracle_api_meta::names::is_dns1123_subdomain(&name).first() {
            bail!("--hostname-override {name:?}: {reason}");
        }
        if name.len() > LABEL_BYTES_MAX {
            bail!("--hostname-override {name:?}: must be no more than {LABEL_BYTES_MAX} characters");
        }
        Ok(name)
    }
}

#[derive(Debug, Args)]
pub struct NodeDirFlag {
    /// Data directory of the node, after which its cgroups, bridge and nftables tables are named. It must be the same for
    /// kubelet, proxy and network.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/coracle")]
    data_dir: PathBuf,
}

impl NodeDirFlag {
    /// Fails if the directory is that of `up`, `init` or `join`, whose process runs the same components.
    pub fn data_dir(&self) -> Result<DataDir> {
        let data_dir = DataDir::new(&crate::flags::values::absolute(&self.data_dir)?);
        if data_dir.exists() {
            bail!(
                "{} belongs to a cluster of `coracle up`, `init` or `join`: choose another --data-dir, or remove it with `coracle reset`",
                data_dir.root().display()
            );
        }
        Ok(data_dir)
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Leader election")]
pub struct ElectionFlags {
    /// Whether to work only while holding a Lease, so that several instances can run.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "true", default_missing_value = "true", action = clap::ArgAction::Set)]
    leader_elect: bool,
    /// How long other instances wait after the leader's last renewal.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "15s")]
    leader_elect_lease_duration: Duration,
    /// How long the leader retries a renewal before it stops working.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    leader_elect_renew_deadline: Duration,
    /// Time between attempts to acquire or renew the Lease.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2s")]
    leader_elect_retry_period: Duration,
    /// Name of the Lease [default: kube-scheduler or kube-controller-manager].
    #[arg(long, value_name = "NAME")]
    leader_elect_resource_name: Option<String>,
    /// Namespace of the Lease.
    #[arg(long, value_name = "NAME", default_value = "kube-system")]
    leader_elect_resource_namespace: String,
}

impl ElectionFlags {
    pub fn election(&self, default_name: &str) -> Result<Option<LeaderElection>> {
        if !self.leader_elect {
            return Ok(None);
        }
        let election = LeaderElection {
            namespace: self.leader_elect_resource_namespace.clone(),
            name: self.leader_elect_resource_name.clone().unwrap_or_else(|| default_name.to_owned()),
            identity: format!("{}_{}", coracle_instance::default_node_name(), uuid::Uuid::new_v4()),
            lease_duration: self.leader_elect_lease_duration,
            renew_deadline: self.leader_elect_renew_deadline,
            retry_period: self.leader_elect_retry_period,
        };
        election.validate()?;
        Ok(Some(election))
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Health and metrics")]
pub struct SecurePortFlags {
    /// Address to serve /healthz, /livez, /readyz and /metrics on, over HTTPS.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    bind_address: IpAddr,
    /// Port of that address; 0 for none [default: 10257 for the controller manager, 10259 for the scheduler].
    #[arg(long, value_name = "PORT")]
    secure_port: Option<u16>,
    /// Serving certificate [default: a self-signed one].
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// CA bundle that verifies client certificates [default: only tokens are accepted].
    #[arg(long, value_name = "FILE")]
    client_ca_file: Option<PathBuf>,
    /// Kubeconfig for TokenReviews [default: --kubeconfig].
    #[arg(long, value_name = "FILE")]
    authentication_kubeconfig: Option<PathBuf>,
    /// Kubeconfig for SubjectAccessReviews [default: --kubeconfig].
    #[arg(long, value_name = "FILE")]
    authorization_kubeconfig: Option<PathBuf>,
    /// Paths that need no credentials. A trailing `*` stands for any rest.
    #[arg(long, value_name = "PATHS", value_delimiter = ',', default_value = "/healthz,/readyz,/livez", value_parser = open_path)]
    authorization_always_allow_paths: Vec<String>,
}

impl SecurePortFlags {
    pub fn secure_port(self, default_port: u16) -> SecurePort {
        SecurePort {
            address: SocketAddr::new(self.bind_address, self.secure_port.unwrap_or(default_port)),
            is_chosen: self.secure_port.is_some(),
            certificate: key_pair(self.tls_cert_file, self.tls_private_key_file),
            client_ca_file: self.client_ca_file,
            authentication_kubeconfig: self.authentication_kubeconfig,
            authorization_kubeconfig: self.authorization_kubeconfig,
            open_paths: self.authorization_always_allow_paths,
        }
    }
}

fn open_path(text: &str) -> Result<String, &'static str> {
    if text.strip_suffix('*').unwrap_or(text).contains('*') {
        return Err("only a trailing * is allowed");
    }
    Ok(format!("/{}", text.trim_start_matches('/')))
}

pub fn key_pair(cert: Option<PathBuf>, key: Option<PathBuf>) -> Option<KeyPairFiles> {
    cert.zip(key).map(|(cert, key)| KeyPairFiles { cert, key })
}

/// Parses `IP:PORT`, or an IP address that takes the default port.
pub fn socket_address(flag: &str, text: &str, default_port: u16) -> Result<SocketAddr> {
    let with_default = |_| text.parse().map(|ip| SocketAddr::new(ip, default_port));
    text.parse().or_else(with_default).with_context(|| format!("{flag} {text:?} is not IP or IP:PORT"))
}

/// Parses a network without host bits.
pub fn cidr(text: &str) -> Result<ipnet::IpNet, String> {
    match text.trim().parse::<ipnet::IpNet>() {
        Ok(cidr) if cidr == cidr.trunc() => Ok(cidr),
        Ok(cidr) => Err(format!("has bits set beyond its prefix: did you mean {}?", cidr.trunc())),
        Err(_) => Err("not a network such as 10.244.0.0/16".to_owned()),
    }
}
