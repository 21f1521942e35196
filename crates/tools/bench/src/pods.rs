//! Measures pod startup latency from POST to Running, as seen by a watch.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, WatchEvent, WatchStream, WriteParams};
use coracle_json::json;

use crate::stats::{HEADER, Stats};
use crate::{Target, process};

/// The run fails if a pod is not Running within this time.
const RUNNING_WAIT_MAX: Duration = Duration::from_secs(120);

/// Options of the pod startup benchmark.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Image to run; must already be on the node.
    #[arg(long)]
    image: String,
    /// Command of the container, split at spaces [default: the image's].
    #[arg(long)]
    command: Option<String>,
    /// Number of pods to start sequentially.
    #[arg(long, default_value_t = 50)]
    count: usize,
    /// Number of warm-up pods, which are not measured.
    #[arg(long, default_value_t = 3)]
    warm_up: usize,
}

/// Runs the benchmark and prints one result line.
pub(crate) async fn run(options: Options, client: &Client) -> Result<()> {
    let pods = DynamicApi::namespaced(client, &Gvr::new("", "v1", "pods"), &options.target.namespace);
    let page: Value = coracle_json::from_slice(&pods.list_page(&ListParams::default()).await?)?;
    let version = page.pointer("/metadata/resourceVersion").and_then(Value::as_str).unwrap_or_default();
    let params = ListParams { resource_version: version.to_owned(), ..ListParams::default() }.labels("app=bench-pods");
    let mut stream = pods.watch(&params).await?;
    let mut stats = Stats::default();
    let mut cpu = None;
    let mut begin = Instant::now();
    for index in 0..options.warm_up + options.count {
        if index == options.warm_up {
            cpu = process::cpu_seconds(&options.target.server_pids)?;
            begin = Instant::now();
        }
        let name = format!("bench-{}-{index}", std::process::id());
        let latency = start_one(&pods, &mut stream, &options, &name).await.with_context(|| format!("pod {name}"))?;
        if index >= options.warm_up {
            stats.add(latency);
        }
        pods.delete(&name, &DeleteParams::default().grace(0)).await?;
    }
    stats.wall = begin.elapsed();
    let after = process::cpu_seconds(&options.target.server_pids)?;
    stats.server_cpu = after.zip(cpu).map(|(after, before)| after - before);
    say!("{HEADER}\n{}", stats.line("pod to Running"));
    Ok(())
}

async fn start_one(pods: &DynamicApi, stream: &mut WatchStream, options: &Options, name: &str) -> Result<Duration> {
    let mut container = json!({"name": "main", "image": options.image, "imagePullPolicy": "IfNotPresent"});
    if let Some(command) = &options.command {
        container["command"] = command.split_whitespace().collect::<Vec<_>>().into();
    }
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "bench-pods"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    let start = Instant::now();
    pods.create(pod.to_string().into_bytes(), &WriteParams::default()).await?;
    // One deadline for all events, because a pod that is being retried produces an event every few seconds.
    let end = tokio::time::Instant::now() + RUNNING_WAIT_MAX;
    loop {
        match tokio::time::timeout_at(end, stream.next()).await.context("not Running in time")?? {
            Some(WatchEvent::Modified(bytes) | WatchEvent::Added(bytes)) => {
                let seen: Value = coracle_json::from_slice(&bytes)?;
                let is = |pointer, expected| seen.pointer(pointer).and_then(Value::as_str) == Some(expected);
                if is("/metadata/name", name) && is("/status/phase", "Running") {
                    return Ok(start.elapsed());
                }
                if is("/metadata/name", name) && is("/status/phase", "Failed") {
                    bail!("the pod failed");
                }
            }
            Some(_) => {}
            None => bail!("the watch ended"),
        }
    }
}
