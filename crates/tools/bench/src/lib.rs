//! A load generator for any Kubernetes API server, so that Coracle and upstream can be compared under the same
//! workload.
//!
//! [`api`] measures operations on objects, [`pods`] pod startup from POST to Running, [`scheduler`] bindings, and
//! [`cluster`] how costs grow with the number of pods. Latency is measured
//! at the client. Given the server's PID, CPU time per operation is also read from its CPU clock, which is more stable
//! than wall time on a shared machine. The benchmark never deletes objects that it did not create.

pub mod api;
pub mod cluster;
mod load;
mod namespace;
pub mod pods;
mod process;
pub mod scheduler;
mod stats;
mod workloads;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::{Args, Subcommand};
use coracle_client::{Client, Kubeconfig};
use namespace::BenchNamespace;

/// The benchmark to run.
#[derive(Debug, Subcommand)]
pub enum Bench {
    /// Creates, reads, lists, patches, applies, watches and deletes objects.
    Api(api::Options),
    /// Creates pods sequentially and measures the time until a watch reports each as Running.
    Pods(pods::Options),
    /// Creates pods with various constraints and measures how fast they are bound. Give the scheduler's PID as
    /// `--server-pid`.
    Scheduler(scheduler::Options),
    /// Fills the cluster with Deployments, then measures a rollout and the latency of API calls.
    Cluster(cluster::Options),
}

/// The server to benchmark.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Kubeconfig file [default: $KUBECONFIG or ~/.kube/config].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: the current context].
    #[arg(long)]
    context: Option<String>,
    /// PID of the server on this machine, to measure its CPU time. May be repeated, for example to include etcd.
    #[arg(long = "server-pid")]
    server_pids: Vec<u32>,
    /// Namespace to use. If missing, it is created and then deleted after the run.
    #[arg(long, default_value = "coracle-bench")]
    namespace: String,
}

impl Target {
    fn client(&self) -> Result<Client> {
        let path = self.kubeconfig.clone().unwrap_or_else(Kubeconfig::default_path);
        let kubeconfig = Kubeconfig::load(&path)?;
        let dir = path.parent().unwrap_or(Path::new("."));
        Ok(Client::connect(kubeconfig.client_config(self.context.as_deref(), dir)?, "coracle-bench")?)
    }
}

/// Runs a benchmark and prints its results. Cleans up its objects however the run ends.
#[coracle_tasks::boxed(?Send)]
pub async fn run(bench: Bench) -> Result<()> {
    let target = match &bench {
        Bench::Api(options) => &options.target,
        Bench::Pods(options) => &options.target,
        Bench::Scheduler(options) => &options.target,
        Bench::Cluster(options) => &options.target,
    };
    let keep = matches!(&bench, Bench::Cluster(options) if options.keep);
    let has_cluster_objects = matches!(&bench, Bench::Scheduler(_));
    let client = target.client()?;
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let bench_namespace = BenchNamespace::acquire(&client, &target.namespace).await?;
    let result = tokio::select! {
        result = measure(bench, &client, &bench_namespace) => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("terminated")),
    };
    if keep {
        return result;
    }
    let clean_up = async {
        if has_cluster_objects {
            scheduler::clean_up(&client).await?;
        }
        bench_namespace.clean_up().await
    };
    let cleanup = tokio::select! {
        cleanup = clean_up => cleanup,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted before cleanup finished")),
    };
    result.and(cleanup)
}

async fn measure(bench: Bench, client: &Client, bench_namespace: &BenchNamespace) -> Result<()> {
    match bench {
        Bench::Api(options) => api::run(options, client, bench_namespace).await,
        Bench::Pods(options) => pods::run(options, client).await,
        Bench::Scheduler(options) => scheduler::run(options, client).await,
        Bench::Cluster(options) => cluster::run(options, client).await,
    }
}
