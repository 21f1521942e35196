//! Selection of the cluster, namespace and credentials.

mod credentials;
pub mod kubeconfig;
mod overrides;
mod transport;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, ClientConfig, Kubeconfig};

pub use self::overrides::{INVALID_CONFIGURATION, Overrides};
pub use self::transport::Unconfigured;

/// Up to the slash, it is the field manager of requests that name none.
pub const USER_AGENT: &str = concat!("kubectl/coracle-", env!("CARGO_PKG_VERSION"));

/// The flags that select a cluster and a namespace.
#[derive(Debug, Clone, Args)]
pub struct Flags {
    /// Kubeconfig file [default: $KUBECONFIG, ~/.kube/config, or that of --data-dir].
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use.
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Data directory of a local cluster, instead of a kubeconfig.
    #[arg(long, global = true, value_name = "DIR", conflicts_with = "kubeconfig")]
    pub data_dir: Option<PathBuf>,
    /// Namespace [default: the context's, or `default`].
    #[arg(long, short, global = true, value_name = "NAME", value_parser = namespace)]
    pub namespace: Option<String>,
}

/// A cluster and the namespace to work in.
pub struct Connection {
    /// Sends requests with the selected credentials.
    pub client: Client,
    /// What `client` was made from.
    pub config: ClientConfig,
    /// From the flag, or else the context, or else `default`.
    pub namespace: String,
    /// Whether the user specified the namespace, in which case no other may be used.
    pub explicit_namespace: bool,
}

impl Flags {
    /// Returns the files to load: that of `--kubeconfig`, that of `--data-dir`, or the default ones.
    pub fn kubeconfig_paths(&self) -> Vec<PathBuf> {
        match (&self.kubeconfig, &self.data_dir) {
            (Some(path), _) => vec![path.clone()],
            (None, Some(dir)) => vec![DataDir::new(dir).admin_kubeconfig()],
            (None, None) => Kubeconfig::default_paths(),
        }
    }
}

impl Connection {
    /// Loads the kubeconfig and prepares a client. It sends no request.
    pub fn open(flags: &Flags) -> Result<Self> {
        Self::open_with(flags, &Overrides::default())
    }

    pub(crate) fn open_with(flags: &Flags, overrides: &Overrides) -> Result<Self> {
        let settings = overrides.settings(flags)?;
        let config = settings.config.clone();
        Ok(Self::new(flags, Client::new(Arc::new(transport::Configured::new(settings)?), USER_AGENT), config))
    }

    pub(crate) fn new(flags: &Flags, client: Client, config: ClientConfig) -> Self {
        // An empty shell variable must not select all namespaces.
        let explicit = flags.namespace.as_deref().filter(|namespace| !namespace.is_empty());
        let namespace = explicit.or(config.namespace.as_deref()).unwrap_or("default").to_owned();
        Self { client, config, namespace, explicit_namespace: explicit.is_some() }
    }
}

/// Rejects what would change the meaning of a request's path.
fn namespace(text: &str) -> Result<String> {
    anyhow::ensure!(is_path_segment(text), "this cannot be the name of a namespace");
    Ok(text.to_owned())
}

pub fn is_path_segment(text: &str) -> bool {
    !text.contains(['/', '%', '?', '#']) && !matches!(text, "." | "..")
}
