//! Describers for workloads such as Deployments, ReplicaSets and Jobs.

use coracle_api_meta::{Value, object::ObjectExt as _};

use super::Related;
use super::pod::template;
use super::text::{Text, format_time, formatted_labels, is_true, list, number, or, scalar_at, selector};

fn template_of(object: &Value) -> &Value {
    object.at(&["spec", "template"]).unwrap_or(&Value::Null)
}

/// Writes the pod counts by phase.
fn pods_status(text: &mut Text, related: &Related) {
    let count = |phase: &str| related.pods.iter().filter(|pod| pod.str_at(&["status", "phase"]) == phase).count();
    let running = count("Running");
    let waiting = count("Pending");
    let succeeded = count("Succeeded");
    let failed = count("Failed");
    let status = format!("{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed");
    text.field(0, "Pods Status", status);
}

fn conditions(text: &mut Text, object: &Value) {
    let conditions = list(object, &["status", "conditions"]);
    if conditions.is_empty() {
        return;
    }
    text.raw(0, "Conditions:");
    text.raw(0, "  Type\tStatus\tReason");
    text.raw(1, "----\t------\t------");
    for value in conditions {
        let kind = value.str_at(&["type"]);
        let status = value.str_at(&["status"]);
        let reason = value.str_at(&["reason"]);
        text.raw(1, &format!("{kind} \t{status}\t{reason}"));
    }
}

pub fn deployment(text: &mut Text, object: &Value, related: &Related) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.field(0, "CreationTimestamp", format_time(object.meta_str("creationTimestamp")));
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.field(0, "Selector", selector(object));
    let status = |field: &str| number(object, &["status", field]);
    let replicas = format!(
        "{} desired | {} updated | {} total | {} available | {} unavailable",
        number(object, &["spec", "replicas"]),
        status("updatedReplicas"),
        status("replicas"),
        status("availableReplicas"),
        status("unavailableReplicas")
    );
    text.field(0, "Replicas", replicas);
    text.field(0, "StrategyType", object.str_at(&["spec", "strategy", "type"]));
    text.field(0, "MinReadySeconds", number(object, &["spec", "minReadySeconds"]).to_string());
    if let Some(rolling) = object.at(&["spec", "strategy", "rollingUpdate"]) {
        let unavailable = scalar_at(rolling, &["maxUnavailable"]);
        let surge = scalar_at(rolling, &["maxSurge"]);
        text.field(0, "RollingUpdateStrategy", format!("{unavailable} max unavailable, {surge} max surge"));
    }
    template(text, template_of(object));
    conditions(text, object);
    sets(text, object, related);
}

fn revision(object: &Value) -> u64 {
    let revision = object.str_at(&["metadata", "annotations", "deployment.kubernetes.io/revision"]);
    revision.parse().unwrap_or_default()
}

fn sets(text: &mut Text, object: &Value, related: &Related) {
    let (new, mut old): (Vec<&Value>, Vec<&Value>) =
        related.sets.iter().partition(|set| revision(set) == revision(object));
    if new.is_empty() && old.is_empty() {
        return;
    }
    old.sort_by_key(|set| (set.meta_str("creationTimestamp").to_owned(), set.name().to_owned()));
    let format_sets = |sets: &[&Value]| {
        let format_item = |set: &&Value| {
            let created = number(set, &["status", "replicas"]);
            let desired = number(set, &["spec", "replicas"]);
            format!("{} ({created}/{desired} replicas created)", set.name())
        };
        let all: Vec<String> = sets.iter().map(format_item).collect();
        or(&all.join(", "), "<none>").to_owned()
    };
    text.field(0, "OldReplicaSets", format_sets(&old));
    text.field(0, "NewReplicaSet", format_sets(&new));
}

/// Describes a ReplicaSet or ReplicationController.
pub fn replicas(text: &mut Text, object: &Value, related: &Related) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    let controller = object.kind() == "ReplicationController";
    let selects = if controller { formatted_labels(object.at(&["spec", "selector"])) } else { selector(object) };
    text.field(0, "Selector", selects);
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.controlled_by(object);
    let current = number(object, &["status", "replicas"]);
    let desired = number(object, &["spec", "replicas"]);
    text.field(0, "Replicas", format!("{current} current / {desired} desired"));
    pods_status(text, related);
    template(text, template_of(object));
    conditions(text, object);
}

pub fn stateful_set(text: &mut Text, object: &Value, related: &Related) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.field(0, "CreationTimestamp", format_time(object.meta_str("creationTimestamp")));
    text.field(0, "Selector", selector(object));
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.optional(0, "Service Name", object.str_at(&["spec", "serviceName"]));
    text.optional(0, "Pod Management Policy", object.str_at(&["spec", "podManagementPolicy"]));
    let desired = number(object, &["spec", "replicas"]);
    let total = number(object, &["status", "replicas"]);
    text.field(0, "Replicas", format!("{desired} desired | {total} total"));
    text.field(0, "Update Strategy", object.str_at(&["spec", "updateStrategy", "type"]));
    let partition = scalar_at(object, &["spec", "updateStrategy", "rollingUpdate", "partition"]);
    text.optional(1, "Partition", &partition);
    let unavailable = scalar_at(object, &["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"]);
    text.optional(1, "MaxUnavailable", &unavailable);
    if let Some(retention) = object.at(&["spec", "persistentVolumeClaimRetentionPolicy"]) {
        text.raw(0, "Persistent Volume Claim Retention Policy:");
        text.field(1, "WhenDeleted", retention.str_at(&["whenDeleted"]));
        text.field(1, "WhenScaled", retention.str_at(&["whenScaled"]));
    }
    pods_status(text, related);
    template(text, template_of(object));
    let claims = list(object, &["spec", "volumeClaimTemplates"]);
    if claims.is_empty() {
        return text.field(0, "Volume Claims", "<none>");
    }
    text.raw(0, "Volume Claims:");
    for claim in claims {
        text.field(1, "Name", claim.name());
        text.field(1, "StorageClass", claim.str_at(&["spec", "storageClassName"]));
        text.labels("  Labels", claim.labels());
        text.labels("  Annotations", claim.annotations());
        let capacity = claim.str_at(&["spec", "resources", "requests", "storage"]);
        text.field(1, "Capacity", or(capacity, "<default>"));
        let modes: Vec<String> =
            list(claim, &["spec", "accessModes"]).iter().map(|mode| scalar_at(mode, &[])).collect();
        text.field(1, "Access Modes", format!("[{}]", modes.join(" ")));
    }
}

pub fn daemon_set(text: &mut Text, object: &Value, related: &Related) {
    text.field(0, "Name", object.name());
    text.optional(0, "Namespace", object.namespace());
    text.field(0, "Selector", selector(object));
    text.field(0, "Node-Selector", formatted_labels(object.at(&["spec", "template", "spec", "nodeSelector"])));
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    for (title, field) in [
        ("Desired Number of Nodes Scheduled", "desiredNumberScheduled"),
        ("Current Number of Nodes Scheduled", "currentNumberScheduled"),
        ("Number of Nodes Scheduled with Up-to-date Pods", "updatedNumberScheduled"),
        ("Number of Nodes Scheduled with Available Pods", "numberAvailable"),
        ("Number of Nodes Misscheduled", "numberMisscheduled"),
    ] {
        text.raw(0, &format!("{title}: {}", number(object, &["status", field])));
    }
    pods_status(text, related);
    template(text, template_of(object));
}

pub fn job(text: &mut Text, object: &Value) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.field(0, "Selector", selector(object));
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.controlled_by(object);
    let spec = |field: &str| scalar_at(object, &["spec", field]);
    text.optional(0, "Parallelism", &spec("parallelism"));
    text.field(0, "Completions", or(&spec("completions"), "<unset>"));
    text.optional(0, "Completion Mode", &spec("completionMode"));
    text.optional(0, "Suspend", &spec("suspend"));
    text.optional(0, "Backoff Limit", &spec("backoffLimit"));
    text.optional(0, "TTL Seconds After Finished", &spec("ttlSecondsAfterFinished"));
    let (start, end) = (object.str_at(&["status", "startTime"]), object.str_at(&["status", "completionTime"]));
    text.time(0, "Start Time", start);
    text.time(0, "Completed At", end);
    if let (false, Ok(end)) = (start.is_empty(), end.parse()) {
        text.field(0, "Duration", super::age(start, end));
    }
    if !spec("activeDeadlineSeconds").is_empty() {
        text.field(0, "Active Deadline Seconds", format!("{}s", spec("activeDeadlineSeconds")));
    }
    let status = |field: &str| number(object, &["status", field]);
    let ready = match object.at(&["status", "ready"]) {
        Some(ready) => format!(" ({ready} Ready)"),
        None => String::new(),
    };
    let active = status("active");
    let succeeded = status("succeeded");
    let failed = status("failed");
    text.field(0, "Pods Statuses", format!("{active} Active{ready} / {succeeded} Succeeded / {failed} Failed"));
    if spec("completionMode") == "Indexed" {
        text.field(0, "Completed Indexes", or(object.str_at(&["status", "completedIndexes"]), "<none>"));
    }
    template(text, template_of(object));
}

pub fn cron_job(text: &mut Text, object: &Value) {
    text.head(object);
    let spec = |field: &str| scalar_at(object, &["spec", field]);
    text.field(0, "Schedule", spec("schedule"));
    text.field(0, "Concurrency Policy", spec("concurrencyPolicy"));
    text.field(0, "Suspend", if is_true(object.at(&["spec", "suspend"])) { "True" } else { "False" });
    text.field(0, "Time Zone", or(&spec("timeZone"), "<unset>"));
    text.field(0, "Successful Job History Limit", or(&spec("successfulJobsHistoryLimit"), "<unset>"));
    text.field(0, "Failed Job History Limit", or(&spec("failedJobsHistoryLimit"), "<unset>"));
    let unset_or_seconds =
        |seconds: String| if seconds.is_empty() { "<unset>".to_owned() } else { format!("{seconds}s") };
    text.field(0, "Starting Deadline Seconds", unset_or_seconds(spec("startingDeadlineSeconds")));
    let job = object.at(&["spec", "jobTemplate"]).unwrap_or(&Value::Null);
    let selects = if job.at(&["spec", "selector"]).is_some() { selector(job) } else { "<unset>".to_owned() };
    text.field(0, "Selector", selects);
    text.field(0, "Parallelism", or(&scalar_at(job, &["spec", "parallelism"]), "<unset>"));
    text.field(0, "Completions", or(&scalar_at(job, &["spec", "completions"]), "<unset>"));
    let deadline = scalar_at(job, &["spec", "activeDeadlineSeconds"]);
    if !deadline.is_empty() {
        text.field(0, "Active Deadline Seconds", format!("{deadline}s"));
    }
    template(text, template_of(job));
    match object.str_at(&["status", "lastScheduleTime"]) {
        "" => text.field(0, "Last Schedule Time", "<unset>"),
        time => text.field(0, "Last Schedule Time", format_time(time)),
    }
    let active: Vec<&str> = list(object, &["status", "active"]).iter().map(|job| job.str_at(&["name"])).collect();
    text.field(0, "Active Jobs", or(&active.join(", "), "<none>"));
}

pub fn autoscaler(text: &mut Text, object: &Value) {
    text.head(object);
    text.field(0, "CreationTimestamp", format_time(object.meta_str("creationTimestamp")));
    let kind = object.str_at(&["spec", "scaleTargetRef", "kind"]);
    text.field(0, "Reference", format!("{kind}/{}", object.str_at(&["spec", "scaleTargetRef", "name"])));
    text.field(0, "Metrics", "( current / target )");
    let current = list(object, &["status", "currentMetrics"]);
    for (index, metric) in list(object, &["spec", "metrics"]).into_iter().enumerate() {
        describe_metric(text, metric, current.get(index).copied().unwrap_or(&Value::Null));
    }
    text.field(0, "Min replicas", or(&scalar_at(object, &["spec", "minReplicas"]), "<unset>"));
    text.field(0, "Max replicas", scalar_at(object, &["spec", "maxReplicas"]));
    if object.at(&["spec", "behavior"]).is_some() {
        text.raw(0, "Behavior:");
        direction(text, "Scale Up", object.at(&["spec", "behavior", "scaleUp"]));
        direction(text, "Scale Down", object.at(&["spec", "behavior", "scaleDown"]));
    }
    let status = |field: &str| number(object, &["status", field]);
    let counts = format!("{} current / {} desired", status("currentReplicas"), status("desiredReplicas"));
    text.field(0, &format!("{kind} pods"), counts);
    let conditions = list(object, &["status", "conditions"]);
    if conditions.is_empty() {
        return;
    }
    text.raw(0, "Conditions:");
    text.raw(1, "Type\tStatus\tReason\tMessage");
    text.raw(1, "----\t------\t------\t-------");
    for value in conditions {
        let all = ["type", "status", "reason", "message"].map(|field| value.str_at(&[field]));
        text.raw(1, &all.join("\t"));
    }
}

fn describe_metric(text: &mut Text, metric: &Value, current: &Value) {
    let (source, field, subject) = match (metric.get("resource"), metric.get("containerResource")) {
        (Some(item), _) => (item, "resource", format!("resource {} on pods", item.str_at(&["name"]))),
        (None, Some(item)) => {
            let name = item.str_at(&["name"]);
            let container = item.str_at(&["container"]);
            (item, "containerResource", format!("resource {name} of container {container:?} on pods"))
        }
        _ => return text.raw(1, &format!("<unknown metric type {:?}>", metric.str_at(&["type"]))),
    };
    let now = |path: &[&str]| current.get(field).map(|item| scalar_at(item, path)).filter(|text| !text.is_empty());
    let unknown = || "<unknown>".to_owned();
    let target = scalar_at(source, &["target", "averageValue"]);
    if !target.is_empty() {
        let value = now(&["current", "averageValue"]).unwrap_or_else(unknown);
        return text.raw(1, &format!("{subject}:\t{value} / {target}"));
    }
    let value = match (now(&["current", "averageUtilization"]), now(&["current", "averageValue"])) {
        (Some(percent), Some(value)) => format!("{percent}% ({value})"),
        _ => unknown(),
    };
    let target = format!("{}%", scalar_at(source, &["target", "averageUtilization"]));
    text.raw(1, &format!("{subject}  (as a percentage of request):\t{value} / {target}"));
}

fn direction(text: &mut Text, title: &str, rules: Option<&Value>) {
    let Some(rules) = rules else { return };
    text.raw(1, &format!("{title}:"));
    if let Some(seconds) = rules.get("stabilizationWindowSeconds") {
        text.raw(2, &format!("Stabilization Window: {seconds} seconds"));
    }
    let policies = list(rules, &["policies"]);
    if policies.is_empty() {
        return;
    }
    text.raw(2, &format!("Select Policy: {}", or(rules.str_at(&["selectPolicy"]), "Max")));
    text.raw(2, "Policies:");
    for item in policies {
        let kind = item.str_at(&["type"]);
        let value = number(item, &["value"]);
        let period = number(item, &["periodSeconds"]);
        text.raw(3, &format!("- Type: {kind}\tValue: {value}\tPeriod: {period} seconds"));
    }
}
