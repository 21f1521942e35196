//! The scheduler and the controller manager, of which one instance is active at a time.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_client::{Client, ServiceAccounts};
use coracle_controllers::{Clients, ClusterCa, NodeIpam};
use coracle_driver::LeaderElection;
use coracle_instance::Scope;
use coracle_pki::{Authority, TokenKey};

use super::{Connection, KeyPairFiles, SecurePort};
use crate::control_plane::leader;
use crate::control_plane::ports::Metrics;
use crate::options::files;

const MANAGER: &str = "kube-controller-manager";

/// Configuration of `coracle scheduler`.
#[derive(Debug, Clone)]
pub struct SchedulerConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// Serves health checks and metrics.
    pub secure_port: SecurePort,
    /// With `None`, this instance is always active.
    pub election: Option<LeaderElection>,
    /// The scheduler's profiles and extenders.
    pub settings: coracle_scheduler::Config,
}

/// Configuration of `coracle controller-manager`.
#[derive(Clone)]
pub struct ControllerManagerConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// Serves health checks and metrics.
    pub secure_port: SecurePort,
    /// With `None`, this instance is always active.
    pub election: Option<LeaderElection>,
    /// `None` publishes the kubeconfig's CA to pods.
    pub root_ca_file: Option<PathBuf>,
    /// The CA that signs CSRs. Without it they are not signed.
    pub signer: Option<KeyPairFiles>,
    /// The CAs of single signers.
    pub named_signers: Vec<NamedSigner>,
    /// The key that signs the tokens in ServiceAccount token Secrets.
    pub service_account_private_key_file: Option<PathBuf>,
    /// Runs each controller as a service account of its own.
    pub use_service_account_credentials: bool,
    /// How Nodes get their pod CIDRs.
    pub node_ipam: NodeIpam,
    /// Which controllers run, and how.
    pub settings: coracle_controllers::Settings,
    /// The Kubernetes version to act as. `None` follows the cluster's.
    pub emulated_version: Option<coracle_api_meta::KubeVersion>,
}

/// The CA of one signer of CSRs.
#[derive(Clone)]
pub struct NamedSigner {
    /// The `spec.signerName`.
    pub name: &'static str,
    /// How the flags of the files begin.
    pub flag_prefix: &'static str,
    /// The CA's certificate and key.
    pub files: KeyPairFiles,
}

pub(super) async fn start_scheduler(config: SchedulerConfig, scope: &Scope) -> Result<()> {
    let client = config.connection.connect("kube-scheduler")?;
    config.secure_port.serve(&client, Metrics::Scheduler(config.settings.clone()), scope).await?;
    let settings = config.settings;
    let scheduler = leader::run(config.election, client.clone(), scope.stop.clone(), move |term| {
        coracle_scheduler::start(settings.clone(), client.until(&term), term)
    });
    scope.run("scheduler", scheduler);
    Ok(())
}

pub(super) async fn start_controllers(config: ControllerManagerConfig, scope: &Scope) -> Result<()> {
    let connection = config.connection.load()?;
    let settings = controller_settings(&config, connection.ca_pem.as_deref())?;
    let client = Client::connect(connection.clone(), MANAGER).context("--kubeconfig")?;
    let accounts = config.use_service_account_credentials.then(|| ServiceAccounts::new(&client, &connection));
    let accounts = accounts.transpose()?;
    if accounts.is_none() {
        tracing::warn!(
            "without --use-service-account-credentials, the kubeconfig's user needs every controller's role"
        );
    }
    config.secure_port.serve(&client, Metrics::Controllers(MANAGER), scope).await?;
    let controllers = leader::run(config.election, client.clone(), scope.stop.clone(), move |term| {
        let manager = client.until(&term);
        let accounts = accounts.clone();
        let fence = term.clone();
        let own = manager.clone();
        let account = move |name: &str| match &accounts {
            Some(accounts) => accounts.client("kube-system", name, MANAGER).until(&fence),
            None => own.clone(),
        };
        coracle_controllers::start(settings.clone(), Clients { manager, account: Arc::new(account) }, term)
    });
    scope.run("controllers", controllers);
    Ok(())
}

/// Reads and checks the keys, which the controllers would otherwise skip without a message.
fn controller_settings(
    config: &ControllerManagerConfig,
    kubeconfig_ca: Option<&[u8]>,
) -> Result<coracle_controllers::Config> {
    config.node_ipam.validate()?;
    let mut settings = coracle_controllers::Config {
        node_ipam: config.node_ipam.clone(),
        settings: config.settings.clone(),
        emulated_version: config.emulated_version,
        ..Default::default()
    };
    settings.root_ca_pem = match &config.root_ca_file {
        Some(path) => super::certificates::read_ca_bundle("--root-ca-file", path)?,
        None => String::from_utf8_lossy(kubeconfig_ca.unwrap_or_default()).into_owned(),
    };
    if let Some(signer) = &config.signer {
        let ca = read_signer("--cluster-signing", signer)?;
        settings.signing_cert_pem = Some(ca.cert_pem);
        settings.ca_key_pem = ca.key_pem;
    }
    for signer in &config.named_signers {
        settings.signers.insert(signer.name.to_owned(), read_signer(signer.flag_prefix, &signer.files)?);
    }
    if let Some(path) = &config.service_account_private_key_file {
        let flag = "--service-account-private-key-file";
        settings.service_account_key_pem = files::read(flag, path)?;
        TokenKey::load(&settings.service_account_key_pem).with_context(|| format!("{flag} {}", path.display()))?;
    }
    Ok(settings)
}

fn read_signer(flag_prefix: &str, signer: &KeyPairFiles) -> Result<ClusterCa> {
    let cert_pem = files::read(&format!("{flag_prefix}-cert-file"), &signer.cert)?;
    let key_pem = files::read(&format!("{flag_prefix}-key-file"), &signer.key)?;

    let flags = format!("{flag_prefix}-cert-file and {flag_prefix}-key-file");
    let is_pair = coracle_pki::key_matches(&cert_pem, &key_pem).with_context(|| flags.clone())?;
    ensure!(is_pair, "{flags}: the key is not the certificate's");
    Authority::load(&cert_pem, &key_pem).context(flags)?;
    Ok(ClusterCa { cert_pem, key_pem, ..ClusterCa::default() })
}
