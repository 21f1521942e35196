//! `autoscale`.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Quantity, Value};
use coracle_json::json;

use crate::fields::{named, set_some};
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{SaveFlag, WriteFlags};

#[derive(Debug, Args)]
pub struct Options {
    /// The workload to scale, such as `deployment web`.
    what: Vec<String>,
    /// Name of the HorizontalPodAutoscaler [default: that of the workload].
    #[arg(long)]
    name: Option<String>,
    /// Lowest number of pods.
    #[arg(long)]
    min: Option<u32>,
    /// Highest number of pods.
    #[arg(long)]
    max: u32,
    /// Target CPU use per pod: a share of the request such as `70%`, or a quantity such as `500m`.
    #[arg(long, value_name = "TARGET", conflicts_with = "cpu_percent")]
    cpu: Option<String>,
    /// Target CPU use per pod, in percent of the request.
    #[arg(long, value_name = "PERCENT")]
    cpu_percent: Option<u32>,
    /// Target memory use per pod, such as `70%` or `200Mi`.
    #[arg(long, value_name = "TARGET")]
    memory: Option<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    save: SaveFlag,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let max = options.max;
    let min = options.min.unwrap_or(1);
    ensure!(max >= min.max(1), "--max=MAXPODS must be larger or equal to --min=MINPODS, max: {max}, min: {min}");
    if options.cpu_percent.is_some() {
        eprintln!(
            "Flag --cpu-percent has been deprecated, Use --cpu with percentage or resource quantity format (e.g., '70%' for utilization or '500m' for milliCPU)."
        );
    }
    let cpu = options.cpu.clone().or(options.cpu_percent.map(|percent| format!("{percent}%")));
    let metrics = [("cpu", "m", &cpu), ("memory", "Mi", &options.memory)].into_iter();
    let metrics = metrics
        .filter_map(|(name, unit, target)| Some(metric(name, unit, target.as_ref()?)))
        .collect::<Result<Vec<_>>>()?;
    let writer = options.write.writer("kubectl-autoscale")?.saving(&options.save);

    let create = async |target: Target| {
        let resource = &target.resource;
        let name = target.object.name();
        ensure!(resource.subresources.iter().any(|name| name == "scale"), "cannot autoscale a {}", resource.kind);
        let mut scaler = named("autoscaling/v2", "HorizontalPodAutoscaler", options.name.as_deref().unwrap_or(name));
        let reference = json!({"apiVersion": resource.api_version(), "kind": &resource.kind, "name": name});
        scaler["spec"] = json!({"scaleTargetRef": reference, "maxReplicas": max});
        set_some(&mut scaler["spec"], "minReplicas", json!(options.min));
        set_some(&mut scaler["spec"], "metrics", json!(&metrics));
        scaler["status"] = json!({"currentMetrics": null, "desiredReplicas": 0});
        writer.report(&writer.create_beside(session, &target, scaler).await?.object, "autoscaled")
    };
    options
        .selection
        .load(session, &options.what, Source::Manifest.into())
        .await?
        .require("autoscale")?
        .each(create)
        .await
}

/// A number without a unit gets `unit`.
fn metric(name: &str, unit: &str, text: &str) -> Result<Value> {
    let invalid = || format!("invalid {name} target {text:?}: expected a percentage such as 70% or a quantity");
    let target = match text.strip_suffix('%') {
        Some(percent) => {
            json!({"type": "Utilization", "averageUtilization": percent.parse::<u32>().ok().with_context(invalid)?})
        }
        None => {
            let quantity = if text.parse::<f64>().is_ok() { format!("{text}{unit}") } else { text.to_owned() };
            Quantity::parse(&quantity).ok().with_context(invalid)?;
            json!({"type": "AverageValue", "averageValue": quantity})
        }
    };
    Ok(json!({"type": "Resource", "resource": {"name": name, "target": target}}))
}
