//! A load generator for any Kubernetes API server: the same work against ours and upstream's, so that figures compare.
//!
//! [`api`] measures operations on objects, [`pods`] the way of a pod from POST to Running. Latency is taken at the
//! client; with the server's process id the CPU that the server spent is read from its clock and divided by the operations,
//! which is steadier than wall time on a shared machine. It never cleans up objects that it did not make.

pub mod api;
mod figures;
mod place;
pub mod pods;
mod process;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::{Args, Subcommand};
use coracle_client::{Client, Kubeconfig};
use place::Place;

/// What to measure.
#[derive(Debug, Subcommand)]
pub enum Bench {
    /// Creates, reads, lists, patches, applies, watches and deletes objects.
    Api(api::Options),
    /// Creates pods one after another and waits until a watcher sees each Running.
    Pods(pods::Options),
}

/// Where the server is.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Kubeconfig file [default: $KUBECONFIG or ~/.kube/config].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: the current one].
    #[arg(long)]
    context: Option<String>,
    /// Process id of the server on this machine, for CPU figures. May be given several times (etcd, for one).
    #[arg(long = "server-pid")]
    server_pids: Vec<u32>,
    /// Namespace to work in; made when missing, and then removed in the end.
    #[arg(long, default_value = "coracle-bench")]
    namespace: String,
}

impl Target {
    fn client(&self) -> Result<Client> {
        let path = self.kubeconfig.clone().unwrap_or_else(Kubeconfig::default_path);
        let kubeconfig = Kubeconfig::load(&path)?;
        let folder = path.parent().unwrap_or(Path::new("."));
        Ok(Client::connect(kubeconfig.client_config(self.context.as_deref(), folder)?, "coracle-bench")?)
    }
}

/// Runs one measurement and prints its figures. Whatever ends it, nothing of it stays on the server.
pub async fn run(bench: Bench) -> Result<()> {
    let target = match &bench {
        Bench::Api(options) => &options.target,
        Bench::Pods(options) => &options.target,
    };
    let client = target.client()?;
    let place = Place::take(&client, &target.namespace).await?;
    let measured = tokio::select! {
        measured = measure(bench, &client, &place) => measured,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    let left = tokio::select! {
        left = place.leave() => left,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted before everything was removed")),
    };
    measured.and(left)
}

async fn measure(bench: Bench, client: &Client, place: &Place) -> Result<()> {
    match bench {
        Bench::Api(options) => api::run(options, client, place).await,
        Bench::Pods(options) => pods::run(options, client).await,
    }
}
