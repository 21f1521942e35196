//! The scheduler and the controller manager, of which one instance is active at a time.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_client::{Client, ServiceAccounts};
use coracle_controllers::{Clients, NodeIpam};
use coracle_driver::LeaderElection;
use coracle_instance::Scope;
use coracle_pki::{Authority, TokenKey};

use super::{Connection, KeyPairFiles, SecurePort};
use crate::control_plane::leader;
use crate::options::files;
use crate::secure_port::Metrics;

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
    /// The CA that signs CSRs. Without it they are neither approved nor signed.
    pub signer: Option<KeyPairFiles>,
    /// The key that signs the tokens in ServiceAccount token Secrets.
    pub service_account_private_key_file: Option<PathBuf>,
    /// Runs each controller as a service account of its own.
    pub use_service_account_credentials: bool,
    /// How Nodes get their pod CIDRs.
    pub node_ipam: NodeIpam,
    /// How long a node may be silent before it is marked `Unknown`. `None` for the default.
    pub node_monitor_grace_period: Option<std::time::Duration>,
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
        let (manager, accounts, fence) = (client.until(&term), accounts.clone(), term.clone());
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
        node_monitor_grace_period: config.node_monitor_grace_period,
        ..Default::default()
    };
    settings.root_ca_pem = match &config.root_ca_file {
        Some(path) => super::certificates::read_ca_bundle("--root-ca-file", path)?,
        None => String::from_utf8_lossy(kubeconfig_ca.unwrap_or_default()).into_owned(),
    };
    if let Some(signer) = &config.signer {
        let cert = files::read("--cluster-signing-cert-file", &signer.cert)?;
        let key = files::read("--cluster-signing-key-file", &signer.key)?;
        let flags = "--cluster-signing-cert-file and --cluster-signing-key-file";
        ensure!(coracle_pki::key_matches(&cert, &key).context(flags)?, "{flags}: the key is not the certificate's");
        Authority::load(&cert, &key).context(flags)?;
        (settings.signing_cert_pem, settings.ca_key_pem) = (Some(cert), key);
    }
    if let Some(path) = &config.service_account_private_key_file {
        let flag = "--service-account-private-key-file";
        settings.service_account_key_pem = files::read(flag, path)?;
        TokenKey::load(&settings.service_account_key_pem).with_context(|| format!("{flag} {}", path.display()))?;
    }
    Ok(settings)
}
