//! `what-if`: schedules the pods of a manifest, or of a drained node, in a simulation.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_api_types::Object;
use coracle_client::{DynamicApi, Error, WriteParams};
use coracle_json::json;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::pod::node_name;
use coracle_plan_core::select::{compile_opt, matches};
use coracle_plan_scheduler::{ApiObject, Placement, Simulation};
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

use super::{Connection, Discovery, Flags, counted, snapshot};
use coracle_kubectl::kubectl_error;
use coracle_kubectl::manifest::{self, Document};

const PODS_MAX: u64 = 100_000;
const NODES_SHOWN_MAX: usize = 10;
/// The kinds that other objects of a manifest may need.
const PREREQUISITES: &[&str] =
    &["Namespace", "ServiceAccount", "PriorityClass", "CustomResourceDefinition", "LimitRange", "ResourceQuota"];

#[derive(Debug, Args)]
pub struct Options {
    /// Manifest that would be applied: a file, a directory, a URL, or `-` for standard input.
    #[arg(long = "filename", short = 'f', value_name = "FILE", required_unless_present = "drain")]
    files: Vec<PathBuf>,
    /// Node that would be drained.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    drain: Vec<String>,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: Flags,
}

/// What would become of the pods, by workload.
#[derive(Debug, Serialize)]
pub struct Forecast(BTreeMap<String, Outcome>);

/// What would become of the pods of one workload.
#[derive(Debug, Default, Serialize)]
struct Outcome {
    /// Pods by node.
    placed: BTreeMap<String, usize>,
    /// Pods by the scheduler's message.
    pending: BTreeMap<String, usize>,
    preempts: Vec<String>,
    notes: Vec<String>,
}

struct Scenario {
    objects: Vec<ApiObject>,
    simulation: Simulation,
    /// The pods to schedule, with the names of their workloads.
    pods: Vec<(String, Arc<Pod>)>,
    outcomes: BTreeMap<String, Outcome>,
    /// The manifest's objects of the kinds in [`PREREQUISITES`].
    created: Vec<Value>,
}

pub(super) async fn run(options: &Options) -> Result<()> {
    let connection = Connection::open(&options.connection)?;
    let documents = if options.files.is_empty() { Vec::new() } else { manifest::read(&options.files, false).await? };
    let forecast = what_if(&connection, documents, &options.drain)
        .await
        .map_err(|error| coracle_kubectl::explain_stopped(error, &options.connection))?;
    super::print(options.output.is_some(), &forecast, &forecast.to_string())
}

/// Schedules the pods that applying `documents` and draining some nodes would make. Changes nothing.
#[coracle_tasks::boxed]
pub async fn what_if(connection: &Connection, mut documents: Vec<Document>, drain: &[String]) -> Result<Forecast> {
    let discovery = Discovery::load(&connection.client).await?;
    let objects = snapshot::load(&connection.client).await.map_err(kubectl_error)?;
    let simulation = snapshot::simulation(&objects);
    let outcomes = BTreeMap::new();
    let mut scenario = Scenario { simulation, objects, pods: Vec::new(), outcomes, created: Vec::new() };
    for node in drain {
        scenario.drain(node)?;
    }
    // The order of a manifest does not matter to workloads, whose controllers retry.
    documents.sort_by_key(|document| !PREREQUISITES.contains(&document.object.kind()));
    for mut document in documents {
        if scenario.defines(&document.object) {
            continue;
        }
        let (resource, namespace) = document.resolve(&discovery, connection)?;
        let stand_in = scenario.stand_in(connection, &namespace);
        validate(&resource.api(&connection.client, stand_in), &document.object).await?;
        if resource.namespaced {
            document.object.set_meta("namespace", namespace);
        }
        scenario
            .apply(connection, &document.object)
            .await
            .with_context(|| format!("{} {}", resource.kind, document.object.name()))?;
    }
    Ok(Forecast(scenario.schedule()))
}

/// Fails if the server finds the object malformed. That it exists already, or that its namespace does not yet, is fine.
async fn validate(api: &DynamicApi, object: &Value) -> Result<()> {
    let params = WriteParams { dry_run: true, field_validation: "Strict".to_owned(), ..WriteParams::default() };
    // An existing Service holds its own addresses, and an exported object has a resource version.
    let mut object = object.clone();
    object.remove_meta("resourceVersion");
    object.remove_meta("namespace");
    match api.create(object.to_string().into_bytes(), &params).await {
        Err(Error::Api(status)) if status.code != 400 && (status.code != 422 || object.kind() == "Service") => Ok(()),
        created => created.map(drop).map_err(kubectl_error),
    }
}

fn workload_name(kind: &str, namespace: &str, name: &str) -> String {
    format!("{} {namespace}/{name}", kind.to_lowercase())
}

impl Scenario {
    fn existing_pods(&self, keep: impl Fn(&Pod) -> bool) -> Vec<Arc<Pod>> {
        let pods =
            self.objects.iter().filter_map(|object| if let ApiObject::Pod(pod) = object { Some(pod) } else { None });
        pods.filter(|pod| keep(pod)).cloned().collect()
    }

    fn find_created(&self, kind: &str, namespace: &str, name: &str) -> Option<&Value> {
        self.created.iter().find(|it| (it.kind(), it.namespace(), it.name()) == (kind, namespace, name))
    }

    /// Whether the manifest has the CRD of an object, which the server then may not know yet.
    fn defines(&self, object: &Value) -> bool {
        let group = object.api_version().split_once('/').map_or("", |(group, _)| group);
        self.created.iter().any(|it| it["spec"]["group"] == group && it["spec"]["names"]["kind"] == object.kind())
    }

    /// Returns the namespace for dry runs: an existing one instead of one that the manifest creates.
    fn stand_in<'a>(&self, connection: &'a Connection, namespace: &'a str) -> &'a str {
        let exists =
            |name: &str| self.objects.iter().any(|it| matches!(it, ApiObject::Namespace(it) if it.name() == name));
        match self.find_created("Namespace", "", namespace).is_some() && !exists(namespace) {
            true if exists(&connection.namespace) && connection.namespace != "kube-system" => &connection.namespace,
            true => "default",
            false => namespace,
        }
    }

    fn note(&mut self, workload: &str, note: String) {
        let notes = &mut self.outcomes.entry(workload.to_owned()).or_default().notes;
        notes.extend((!notes.contains(&note)).then_some(note));
    }

    fn drain(&mut self, name: &str) -> Result<()> {
        let node = self.objects.iter().find_map(|object| match object {
            ApiObject::Node(node) if node.name() == name => Some(node.clone()),
            _ => None,
        });
        let mut node = node.with_context(|| format!("there is no node {name:?}"))?;
        Arc::make_mut(&mut node).spec.get_or_insert_default().unschedulable = Some(true);
        self.simulation.set(&node.into());
        for mut pod in self.existing_pods(|pod| node_name(pod) == name && !pod.is_deleting()) {
            let owner = controller_of(&pod.metadata).cloned();
            if owner.as_ref().is_some_and(|owner| ["DaemonSet", "Node"].contains(&owner.kind.as_str())) {
                continue;
            }
            self.simulation.remove(&pod.clone().into());
            let Some(owner) = owner else {
                self.note(
                    &workload_name("Pod", pod.namespace(), pod.name()),
                    "would be lost, because no controller replaces it".to_owned(),
                );
                continue;
            };
            let workload = workload_name(&owner.kind, pod.namespace(), &owner.name);
            if let Some(budget) = self.exhausted_budget(&pod) {
                self.note(
                    &workload,
                    format!("PodDisruptionBudget {budget} allows no eviction now, so the drain would wait"),
                );
            }
            let replacement = Arc::make_mut(&mut pod);
            (replacement.spec.get_or_insert_default().node_name, replacement.status, replacement.metadata.uid) =
                (None, None, None);
            self.pods.push((workload, pod));
        }
        Ok(())
    }

    fn exhausted_budget(&self, pod: &Pod) -> Option<String> {
        self.objects.iter().find_map(|object| {
            let ApiObject::PodDisruptionBudget(budget) = object else { return None };
            let selector = compile_opt(budget.spec.as_ref()?.selector.as_ref());
            let applies = budget.namespace() == pod.namespace() && matches(&selector, pod.metadata.labels.as_ref());
            (applies && budget.to_value()["status"]["disruptionsAllowed"] == 0).then(|| budget.name().to_owned())
        })
    }

    async fn apply(&mut self, connection: &Connection, object: &Value) -> Result<()> {
        let kind = object.kind();
        let namespace = object.namespace();
        let name = object.name();
        let spec = if kind == "CronJob" { &object["spec"]["jobTemplate"]["spec"] } else { &object["spec"] };
        let template = if kind == "Pod" { object } else { &spec["template"] };
        if !template["spec"]["containers"].is_array() {
            let mut object = object.clone();
            if kind == "Namespace" {
                object["metadata"]["labels"]["kubernetes.io/metadata.name"] = name.into();
            }
            self.created.extend(PREREQUISITES.contains(&kind).then(|| object.clone()));
            if let Some(object) = ApiObject::from_value(&object)? {
                self.simulation.set(&object);
            }
            return Ok(());
        }
        let workload = workload_name(kind, namespace, name);
        self.outcomes.entry(workload.clone()).or_default();
        let selector = compile_opt(coracle_json::from_value(spec["selector"].clone()).ok().as_ref());
        let is_replaced = |pod: &Pod| match kind {
            "Pod" => pod.name() == name,
            _ => !selector.is_everything() && matches(&selector, pod.metadata.labels.as_ref()),
        };
        let replaced = self.existing_pods(|pod| pod.namespace() == namespace && is_replaced(pod));
        if !replaced.is_empty() {
            self.note(&workload, format!("replaces {}", counted(replaced.len(), "existing pod")));
        }
        self.pods.retain(|(_, pod)| pod.namespace() != namespace || !is_replaced(pod));
        replaced.into_iter().for_each(|pod| self.simulation.remove(&pod.into()));
        if spec.get("volumeClaimTemplates").is_some() {
            self.note(&workload, "volumeClaimTemplates are not considered".to_owned());
        }
        let pod = self.admitted(connection, &workload, namespace, template).await?;
        let pods = if kind == "DaemonSet" { self.daemon_pods(&pod)? } else { replicas(kind, spec, &pod)? };
        for (index, mut pod) in pods.into_iter().enumerate() {
            pod.metadata.name = Some(format!("{name}-{index}"));
            pod.metadata.uid = Some(format!("{workload}-{index}"));
            self.pods.push((workload.clone(), Arc::new(pod)));
        }
        Ok(())
    }

    /// Returns the pod with the defaults, priority and limits that a dry run on the server gives it.
    async fn admitted(
        &mut self,
        connection: &Connection,
        workload: &str,
        namespace: &str,
        template: &Value,
    ) -> Result<Value> {
        let stand_in = self.stand_in(connection, namespace);
        let metadata = json!({"generateName": "what-if-", "labels": &template["metadata"]["labels"]});
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": &template["spec"]});
        // The server does not know what the same manifest creates.
        let account = pod.str_at(&["spec", "serviceAccountName"]).to_owned();
        if self.find_created("ServiceAccount", namespace, &account).is_some() {
            pod["spec"]["serviceAccountName"] = "default".into();
        }
        let class = self.find_created("PriorityClass", "", pod.str_at(&["spec", "priorityClassName"])).cloned();
        if class.is_some() {
            pod["spec"]["priorityClassName"] = "".into();
        }
        let api = DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "pods"), stand_in);
        match api.create(pod.to_string().into_bytes(), &WriteParams { dry_run: true, ..WriteParams::default() }).await {
            Ok(admitted) => pod = coracle_json::from_slice(&admitted)?,
            Err(Error::Api(status)) if status.code != 400 => {
                let place = if stand_in == namespace { "today".to_owned() } else { format!("in namespace {stand_in}") };
                self.note(workload, format!("the API server would reject these pods {place}: {}", status.message));
            }
            Err(error) => return Err(kubectl_error(error)),
        }
        let is_limit = |it: &Value| it.namespace() == namespace && ["LimitRange", "ResourceQuota"].contains(&it.kind());
        if self.created.iter().any(is_limit) {
            self.note(workload, "the manifest's own LimitRanges and ResourceQuotas are not considered".to_owned());
        }
        if let Some(class) = class {
            pod["spec"]["priority"] = class["value"].clone();
            pod["spec"]["preemptionPolicy"] = class["preemptionPolicy"].clone();
        }
        pod.set_meta("namespace", namespace);
        Ok(pod)
    }

    /// Returns a pod for each node whose labels and taints allow one.
    fn daemon_pods(&self, template: &Value) -> Result<Vec<Pod>> {
        let explanation = self.simulation.explain(&Arc::new(Pod::from_value(template)?));
        let wanted = explanation
            .nodes
            .iter()
            .filter(|node| node.rejections.iter().all(|it| !["NodeAffinity", "TaintToleration"].contains(&it.plugin)));
        let on_node = |name: &str| {
            let mut pod = template.clone();
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
            pod["spec"]["affinity"]["nodeAffinity"] =
                json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            Ok(Pod::from_value(&pod)?)
        };
        wanted.map(|node| on_node(&node.name)).collect()
    }

    fn schedule(mut self) -> BTreeMap<String, Outcome> {
        self.pods.sort_by_key(|(_, pod)| std::cmp::Reverse(pod.spec.as_ref().and_then(|spec| spec.priority)));
        for (workload, pod) in self.pods {
            let outcome = self.outcomes.entry(workload).or_default();
            if !node_name(&pod).is_empty() {
                *outcome.placed.entry(node_name(&pod).to_owned()).or_default() += 1;
                self.simulation.set(&pod.into());
                continue;
            }
            match self.simulation.schedule(&pod) {
                Placement::Bound { node, victims } => {
                    *outcome.placed.entry(node).or_default() += 1;
                    outcome
                        .preempts
                        .extend(victims.iter().map(|victim| format!("{}/{}", victim.namespace(), victim.name())));
                }
                Placement::Unschedulable { message } => *outcome.pending.entry(message).or_default() += 1,
            }
        }
        self.outcomes
    }
}

fn replicas(kind: &str, spec: &Value, pod: &Value) -> Result<Vec<Pod>> {
    let number = |field: &str| spec[field].as_u64();
    let count = match kind {
        "Job" | "CronJob" => number("parallelism").unwrap_or(1).min(number("completions").unwrap_or(u64::MAX)),
        _ => number("replicas").unwrap_or(1),
    };
    ensure!(count <= PODS_MAX, "more than {PODS_MAX} pods");
    Ok(vec![Pod::from_value(pod)?; count as usize])
}

impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            writeln!(f, "No pod would be created or moved.")?;
        }
        for (workload, outcome) in &self.0 {
            writeln!(f, "{workload}")?;
            for (node, count) in outcome.placed.iter().take(NODES_SHOWN_MAX) {
                writeln!(f, "  {} on {node}", counted(*count, "pod"))?;
            }
            let rest: Vec<usize> = outcome.placed.values().skip(NODES_SHOWN_MAX).copied().collect();
            if !rest.is_empty() {
                writeln!(f, "  {} on {}", counted(rest.iter().sum(), "pod"), counted(rest.len(), "more node"))?;
            }
            for (message, count) in &outcome.pending {
                writeln!(f, "  {} would stay pending: {message}", counted(*count, "pod"))?;
            }
            outcome.preempts.iter().try_for_each(|victim| writeln!(f, "  would preempt {victim}"))?;
            outcome.notes.iter().try_for_each(|note| writeln!(f, "  {note}"))?;
        }
        Ok(())
    }
}
