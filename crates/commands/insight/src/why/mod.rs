//! `why`: follows an object to the cause of its trouble.
//!
//! The reasons are those of the scheduler's plugins, run on a copy of the cluster, and those that controllers and kubelets
//! have put into conditions and events. Only the remedies are written here.

mod others;
mod pending;
mod pod;
mod workload;

use std::fmt;

use anyhow::Result;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Client, ListParams};
use serde::Serialize;

use super::{Discovery, Resource};
use coracle_kubectl::items;
use coracle_kubectl::kubectl_error;

const CHAIN_LENGTH_MAX: usize = 8;

/// The chain from an object to the cause, which is last.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether nothing is wrong with the object.
    pub healthy: bool,
    /// Starts with the object that was asked about.
    pub chain: Vec<Finding>,
}

/// What is the matter with one object.
#[derive(Debug, Default, Serialize)]
pub struct Finding {
    /// Such as `pod/web-1`.
    pub object: String,
    /// Its state, in one line.
    pub summary: String,
    /// The evidence, one line each.
    pub details: Vec<String>,
    /// The smallest changes that would help.
    pub remedies: Vec<String>,
    #[serde(skip)]
    is_healthy: bool,
    /// The object that causes this.
    #[serde(skip)]
    cause: Option<Value>,
}

impl Finding {
    fn problem(summary: impl Into<String>) -> Self {
        Self { summary: summary.into(), ..Self::default() }
    }

    fn healthy(summary: impl Into<String>) -> Self {
        Self { is_healthy: true, ..Self::problem(summary) }
    }

    fn details(mut self, details: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(details.into_iter().filter(|detail| !detail.is_empty()));
        self
    }

    fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedies.push(remedy.into());
        self
    }

    fn because(self, cause: Option<Value>) -> Self {
        Self { cause, ..self }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, finding) in self.chain.iter().enumerate() {
            writeln!(f, "{}{} {}", if index == 0 { "" } else { "because " }, finding.object, finding.summary)?;
            finding.details.iter().flat_map(|detail| detail.lines()).try_for_each(|line| writeln!(f, "    {line}"))?;
        }
        let remedies = self.chain.iter().rev().map(|finding| &finding.remedies).find(|remedies| !remedies.is_empty());
        if let Some(remedies) = remedies {
            writeln!(f, "\nWhat would help:")?;
            remedies.iter().try_for_each(|remedy| writeln!(f, "  - {remedy}"))?;
        }
        Ok(())
    }
}

/// Reads the objects that the explanations need.
struct Reader<'a> {
    client: &'a Client,
    discovery: &'a Discovery,
}

fn typed(resource: &Resource, mut object: Value) -> Value {
    (object["apiVersion"], object["kind"]) = (resource.api_version().into(), resource.kind.as_str().into());
    object
}

impl Reader<'_> {
    /// `None` if the object is missing, or hidden from this user.
    async fn get(&self, resource: &str, namespace: &str, name: &str) -> Result<Option<Value>> {
        match self.discovery.find(resource)?.api(self.client, namespace).get(name).await {
            Ok(bytes) => Ok(Some(coracle_json::from_slice(&bytes)?)),
            Err(coracle_client::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
            Err(error) => Err(kubectl_error(error)),
        }
    }

    async fn list(&self, resource: &str, namespace: &str, params: ListParams) -> Result<Vec<Value>> {
        let resource = self.discovery.find(resource)?;
        let objects = resource.api(self.client, namespace).list(&params).await.map_err(kubectl_error)?;
        Ok(objects.into_iter().map(|object| typed(resource, object)).collect())
    }

    /// Returns the latest Warning event of each reason, oldest first, as `Reason: message`.
    async fn warnings(&self, object: &Value) -> Vec<String> {
        let own = ListParams::default().fields(&format!("involvedObject.uid={},type=Warning", object.uid()));
        let mut events = match self.list("events", object.namespace(), own).await {
            Ok(events) => events,
            Err(error) => return vec![format!("its events cannot be read: {error}")],
        };
        events.sort_by_key(|event| std::cmp::Reverse(event.resource_version().parse::<u64>().ok()));
        let mut reasons = std::collections::HashSet::new();
        events.retain(|event| reasons.insert(event.str_at(&["reason"]).to_owned()));
        events
            .iter()
            .rev()
            .map(|event| format!("{}: {}", event.str_at(&["reason"]), event.str_at(&["message"])))
            .collect()
    }
}

fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    items(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == kind && condition["status"] == status)
}

fn message(condition: &Value) -> String {
    condition.str_at(&["message"]).to_owned()
}

/// Returns the arguments that name an object for kubectl.
fn arguments(object: &Value) -> String {
    let namespace = if object.namespace().is_empty() { String::new() } else { format!(" -n {}", object.namespace()) };
    format!("{}/{}{namespace}", object.kind().to_lowercase(), object.name())
}

/// Explains the state of an object, as far as the client may read the cluster.
pub async fn explain(
    client: &Client,
    discovery: &Discovery,
    resource: &Resource,
    namespace: &str,
    name: &str,
) -> Result<Report> {
    let reader = Reader { client, discovery };
    let object = resource.api(client, namespace).get(name).await.map_err(kubectl_error)?;
    let (mut next, mut chain) = (Some(coracle_json::from_slice::<Value>(&object)?), Vec::<Finding>::new());
    while let Some(object) = next.take().filter(|_| chain.len() < CHAIN_LENGTH_MAX) {
        let mut finding = examine(&reader, &object).await?;
        finding.object = format!("{}/{}", object.kind().to_lowercase(), object.name());
        let is_new = chain.iter().all(|earlier| earlier.object != finding.object);
        if chain.is_empty() || is_new && !finding.is_healthy {
            next = finding.cause.take();
            chain.push(finding);
        }
    }
    Ok(Report { healthy: chain.iter().all(|finding| finding.is_healthy), chain })
}

async fn examine(reader: &Reader<'_>, object: &Value) -> Result<Finding> {
    let is_deleting = object["metadata"].get("deletionTimestamp").is_some();
    let group = object.gvk().map(|gvk| gvk.group).unwrap_or_default();
    match (group.as_str(), object.kind()) {
        ("", "Namespace") if is_deleting => others::namespace(reader, object).await,
        _ if is_deleting => others::deletion(reader, object).await,
        ("", "Pod") => pod::examine(reader, object).await,
        ("", "Node") => Ok(others::node(object)),
        ("", "Service") => others::service(reader, object).await,
        ("", "PersistentVolumeClaim") => others::claim(reader, object).await,
        ("autoscaling", "HorizontalPodAutoscaler") => Ok(others::autoscaler(object)),
        ("apps", "Deployment") => workload::deployment(reader, object).await,
        ("apps", "ReplicaSet" | "StatefulSet" | "DaemonSet") | ("", "ReplicationController") => {
            workload::set(reader, object).await
        }
        ("batch", "Job") => workload::job(reader, object).await,
        ("batch", "CronJob") => workload::cron_job(reader, object).await,
        _ => Ok(others::any(reader, object).await),
    }
}
