//! `kubectl describe`: common kinds use kubectl's format, other kinds are printed field by field. Events come last.

mod core;
mod csr;
mod generic;
mod network;
mod other;
mod pod;
mod tabs;
mod text;
mod workloads;

use anyhow::Result;
use clap::Args;
use coracle_api_meta::{Gvr, LabelSelector, Value, object::ObjectExt as _};
use coracle_client::{DynamicApi, ListParams};
use jiff::Timestamp;

pub use self::other::rule_lines;
use self::text::Text;
pub use self::text::formatted_labels;
use crate::discovery::Resource;
use crate::errors::is_not_found;
use crate::events::last_seen;
use crate::listing::{CHUNK_OBJECTS, Listing};
use crate::selection::{Needs, Selection, Source};
use crate::session::Session;
use crate::target::Target;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to describe, such as `pod NAME` or `deploy/web`. The beginning of a name is enough.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Shows the Events [default: for a single object].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    show_events: Option<bool>,
    /// Objects in each request for a list; 0 for all.
    #[arg(long, value_name = "COUNT", default_value_t = CHUNK_OBJECTS)]
    chunk_size: u32,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let needs = Needs { source: Source::Server, implies_all: true, chunk: options.chunk_size };
    let mut found = options.selection.load(session, &options.what, needs).await?;
    let with_events = options.show_events.unwrap_or(found.targets.len() == 1 && found.failures.is_empty());
    if let [kind, prefix] = options.what.as_slice()
        && !kind.contains(['/', ','])
        && found.failures.0.iter().any(is_not_found)
    {
        let mut others = options.selection.load(session, &options.what[..1], needs).await?;
        others.targets.retain(|target| target.name().starts_with(prefix));
        found = if others.targets.is_empty() { found } else { others };
    }
    if found.is_empty() {
        session.report_no_resources(!options.selection.all_namespaces);
    }

    let reader = Reader { session, chunk: options.chunk_size };
    let mut separator = "";
    let print = async |target: Target| {
        print!(
            "{}{}",
            std::mem::replace(&mut separator, "\n\n"),
            describe(&reader, &target.resource, &target.object, with_events).await
        );
        Ok(())
    };
    found.each(print).await
}

/// Describes the pod template of a revision.
pub fn pod_template(template: &Value) -> String {
    let mut text = Text::new(Timestamp::now());
    pod::template(&mut text, template);
    text.unaligned()
}

struct Reader<'a> {
    session: &'a Session,
    chunk: u32,
}

/// Related objects that are shown with the described one.
#[derive(Debug, Default)]
struct Related {
    pods: Vec<Value>,
    /// The ReplicaSets of a Deployment.
    sets: Vec<Value>,
    /// The EndpointSlices of a Service, or of all Services that an Ingress may refer to.
    slices: Vec<Value>,
    services: Vec<Value>,
    quotas: Vec<Value>,
    limits: Vec<Value>,
    lease: Option<Value>,
}

async fn objects(reader: &Reader<'_>, gvr: (&str, &str, &str), namespace: &str, params: ListParams) -> Vec<Value> {
    let api = DynamicApi::namespaced(&reader.session.client, &Gvr::new(gvr.0, gvr.1, gvr.2), namespace);
    // Omit objects that the user is not allowed to list.
    let listing = Listing { chunk: reader.chunk, ..Listing::new(&params.label_selector, &params.field_selector) };
    listing.objects(&api).await.unwrap_or_default()
}

const PODS: (&str, &str, &str) = ("", "v1", "pods");

impl Related {
    async fn of(reader: &Reader<'_>, resource: &Resource, object: &Value) -> Self {
        let namespace = object.namespace();
        let mut related = Self::default();
        let selector = LabelSelector::from_value(object.at(&["spec", "selector"]).unwrap_or(&Value::Null));
        let selector = selector.map(|selector| selector.to_string()).unwrap_or_default();
        let selected = ListParams::default().labels(&selector);
        match resource.kind.as_str() {
            "ReplicaSet" | "StatefulSet" | "DaemonSet" => {
                related.pods = objects(reader, PODS, namespace, selected).await;
                related.pods.retain(|pod| is_controlled(pod, object));
            }
            "ReplicationController" => {
                related.pods = objects(reader, PODS, namespace, ListParams::default()).await;
                related.pods.retain(|pod| is_controlled(pod, object));
            }
            "Deployment" => {
                related.sets = objects(reader, ("apps", "v1", "replicasets"), namespace, selected).await;
                related.sets.retain(|set| is_controlled(set, object));
            }
            "Service" => {
                let of = ListParams::default().labels(&format!("kubernetes.io/service-name={}", object.name()));
                let slices = ("discovery.k8s.io", "v1", "endpointslices");
                related.slices = objects(reader, slices, namespace, of).await;
            }
            "Ingress" => {
                let slices = ("discovery.k8s.io", "v1", "endpointslices");
                related.slices = objects(reader, slices, namespace, ListParams::default()).await;
                related.services = objects(reader, ("", "v1", "services"), namespace, ListParams::default()).await;
            }
            "Namespace" => {
                let all = ListParams::default;
                related.quotas = objects(reader, ("", "v1", "resourcequotas"), object.name(), all()).await;
                related.limits = objects(reader, ("", "v1", "limitranges"), object.name(), all()).await;
            }
            "PersistentVolumeClaim" => {
                related.pods = objects(reader, PODS, namespace, ListParams::default()).await;
            }
            "Node" => {
                let of = ListParams::default().fields(&format!("spec.nodeName={}", object.name()));
                related.pods = objects(reader, PODS, "", of).await;
                let of = ListParams::default().fields(&format!("metadata.name={}", object.name()));
                let leases = ("coordination.k8s.io", "v1", "leases");
                related.lease = objects(reader, leases, "kube-node-lease", of).await.into_iter().next();
            }
            _ => {}
        }
        related
    }
}

fn is_controlled(object: &Value, owner: &Value) -> bool {
    let owners = object.at(&["metadata", "ownerReferences"]).and_then(Value::as_array);
    let controls =
        |value: &Value| value.get("controller") == Some(&Value::Bool(true)) && value.str_at(&["uid"]) == owner.uid();
    owners.into_iter().flatten().any(controls)
}

async fn describe(reader: &Reader<'_>, resource: &Resource, object: &Value, mut with_events: bool) -> String {
    let mut text = Text::new(Timestamp::now());
    let related = Related::of(reader, resource, object).await;
    match (resource.gvr.group.as_str(), resource.kind.as_str()) {
        ("", "Pod") => pod::describe(&mut text, object),
        ("apps", "Deployment") => workloads::deployment(&mut text, object, &related),
        ("apps", "ReplicaSet") | ("", "ReplicationController") => workloads::replicas(&mut text, object, &related),
        ("apps", "StatefulSet") => workloads::stateful_set(&mut text, object, &related),
        ("apps", "DaemonSet") => workloads::daemon_set(&mut text, object, &related),
        ("batch", "Job") => workloads::job(&mut text, object),
        ("batch", "CronJob") => workloads::cron_job(&mut text, object),
        ("autoscaling", "HorizontalPodAutoscaler") => workloads::autoscaler(&mut text, object),
        ("", "Service") => core::service(&mut text, object, &related),
        ("", "ConfigMap") => core::config_map(&mut text, object),
        ("", "ServiceAccount") => core::service_account(&mut text, object),
        ("", "PersistentVolumeClaim") => core::claim(&mut text, object, &related),
        ("", "PersistentVolume") => core::volume(&mut text, object),
        ("", "Node") => core::node(&mut text, object, &related),
        ("", kind @ ("Namespace" | "Secret" | "ResourceQuota")) => {
            with_events = false;
            match kind {
                "Namespace" => core::namespace(&mut text, object, &related),
                "Secret" => core::secret(&mut text, object),
                _ => core::quota(&mut text, object),
            }
        }
        ("", "LimitRange") => {
            with_events = false;
            other::limit_range(&mut text, object);
        }
        ("certificates.k8s.io", "CertificateSigningRequest") => csr::describe(&mut text, object),
        ("", "Endpoints") => other::endpoints(&mut text, object),
        ("scheduling.k8s.io", "PriorityClass") => other::priority_class(&mut text, object),
        ("storage.k8s.io", "StorageClass") => other::storage_class(&mut text, object),
        ("policy", "PodDisruptionBudget") => other::disruption_budget(&mut text, object),
        ("networking.k8s.io", "NetworkPolicy") => {
            with_events = false;
            network::policy(&mut text, object);
        }
        ("discovery.k8s.io", "EndpointSlice") => network::slice(&mut text, object),
        ("networking.k8s.io", "Ingress") => other::ingress(&mut text, object, &related),
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => {
            with_events = false;
            other::role(&mut text, object);
        }
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
            with_events = false;
            other::role_binding(&mut text, object);
        }
        _ => generic::describe(&mut text, object),
    }
    let events = if with_events { events(reader, resource, object).await } else { String::new() };
    if with_events && events.is_empty() {
        text.field(0, "Events", "<none>");
    }
    format!("{}{events}", text.finish())
}

/// Formats the events of an object; returns an empty string if there are none.
async fn events(reader: &Reader<'_>, resource: &Resource, object: &Value) -> String {
    let params = ListParams::default().fields(&format!(
        "involvedObject.name={},involvedObject.kind={}",
        object.name(),
        resource.kind
    ));
    let mut events = objects(reader, ("", "v1", "events"), object.namespace(), params).await;
    events.retain(
        |event| matches!(event.str_at(&["involvedObject", "uid"]), uid if uid.is_empty() || uid == object.uid() || resource.kind == "Node"),
    );
    let mut text = Text::new(Timestamp::now());
    if events.is_empty() {
        return String::new();
    }
    events.sort_by_key(last_seen);
    text.raw(0, "Events:");
    text.raw(0, "  Type\tReason\tAge\tFrom\tMessage");
    text.raw(1, "----\t------\t----\t----\t-------");
    for event in &events {
        let from = match event.str_at(&["source", "component"]) {
            "" => event.str_at(&["reportingComponent"]),
            component => component,
        };
        let kind = event.str_at(&["type"]);
        let reason = event.str_at(&["reason"]);
        let message = event.str_at(&["message"]);
        let message = match event.str_at(&["involvedObject", "fieldPath"]) {
            "" => message.trim().to_owned(),
            container => format!("{container}: {}", message.trim()),
        };
        text.raw(1, &format!("{kind}\t{reason}\t{}\t{from}\t{message}", event_age(event, text.now)));
    }
    text.finish()
}

/// Formats the age of an event: `4m13s` or `13s (x4 over 4m13s)`. Source: `DescribeEvents` of kubectl.
pub fn event_age(event: &Value, now: Timestamp) -> String {
    let first = match event.str_at(&["eventTime"]) {
        "" => age(event.str_at(&["firstTimestamp"]), now),
        time => age(time, now),
    };
    if let Some(series) = event.get("series").filter(|series| series.is_object()) {
        let count = series.get("count").and_then(Value::as_i64).unwrap_or_default();
        return format!("{} (x{count} over {first})", age(series.str_at(&["lastObservedTime"]), now));
    }
    let count = event.get("count").and_then(Value::as_i64).unwrap_or(1);
    if count > 1 { format!("{} (x{count} over {first})", age(event.str_at(&["lastTimestamp"]), now)) } else { first }
}

/// Formats the time elapsed since `time` in kubectl's short form.
pub fn age(time: &str, now: Timestamp) -> String {
    let Ok(time) = time.parse::<Timestamp>() else { return "<unknown>".to_owned() };
    short_duration(now.duration_since(time).as_secs())
}

fn short_duration(seconds: i64) -> String {
    match seconds {
        ..0 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 if seconds % 60 > 0 => format!("{}m{}s", seconds / 60, seconds % 60),
        120..10_800 => format!("{}m", seconds / 60),
        10_800..28_800 if seconds % 3600 >= 60 => format!("{}h{}m", seconds / 3600, seconds % 3600 / 60),
        10_800..172_800 => format!("{}h", seconds / 3600),
        172_800..691_200 if seconds % 86_400 >= 3600 => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3600),
        63_072_000.. => format!("{}y{}d", seconds / 31_536_000, seconds % 31_536_000 / 86_400).replace("y0d", "y"),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_ages() {
        let now: Timestamp = "2026-01-02T00:00:00Z".parse().expect("time");
        for (time, expected) in [
            ("2026-01-01T23:59:47Z", "13s"),
            ("2026-01-01T23:55:47Z", "4m13s"),
            ("2026-01-01T23:00:00Z", "60m"),
            ("2026-01-01T20:30:00Z", "3h30m"),
            ("2025-12-25T00:00:00Z", "8d"),
            ("", "<unknown>"),
        ] {
            assert_eq!(age(time, now), expected, "{time}");
        }
    }
}
