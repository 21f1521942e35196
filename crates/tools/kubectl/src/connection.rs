//! Selection of the cluster, namespace and credentials.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, ClientConfig, Kubeconfig};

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
    #[arg(long, short, global = true, value_name = "NAME")]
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
        let kubeconfig = Kubeconfig::load_all(&flags.kubeconfig_paths())?;
        let config = kubeconfig.client_config(flags.context.as_deref(), Path::new("/"))?;
        let namespace = flags.namespace.clone().or_else(|| config.namespace.clone());
        Ok(Self {
            client: Client::connect(config.clone(), "coracle-kubectl").context("connect")?,
            config,
            namespace: namespace.unwrap_or_else(|| "default".to_owned()),
            explicit_namespace: flags.namespace.is_some(),
        })
    }
}
