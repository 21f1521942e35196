//! Examines workloads: either their pods cannot be created, or their pods are the cause.

use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};

use super::exam::{Exam, Fault, Reach};
use super::facts::View;
use super::fields::{arguments, condition, controller, has_ended, is_ready, label_map, listed, message, remedy_for};
use super::similar::nearest;
use super::units;

/// Further pods of a workload are only counted.
pub const PODS_MAX: usize = 20;
/// The summary of a workload whose pods the API server rejects.
pub const CANNOT_CREATE: &str = "cannot create pods";

const REJECTIONS: &[(&str, &str)] = &[
    ("exceeded quota", "raise that ResourceQuota, or lower the replicas or their requests"),
    ("must specify", "give each container the requests and limits that the quota counts, or add a LimitRange"),
    (
        "usage per container|usage per pod|limit to request ratio",
        "keep the resources within the namespace's LimitRange",
    ),
    ("must be less than or equal to", "set a limit beside the request: the LimitRange's default limit is lower"),
    ("serviceaccount", "create that ServiceAccount, or correct `serviceAccountName`"),
    ("podsecurity", "change the securityContext as listed, or the namespace's pod-security labels"),
    ("no priorityclass", "create that PriorityClass, or correct `priorityClassName`"),
    ("runtimeclass", "create that RuntimeClass, or correct `runtimeClassName`"),
    ("failed calling webhook", "repair the Service of that webhook, or delete its configuration"),
    ("denied", "change the pod template, or the policy that rejects it"),
];

fn count(object: &Value, field: &str) -> i64 {
    object["status"][field].as_i64().unwrap_or_default()
}

/// Returns the objects that the examined one controls, oldest first.
pub fn owned<'a>(exam: &mut Exam<'a>, resource: &str) -> Option<Vec<&'a Value>> {
    let all = exam.list(resource, exam.namespace())?;
    let uid = exam.object.uid();
    let mut objects: Vec<&Value> = all.iter().filter(|it| controller(it).is_some_and(|it| it["uid"] == uid)).collect();
    objects.sort_by_key(|object| object.meta_str("creationTimestamp"));
    Some(objects)
}

/// Returns a workload whose pods have these labels when it runs any, and their template.
pub fn with_labels<'a>(view: &View<'a>, namespace: &str, labels: &LabelSelector) -> Option<(&'a Value, &'a Value)> {
    let kinds = ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "cronjobs.batch", "jobs.batch"];
    kinds.iter().flat_map(|kind| view.peek(kind, namespace)).find_map(|workload| {
        let template = &workload["spec"].get("jobTemplate").unwrap_or(workload)["spec"]["template"];
        labels.matches(template.labels()).then_some((workload, template))
    })
}

/// Sorts pods so that those that tell most come first.
pub fn worst_first(pods: &mut [&Value]) {
    pods.sort_by_cached_key(|pod| {
        let statuses = pod["status"]["containerStatuses"].items().iter();
        let restarts: i64 = statuses.filter_map(|status| status["restartCount"].as_i64()).sum();
        (pod["status"]["phase"] == "Succeeded", pod.is_deleting(), is_ready(pod), -restarts)
    });
}

/// Makes the faults of pods those of the examined workload.
pub fn follow_pods(exam: &mut Exam<'_>, mut pods: Vec<&Value>, summary: &str) {
    worst_first(&mut pods);
    if pods.len() > PODS_MAX {
        exam.skipped(format!(
            "{} pods of {} that are no worse than the others",
            pods.len() - PODS_MAX,
            exam.object.name()
        ));
    }
    for pod in pods.into_iter().take(PODS_MAX) {
        let subject = exam.view.subject_of(pod);
        exam.link(&subject, "");
        exam.fault(Fault::new(summary).if_broken(subject, Reach::Object));
    }
}

fn check_observed(exam: &mut Exam<'_>) {
    if count(exam.object, "observedGeneration") < exam.object["metadata"]["generation"].as_i64().unwrap_or_default() {
        let fault = Fault::new("has a change that its controller has not seen yet");
        exam.fault(fault.remedy("wait a moment; if it stays, check that the controllers run"));
    }
}

fn scaled_to_zero(object: &Value) -> Fault {
    Fault::new("is scaled to 0 replicas")
        .remedy(format!("kubectl scale {} --replicas=1", arguments(object)))
        .deliberate()
}

pub fn deployment(exam: &mut Exam<'_>) {
    let deployment = exam.object;
    let wanted = deployment["spec"]["replicas"].as_i64().unwrap_or(1);
    let [all, updated, available] =
        ["replicas", "updatedReplicas", "availableReplicas"].map(|it| count(deployment, it));
    let is_complete = [all, updated, available] == [wanted; 3];
    exam.state(format!("is rolled out: {available} of {wanted} pods are available"));
    exam.checked("its rollout is complete");
    check_observed(exam);
    let is_paused = deployment["spec"]["paused"] == true;
    if is_paused {
        let fault = Fault::new("is paused").remedy(format!("kubectl rollout resume {}", arguments(deployment)));
        exam.fault(if updated < wanted { fault } else { fault.deliberate() });
    }
    if wanted == 0 {
        return exam.fault(scaled_to_zero(deployment));
    }
    let revision = |set: &&Value| {
        set.str_at(&["metadata", "annotations", "deployment.kubernetes.io/revision"]).parse::<i64>().ok()
    };
    let mut sets = owned(exam, "replicasets.apps").unwrap_or_default();
    sets.retain(|set| set["spec"]["replicas"] != 0);
    sets.sort_by_key(|set| std::cmp::Reverse(revision(set)));
    let pods = format!("pods: {wanted} wanted, {updated} new, {} old; {available} of these available", all - updated);
    let stalled = condition(deployment, "Progressing", "False").or(condition(deployment, "ReplicaFailure", "True"));
    let behind = Fault::new(format!("is not rolled out ({pods})")).details(stalled.map(message));
    for (index, set) in sets.iter().enumerate() {
        let subject = exam.view.subject_of(set);
        exam.link(&subject, "");
        exam.fault(match is_complete || is_paused {
            false if index == 0 => behind.clone().because(subject),
            false => behind.clone().if_broken(subject, Reach::Object),
            true => Fault::new("has pods in trouble").if_broken(subject, Reach::Object),
        });
    }
    if sets.is_empty() && !is_complete && !is_paused {
        exam.fault(behind);
    }
}

pub fn set(exam: &mut Exam<'_>) {
    let set = exam.object;
    let (wanted, ready) = match set.kind() {
        "DaemonSet" => (count(set, "desiredNumberScheduled"), count(set, "numberReady")),
        _ => (set["spec"]["replicas"].as_i64().unwrap_or(1), count(set, "readyReplicas")),
    };
    let summary = format!("has {ready} of {wanted} pods ready");
    exam.state(&summary);
    check_observed(exam);
    let pods = owned(exam, "pods").map(|mut pods| {
        // A pod that was evicted or is stopping has been replaced, unless the workload is short of pods.
        pods.retain(|pod| ready < wanted || !(pod.is_deleting() || has_ended(pod)));
        pods
    });
    let existing = pods.iter().flatten().filter(|pod| !has_ended(pod)).count();
    if ready < wanted && (existing as i64) < wanted {
        let rejected = cannot_create(exam);
        exam.result.faults.extend(rejected);
    }
    let is_explained =
        !exam.result.faults.is_empty() || pods.iter().flatten().any(|pod| !is_ready(pod) || pod.is_deleting());
    match set.kind() {
        "DaemonSet" => daemon_set(exam, wanted),
        _ if wanted == 0 => exam.fault(scaled_to_zero(set)),
        "StatefulSet" => outdated_pods(exam, pods.as_deref().unwrap_or_default()),
        _ => {}
    }
    follow_pods(exam, pods.unwrap_or_default(), &summary);
    if ready < wanted && !is_explained {
        exam.fault(Fault::new(summary));
    }
    if set.kind() == "StatefulSet" {
        governing_service(exam);
    }
}

/// Returns the API server's reason for rejecting the pods of the examined workload.
pub fn cannot_create(exam: &mut Exam<'_>) -> Option<Fault> {
    let recorded = condition(exam.object, "ReplicaFailure", "True").map(message);
    let last =
        exam.events().into_iter().rfind(|it| it["reason"] == "FailedCreate" || it["reason"] == "SuccessfulCreate");
    let failure = recorded.or_else(|| last.filter(|event| event["type"] == "Warning").map(message))?;
    let units =
        units::huge_requests(&exam.object["spec"]["template"]["spec"]).into_iter().filter(|_| failure.contains("cpu"));
    let fault = Fault::new(CANNOT_CREATE).remedies(units).remedies(remedy_for(&failure, REJECTIONS));
    Some(fault.details([failure]))
}

fn daemon_set(exam: &mut Exam<'_>, wanted: i64) {
    let set = exam.object;
    let nodes = exam.view.peek("nodes", "");
    let spec = &set["spec"]["template"]["spec"];
    let is_selected = |node: &&Value| spec.get("nodeSelector").is_none_or(|it| label_map(it).matches(node.labels()));
    let tolerates = |taint: &Value| {
        let is_automatic =
            taint.str_at(&["key"]).starts_with("node.kubernetes.io/") || taint["effect"] == "PreferNoSchedule";
        is_automatic
            || spec["tolerations"].items().iter().any(|it| it.get("key").is_none_or(|key| *key == taint["key"]))
    };
    let tainted = nodes.iter().filter(is_selected).filter_map(|node| {
        let taint = node["spec"]["taints"].items().iter().find(|taint| !tolerates(taint))?;
        Some(format!("{} ({})", node.name(), taint.str_at(&["key"])))
    });
    let tainted: Vec<String> = tainted.collect();
    if wanted == 0 && count(set, "observedGeneration") > 0 {
        let remedy = match spec.get("nodeSelector").filter(|_| !nodes.iter().any(|node| is_selected(&node))) {
            Some(labels) => Some(format!("label a node with {}, or change its nodeSelector", label_map(labels))),
            None if !tainted.is_empty() => Some(format!("tolerate the taints of {}", listed(tainted))),
            None => spec["affinity"].get("nodeAffinity").map(|_| "change its node affinity".to_owned()),
        };
        exam.fault(Fault::new("has no node to run on").remedies(remedy));
    } else if !tainted.is_empty() {
        exam.note(format!("does not run on nodes whose taints it does not tolerate: {}", listed(tainted)));
    }
    if set["spec"]["updateStrategy"]["type"] == "OnDelete" && count(set, "updatedNumberScheduled") < wanted {
        exam.fault(not_updated());
    }
}

fn not_updated() -> Fault {
    Fault::new("has pods with an old template, which its `updateStrategy` does not replace")
        .remedy("delete those pods, or use RollingUpdate without a partition")
        .deliberate()
}

fn outdated_pods(exam: &mut Exam<'_>, pods: &[&Value]) {
    let set = exam.object;
    let is_old =
        |pod: &&&Value| pod["metadata"]["labels"]["controller-revision-hash"] != set["status"]["updateRevision"];
    let strategy = &set["spec"]["updateStrategy"];
    let old = pods.iter().filter(is_old).collect::<Vec<_>>();
    if let Some(pod) = old.iter().find(|pod| !is_ready(pod) && !pod.is_deleting()) {
        let summary =
            format!("does not roll out: it waits for pod/{}, which has the old template, to be ready", pod.name());
        exam.fault(Fault::new(summary).remedy(format!("kubectl delete {}", arguments(pod))));
    } else if !old.is_empty() {
        let is_held = strategy["type"] == "OnDelete" || strategy["rollingUpdate"]["partition"].as_i64() > Some(0);
        let newest = pods.iter().find(|pod| !is_ready(pod)).map(|pod| exam.view.subject_of(pod));
        let rolling = Fault { cause: newest.map(|pod| (pod, Reach::Object)), ..Fault::new("is not rolled out") };
        exam.fault(if is_held { not_updated() } else { rolling });
    }
}

/// Some charts name a Service that they never create. That matters if a pod is not ready, or another Service was meant.
fn may_need_names(exam: &Exam<'_>, named: &str) -> bool {
    let set = exam.object;
    let is_meant = |service: &Value| {
        let selector = &service["spec"]["selector"];
        let selects = selector.is_object() && label_map(selector).matches(set["spec"]["template"].labels());
        service["spec"]["clusterIP"] == "None" && (selects || nearest(named, [service.name()]).is_some())
    };
    count(set, "readyReplicas") < set["spec"]["replicas"].as_i64().unwrap_or(1)
        || exam.view.peek("services", exam.namespace()).iter().any(is_meant)
}

fn governing_service(exam: &mut Exam<'_>) {
    let spec = &exam.object["spec"];
    let service = exam.neighbor("services", exam.object.str_at(&["spec", "serviceName"]));
    let fault = Fault::new(format!("gives its pods no DNS names, which need {} (`serviceName`)", service.object));
    match exam.view.get(&service) {
        _ if service.name.is_empty() => {}
        Ok(None) if may_need_names(exam, &service.name) => exam.fault(fault.because(service)),
        Ok(None) => exam.checked("its pods are ready without the Service that `serviceName` names"),
        Ok(Some(found)) if !label_map(&found["spec"]["selector"]).matches(spec["template"].labels()) => {
            exam.fault(fault.remedy(format!("make the selector of {} match the pods' labels", service.object)));
        }
        Ok(Some(found)) if found["spec"]["clusterIP"] != "None" => {
            exam.fault(fault.remedy(format!("create {} again with `clusterIP: None`", service.object)).deliberate());
        }
        Ok(Some(_)) => exam.checked("its Service is headless and selects its pods"),
        Err(reason) => exam.skipped(format!("{}: {reason}", service.object)),
    }
}
