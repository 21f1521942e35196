//! A load generator for any Kubernetes API server, so that Coracle and upstream can be compared under the same
//! workload.
//!
//! [`api`] measures operations on objects, [`pods`] pod startup from POST to Running, [`scheduler`] bindings, and
//! [`cluster`] how costs grow with the number of pods. Latency is measured
//! at the client. Given the server's PID, CPU time per operation is also read from its CPU clock, which is more stable
//! than wall time on a shared machine. The benchmark never deletes objects that it did not create.

#[macro_use(say)]
extern crate coracle_tasks;

pub mod api;
pub mod cluster;
mod in_flight;
mod load;
mod namespace;
pub mod pods;
mod process;
pub mod scheduler;
mod stats;
#[cfg(test)]
mod tests;
mod workloads;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use clap::{Args, Subcommand};
use coracle_client::{Client, Kubeconfig};
use in_flight::TrackedWrites;
use namespace::BenchNamespace;
use tokio::signal::unix::{SignalKind, signal};

const USER_AGENT: &str = "coracle-bench";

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

impl Bench {
    fn target(&self) -> &Target {
        match self {
            Self::Api(options) => &options.target,
            Self::Pods(options) => &options.target,
            Self::Scheduler(options) => &options.target,
            Self::Cluster(options) => &options.target,
        }
    }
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
        Ok(Client::connect(kubeconfig.client_config(self.context.as_deref(), dir)?, USER_AGENT)?)
    }
}

/// Runs a benchmark and prints its results. Cleans up its objects however the run ends.
#[coracle_tasks::boxed(?Send)]
pub async fn run(bench: Bench) -> Result<()> {
    let client = bench.target().client()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let next_signal = async || {
        tokio::select! {
            _ = interrupt.recv() => "interrupted",
            _ = terminate.recv() => "terminated",
        }
    };
    run_until(bench, &client, next_signal).await
}

/// The first signal ends the measurement, and the next one the cleanup.
async fn run_until(bench: Bench, client: &Client, mut next_signal: impl AsyncFnMut() -> &'static str) -> Result<()> {
    let keep = matches!(&bench, Bench::Cluster(options) if options.keep);
    let has_cluster_objects = matches!(&bench, Bench::Scheduler(_));
    let bench_namespace = tokio::select! {
        biased;
        acquired = BenchNamespace::acquire(client, &bench.target().namespace) => acquired?,
        signal = next_signal() => bail!(signal),
    };
    let writes = Arc::new(TrackedWrites::new(client.transport().clone()));
    let tracked = Client::new(writes.clone(), USER_AGENT);
    let result = tokio::select! {
        result = measure(bench, &tracked, &bench_namespace) => result,
        signal = next_signal() => Err(anyhow!(signal)),
    };
    if keep {
        return result;
    }
    let clean_up = async {
        let drained = writes.drain().await;
        if has_cluster_objects {
            scheduler::clean_up(client).await?;
        }
        bench_namespace.clean_up().await.and(drained)
    };
    let cleanup = tokio::select! {
        cleanup = clean_up => cleanup,
        signal = next_signal() => Err(anyhow!("{signal} before cleanup finished")),
    };
    match (result, cleanup) {
        (Err(error), Err(cleanup)) => bail!("{error:#}; {cleanup:#}"),
        (result, cleanup) => result.and(cleanup),
    }
}

async fn measure(bench: Bench, client: &Client, bench_namespace: &BenchNamespace) -> Result<()> {
    match bench {
        Bench::Api(options) => api::run(options, client, bench_namespace).await,
        Bench::Pods(options) => pods::run(options, client).await,
        Bench::Scheduler(options) => scheduler::run(options, client).await,
        Bench::Cluster(options) => cluster::run(options, client).await,
    }
}
