//! Measures how fast a cluster's scheduler binds pods, from the first create to the last binding.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _};
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams};
use coracle_json::{Value, json};

use crate::load::{api, create_all, pod_spec, wait_for, watch};
use crate::workloads::{Workload, ZONE, bound_volume};
use crate::{Target, process};

const CHURN_INTERVAL: Duration = Duration::from_millis(10);
/// Below the default, so that the benchmark's pods preempt only each other.
const VICTIM_PRIORITY: i32 = -1_000_000;

/// Options of the scheduler benchmark.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Workloads to run, in order [default: all].
    #[arg(long, value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Number of pods of each workload.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Image of the pods. They need not start.
    #[arg(long, default_value = "pause")]
    image: String,
}

struct Run<'a> {
    options: &'a Options,
    client: &'a Client,
    pods: DynamicApi,
    /// The hostname labels of the nodes without taints.
    hosts: Vec<String>,
    /// Labels every object of this run.
    id: String,
}

/// Runs the workloads and prints a line for each.
pub(crate) async fn run(options: Options, client: &Client) -> Result<()> {
    let nodes = api(client, "", "nodes", "").list(&ListParams::default()).await.context("list nodes")?;
    let usable = nodes.iter().filter(|node| node["spec"]["taints"].as_array().is_none_or(Vec::is_empty));
    let hosts = usable.filter_map(|node| node["metadata"]["labels"]["kubernetes.io/hostname"].as_str()).map(Into::into);
    let pods = api(client, "", "pods", &options.target.namespace);
    let id = format!("bench-{}", std::process::id());
    let run = Run { options: &options, client, pods, hosts: hosts.collect(), id };
    ensure!(!run.hosts.is_empty(), "no node takes pods: start the cluster with `coracle up --simulated-nodes NUMBER`");
    say!("workload                    pods    pods/s  cpu ms/pod");
    let all = if options.workloads.is_empty() { Workload::value_variants() } else { &options.workloads };
    let has_zones = nodes.iter().any(|node| node["metadata"]["labels"].get(ZONE).is_some());
    for (index, workload) in all.iter().enumerate() {
        if !has_zones && matches!(workload, Workload::Spread | Workload::Affinity) {
            say!("{:<24}skipped: no node has the label {ZONE}", workload.name());
            continue;
        }
        run.measure(*workload, &format!("{}-{index}", run.id)).await.with_context(|| workload.name())?;
    }
    Ok(())
}

/// Deletes the objects of this run that are not in its namespace.
pub(crate) async fn clean_up(client: &Client) -> Result<()> {
    let own = ListParams::default().labels(&format!("app=bench-pods,run=bench-{}", std::process::id()));
    for api in [api(client, "", "persistentvolumes", ""), api(client, "scheduling.k8s.io", "priorityclasses", "")] {
        api.delete_collection(&DeleteParams::default(), &own).await.context("delete the benchmark objects")?;
    }
    Ok(())
}

impl Run<'_> {
    fn labels(&self, group: &str) -> Value {
        json!({"app": "bench-pods", "run": &self.id, "group": group})
    }

    fn pod(&self, workload: Workload, group: &str, index: usize) -> Value {
        let name = format!("{group}-{index}");
        let mut spec = pod_spec(&self.options.image);
        workload.constrain(&mut spec, &name, group, &self.hosts[index % self.hosts.len()]);
        json!({"metadata": {"name": name, "labels": self.labels(group)}, "spec": spec})
    }

    async fn measure(&self, workload: Workload, group: &str) -> Result<()> {
        let wanted = self.options.pods as usize;
        let count = match workload {
            Workload::AntiAffinity | Workload::NamespaceSelector => wanted.min(self.hosts.len()),
            Workload::Preemption => wanted.div_ceil(10).min(self.hosts.len()),
            _ => wanted,
        };
        self.prepare(workload, group, count).await?;
        let bound = ListParams::default().labels(&format!("group={group}")).fields("spec.nodeName!=");
        let mut stream = watch(&self.pods, bound).await?;
        let cpu_before = process::cpu_seconds(&self.options.target.server_pids)?;
        let begin = Instant::now();
        let create = create_all(&self.pods, (0..count).map(|index| self.pod(workload, group, index)));
        let scheduled = async { tokio::try_join!(create, wait_for(&mut stream, count, |_| true)).map(drop) };
        tokio::select! {
            result = scheduled => result?,
            result = self.churn(group), if workload == Workload::Churn => result?,
        }
        let rate = count as f64 / begin.elapsed().as_secs_f64();
        let cpu = process::cpu_seconds(&self.options.target.server_pids)?.zip(cpu_before);
        let cpu = cpu
            .map_or_else(|| "-".to_owned(), |(after, before)| format!("{:.4}", (after - before) * 1e3 / count as f64));
        say!("{:<24}{count:>8}{rate:>10.0}{cpu:>12}", workload.name());
        // Leaves the cluster as large as it was, for the next workload.
        let own = ListParams::default().labels(&format!("app=bench-pods,run={}", self.id));
        self.pods.delete_collection(&DeleteParams::default().grace(0), &own).await?;
        self.settle(group).await
    }

    /// Waits until the scheduler has caught up, which it shows by binding one more pod.
    async fn settle(&self, group: &str) -> Result<()> {
        let group = format!("{group}-last");
        let bound = ListParams::default().labels(&format!("group={group}")).fields("spec.nodeName!=");
        let mut stream = watch(&self.pods, bound).await?;
        create_all(&self.pods, std::iter::once(self.pod(Workload::Plain, &group, 0))).await?;
        wait_for(&mut stream, 1, |_| true).await
    }

    async fn prepare(&self, workload: Workload, group: &str, count: usize) -> Result<()> {
        let others = format!("{group}-other");
        let other_pods = |change: &dyn Fn(&mut Value)| -> Vec<Value> {
            let mut pods: Vec<Value> = (0..count).map(|index| self.pod(workload, &others, index)).collect();
            pods.iter_mut().for_each(|pod| change(&mut pod["spec"]));
            pods
        };
        let selected = ListParams::default().labels(&format!("group={others}"));
        match workload {
            Workload::Volumes => {
                let namespace = &self.options.target.namespace;
                let labels = self.labels(&others);
                let objects = |kind: usize| {
                    let labels = &labels;
                    (0..count)
                        .map(move |index| bound_volume(&format!("{group}-{index}"), namespace, labels)[kind].clone())
                };
                let claims = api(self.client, "", "persistentvolumeclaims", namespace);
                let mut stream = watch(&claims, selected).await?;
                create_all(&api(self.client, "", "persistentvolumes", ""), objects(0)).await?;
                create_all(&claims, objects(1)).await?;
                wait_for(&mut stream, count, |claim| claim["status"]["phase"] == "Bound").await
            }
            Workload::Preemption => {
                let class =
                    json!({"metadata": {"name": &others, "labels": self.labels(&others)}, "value": VICTIM_PRIORITY});
                create_all(&api(self.client, "scheduling.k8s.io", "priorityclasses", ""), std::iter::once(class))
                    .await?;
                let mut stream = watch(&self.pods, selected.fields("spec.nodeName!=")).await?;
                let victims = other_pods(&|spec| spec["priorityClassName"] = others.as_str().into());
                create_all(&self.pods, victims.into_iter()).await?;
                wait_for(&mut stream, count, |_| true).await
            }
            Workload::Backlog => {
                let mut stream = watch(&self.pods, selected).await?;
                let too_large = other_pods(&|spec| spec["containers"][0]["resources"]["requests"]["cpu"] = "1M".into());
                create_all(&self.pods, too_large.into_iter()).await?;
                wait_for(&mut stream, count, |pod| pod["status"]["conditions"].is_array()).await
            }
            _ => Ok(()),
        }
    }

    /// Creates and deletes pods until it is dropped or fails.
    async fn churn(&self, group: &str) -> Result<()> {
        let group = format!("{group}-other");
        for index in 0.. {
            create_all(&self.pods, std::iter::once(self.pod(Workload::Plain, &group, index))).await?;
            tokio::time::sleep(CHURN_INTERVAL).await;
            self.pods.delete(&format!("{group}-{index}"), &DeleteParams::default().grace(0)).await?;
        }
        Ok(())
    }
}
