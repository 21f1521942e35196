//! Fills a cluster with Deployments, then measures API latency and the cost of a rollout at that size.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, Patch, PatchParams, WriteParams};
use coracle_json::{Value, json};

use crate::load::{api, create_all, pod_spec, wait_for, watch};
use crate::stats::{HEADER, Stats};
use crate::{Target, process};

/// Source: the pods per node of upstream's load test.
const REPLICAS: usize = 30;
/// Deployments created before waiting for them, which bounds the scheduler's backlog.
const BATCH_DEPLOYMENTS: usize = 100;
/// Pause between the rounds of latency samples, so that they span several seconds of background work.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Options of the cluster benchmark.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Number of pods to fill the cluster to, in Deployments of 30. Those kept by an earlier run count.
    #[arg(long, default_value_t = 3000)]
    pods: usize,
    /// Replicas of the Deployment that is rolled out.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    rollout_pods: u32,
    /// Number of times that each API call is measured.
    #[arg(long, default_value_t = 500)]
    samples: usize,
    /// Image of the pods. They must become Ready, as any do on simulated nodes.
    #[arg(long, default_value = "pause")]
    image: String,
    /// Leaves the Deployments in the cluster, for a later run.
    #[arg(long)]
    pub(crate) keep: bool,
}

pub(crate) async fn run(options: Options, client: &Client) -> Result<()> {
    let deployments = api(client, "apps", "deployments", &options.target.namespace);
    fill(&options, &deployments).await.context("fill the cluster")?;
    roll_out(&options, &deployments).await.context("roll out a Deployment")?;
    latencies(&options, client).await.context("measure API calls")?;
    if let Some(bytes) = process::resident_bytes(&options.target.server_pids).filter(|bytes| *bytes > 0) {
        say!("server memory {} MiB", bytes >> 20);
    }
    Ok(())
}

fn deployment(name: &str, replicas: usize, image: &str) -> Value {
    let labels = json!({"app": "bench-fill", "name": name});
    let template = json!({"metadata": {"labels": &labels}, "spec": pod_spec(image)});
    json!({"metadata": {"name": name, "labels": &labels},
        "spec": {"replicas": replicas, "selector": {"matchLabels": &labels}, "template": template}})
}

fn is_rolled_out(deployment: &Value) -> bool {
    let status = &deployment["status"];
    let replicas = &deployment["spec"]["replicas"];
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && ["replicas", "updatedReplicas", "availableReplicas"].iter().all(|count| status[*count] == *replicas)
}

/// Runs `work`, and prints its rate and the server's CPU time for each of `pods`.
async fn report(options: &Options, name: &str, pods: usize, work: impl Future<Output = Result<()>>) -> Result<()> {
    let before = process::cpu_seconds(&options.target.server_pids)?;
    let begin = Instant::now();
    work.await?;
    let rate = pods as f64 / begin.elapsed().as_secs_f64();
    let cpu = process::cpu_seconds(&options.target.server_pids)?.zip(before);
    let cpu = cpu.map(|(after, before)| format!(", {:.3} cpu ms/pod", (after - before) * 1e3 / pods as f64));
    say!("{name} {pods} pods, {rate:.0} pods/s{}", cpu.unwrap_or_default());
    Ok(())
}

async fn fill(options: &Options, deployments: &DynamicApi) -> Result<()> {
    let present = deployments.list(&ListParams::default().labels("app=bench-fill,name!=bench-rollout")).await?.len();
    let missing: Vec<usize> = (present..options.pods.div_ceil(REPLICAS)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let work = async {
        for batch in missing.chunks(BATCH_DEPLOYMENTS) {
            let mut stream = watch(deployments, ListParams::default()).await?;
            let objects = batch.iter().map(|index| deployment(&format!("bench-{index}"), REPLICAS, &options.image));
            tokio::try_join!(create_all(deployments, objects), wait_for(&mut stream, batch.len(), is_rolled_out))?;
        }
        Ok(())
    };
    report(options, "fill", missing.len() * REPLICAS, work).await
}

async fn roll_out(options: &Options, deployments: &DynamicApi) -> Result<()> {
    let name = "bench-rollout";
    let replicas = options.rollout_pods as usize;
    let own = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut stream = watch(deployments, own).await?;
    create_all(deployments, std::iter::once(deployment(name, replicas, &options.image))).await?;
    wait_for(&mut stream, 1, is_rolled_out).await?;
    let work = async {
        let change = json!({"spec": {"template": {"metadata": {"annotations": {"bench": "changed"}}}}});
        deployments.patch(name, "", &Patch::Merge(change), &PatchParams::default()).await?;
        wait_for(&mut stream, 1, |deployment| deployment["metadata"]["generation"] != 1 && is_rolled_out(deployment))
            .await
    };
    report(options, "rollout", replicas, work).await?;
    Ok(deployments.delete(name, &DeleteParams::default()).await.map(drop)?)
}

async fn latencies(options: &Options, client: &Client) -> Result<()> {
    let pods = api(client, "", "pods", &options.target.namespace);
    let mut stats: [Stats; 4] = Default::default();
    let mut timed = async |operation: usize, request: &mut (dyn Future<Output = coracle_client::Result<_>> + Unpin)| {
        let begin = Instant::now();
        request.await?;
        stats[operation].add(begin.elapsed());
        stats[operation].wall += begin.elapsed();
        anyhow::Ok(())
    };
    let write = WriteParams::default();
    let patch = PatchParams::default();
    let delete = DeleteParams::default().grace(0);
    let label = Patch::Merge(json!({"metadata": {"labels": {"changed": "true"}}}));
    for index in 0..options.samples {
        let name = format!("bench-{}-{index}", std::process::id());
        let pod =
            json!({"metadata": {"name": &name, "labels": {"app": "bench-pods"}}, "spec": pod_spec(&options.image)});
        timed(0, &mut Box::pin(pods.create(pod.to_string().into_bytes(), &write))).await?;
        timed(1, &mut Box::pin(pods.get(&name))).await?;
        timed(2, &mut Box::pin(pods.patch(&name, "", &label, &patch))).await?;
        timed(3, &mut Box::pin(pods.delete(&name, &delete))).await?;
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    say!("{HEADER}");
    for (name, stats) in ["create pod", "get pod", "patch pod", "delete pod"].iter().zip(&mut stats) {
        say!("{}", stats.line(name));
    }
    Ok(())
}
