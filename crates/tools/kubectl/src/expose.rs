//! `expose` and `autoscale`, which derive an object from a workload.

use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Quantity, Value};
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::generate::named;
use super::write::{TargetFlags, WriteFlags, items, pairs, set_some};
use crate::kubectl_error;

#[derive(Debug, Args)]
pub struct Options {
    /// The pod, Service or workload to expose, such as `deployment web`.
    #[arg(required = true)]
    what: Vec<String>,
    /// Name of the Service [default: that of the object].
    #[arg(long)]
    name: Option<String>,
    /// Port of the Service [default: the object's ports].
    #[arg(long)]
    port: Option<u16>,
    /// Name or number of the container's port [default: --port].
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol of the port [default: the object's, or TCP].
    #[arg(long, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: Option<String>,
    /// Type of the Service.
    #[arg(long = "type", value_parser = ["ClusterIP", "NodePort", "LoadBalancer"])]
    kind: Option<String>,
    /// Cluster IP, or `None` for a headless Service.
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// An address that the Service also accepts.
    #[arg(long, value_name = "IP")]
    external_ip: Option<String>,
    /// Labels of the Service [default: the object's].
    #[arg(long, short, value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Vec<String>,
    /// Labels of the pods [default: the object's selector].
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<String>,
    /// Session affinity.
    #[arg(long, value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Args)]
pub struct AutoscaleOptions {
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
    targets: TargetFlags,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let services = discovery.find("services")?;
    for target in TargetFlags::default().load(connection, &discovery, &options.what).await? {
        let service = options.service(&target.resource.kind, &target.object)?;
        let created = options.write.create(connection, services, service, ("kubectl-expose", kubectl_error)).await?;
        options.write.report(services, &created, "exposed")?;
    }
    Ok(ExitCode::SUCCESS)
}

impl Options {
    fn service(&self, kind: &str, object: &Value) -> Result<Value> {
        let own = &object["spec"];
        let selector = match kind {
            _ if !self.selector.is_empty() => pairs("--selector", &self.selector)?,
            "Pod" => object["metadata"]["labels"].clone(),
            "Service" | "ReplicationController" => own["selector"].clone(),
            "Deployment" | "ReplicaSet" if own["selector"].get("matchExpressions").is_none() => {
                own["selector"]["matchLabels"].clone()
            }
            "Deployment" | "ReplicaSet" => Value::Null,
            _ => bail!("error: cannot expose a {kind}"),
        };
        ensure!(selector.is_object(), "error: couldn't retrieve selectors via --selector flag or introspection");
        let mut spec = json!({"selector": selector});
        set_some(&mut spec, "ports", self.ports(own)?.into());
        set_some(&mut spec, "type", json!(&self.kind));
        set_some(&mut spec, "clusterIP", json!(&self.cluster_ip));
        set_some(&mut spec, "externalIPs", json!(self.external_ip.as_slice()));
        set_some(&mut spec, "sessionAffinity", json!(&self.session_affinity));
        let mut service = named("v1", "Service", self.name.as_deref().unwrap_or(object.name()));
        let labels = if self.labels.is_empty() {
            object["metadata"]["labels"].clone()
        } else {
            pairs("--labels", &self.labels)?
        };
        set_some(&mut service["metadata"], "labels", labels);
        service["spec"] = spec;
        service["status"] = json!({"loadBalancer": {}});
        Ok(service)
    }

    fn ports(&self, spec: &Value) -> Result<Vec<Value>> {
        let containers = items(&spec["containers"]).iter().chain(items(&spec["template"]["spec"]["containers"]));
        let declared = containers.flat_map(|container| items(&container["ports"])).chain(items(&spec["ports"]));
        let mut ports: Vec<(u64, &str)> = declared
            .filter_map(|port| {
                Some((port.get("containerPort").or(port.get("port"))?.as_u64()?, port["protocol"].as_str()?))
            })
            .collect();
        if let Some(port) = self.port.map(u64::from) {
            ports = vec![ports.iter().copied().find(|declared| declared.0 == port).unwrap_or((port, "TCP"))];
        }
        ensure!(
            !ports.is_empty() || self.cluster_ip.as_deref() == Some("None"),
            "error: couldn't find port via --port flag or introspection"
        );
        let target = self
            .target_port
            .as_ref()
            .map(|port| port.parse::<u16>().map_or_else(|_| json!(port), |number| json!(number)));
        let port = |(index, (port, protocol)): (usize, &(u64, &str))| {
            let protocol = self.protocol.as_deref().unwrap_or(protocol);
            let mut entry =
                json!({"port": port, "protocol": protocol, "targetPort": target.clone().unwrap_or(json!(port))});
            set_some(&mut entry, "name", json!((ports.len() > 1).then(|| format!("port-{}", index + 1))));
            entry
        };
        Ok(ports.iter().enumerate().map(port).collect())
    }
}

pub async fn autoscale(connection: &Connection, options: &AutoscaleOptions) -> Result<ExitCode> {
    let (max, min) = (options.max, options.min.unwrap_or(1));
    ensure!(max >= min.max(1), "error: --max=MAXPODS must be larger or equal to --min=MINPODS, max: {max}, min: {min}");
    let cpu = options.cpu.clone().or(options.cpu_percent.map(|percent| format!("{percent}%")));
    let metrics = [("cpu", "m", &cpu), ("memory", "Mi", &options.memory)].into_iter();
    let metrics = metrics
        .filter_map(|(name, unit, target)| Some(metric(name, unit, target.as_ref()?)))
        .collect::<Result<Vec<_>>>()?;
    let discovery = Discovery::load(&connection.client).await?;
    let scalers = discovery.find("horizontalpodautoscalers.v2.autoscaling")?;
    for target in options.targets.load(connection, &discovery, &options.what).await? {
        let (resource, name) = (target.resource, target.object.name());
        ensure!(
            resource.subresources.iter().any(|name| name == "scale"),
            "error: cannot autoscale a {}",
            resource.kind
        );
        let mut scaler = named("autoscaling/v2", "HorizontalPodAutoscaler", options.name.as_deref().unwrap_or(name));
        let reference = json!({"apiVersion": resource.api_version(), "kind": &resource.kind, "name": name});
        scaler["spec"] = json!({"scaleTargetRef": reference, "maxReplicas": max});
        set_some(&mut scaler["spec"], "minReplicas", json!(options.min));
        set_some(&mut scaler["spec"], "metrics", json!(&metrics));
        scaler["status"] = json!({"currentMetrics": null, "desiredReplicas": 0});
        let created = options.write.create(connection, scalers, scaler, ("kubectl-autoscale", kubectl_error)).await?;
        options.write.report(scalers, &created, "autoscaled")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// A number without a unit gets `unit`.
fn metric(name: &str, unit: &str, text: &str) -> Result<Value> {
    let invalid = || format!("error: invalid {name} target {text:?}: expected a percentage such as 70% or a quantity");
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
