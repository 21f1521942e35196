//! `expose`.

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::fields::{int_or_string, named, pairs, set_some};
use crate::manifest::Files;
use crate::patch::OverrideFlags;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{SaveFlag, WriteFlags};

/// A longer name of the exposed object is cut.
const NAME_CHARS_MAX: usize = 63;

#[derive(Debug, Args)]
pub struct Options {
    /// The pod, Service or workload to expose, such as `deployment web`.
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
    /// The address to ask of the load balancer.
    #[arg(long, value_name = "IP")]
    load_balancer_ip: Option<String>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    overrides: OverrideFlags,
    #[command(flatten)]
    save: SaveFlag,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let writer = options.write.writer("kubectl-expose")?.saving(&options.save);
    if writer.is_offline {
        session.discover_or_assume().await;
    }
    let expose = async |target: Target| {
        let service = options.overrides.apply(options.service(&target.resource.kind, &target.object)?)?;
        writer.report(&writer.create_beside(session, &target, service).await?.object, "exposed")
    };
    Selection::of(&options.files, "").load(session, &options.what, Source::Manifest.into()).await?.each(expose).await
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
            _ => bail!("cannot expose a {kind}"),
        };
        ensure!(selector.is_object(), "couldn't retrieve selectors via --selector flag or introspection");
        let mut spec = json!({"selector": selector});
        set_some(&mut spec, "ports", self.ports(own)?.into());
        set_some(&mut spec, "type", json!(&self.kind));
        set_some(&mut spec, "clusterIP", json!(&self.cluster_ip));
        set_some(&mut spec, "externalIPs", json!(self.external_ip.as_slice()));
        set_some(&mut spec, "sessionAffinity", json!(&self.session_affinity));
        set_some(&mut spec, "loadBalancerIP", json!(&self.load_balancer_ip));
        let name: String = object.name().chars().take(NAME_CHARS_MAX).collect();
        let mut service = named("v1", "Service", self.name.as_deref().unwrap_or(&name));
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
        let containers = spec["containers"].items().iter().chain(spec["template"]["spec"]["containers"].items());
        let declared = containers.flat_map(|container| container["ports"].items()).chain(spec["ports"].items());
        let mut ports: Vec<(u64, &str)> = declared
            .filter_map(|port| {
                Some((
                    port.get("containerPort").or(port.get("port"))?.as_u64()?,
                    port["protocol"].as_str().unwrap_or("TCP"),
                ))
            })
            .collect();
        if let Some(port) = self.port.map(u64::from) {
            ports.retain(|declared| declared.0 == port);
            ports.extend(ports.is_empty().then_some((port, "TCP")));
            ports.truncate(if self.protocol.is_some() { 1 } else { usize::MAX });
        }
        ensure!(
            !ports.is_empty() || self.cluster_ip.as_deref() == Some("None"),
            "couldn't find port via --port flag or introspection"
        );
        let target = self.target_port.as_deref().map(int_or_string);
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
