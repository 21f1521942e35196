//! Examines what decides how many pods there may be: HPAs, PDBs and ResourceQuotas.

use coracle_api_meta::{ObjectExt as _, Quantity, Value};

use super::exam::{Exam, Fault};
use super::fields::{condition, is_ready, keys, listed, message, name, plain, selector};
use super::similar::nearest_labels;

pub fn autoscaler(exam: &mut Exam<'_>) {
    let scaler = exam.object;
    let spec = &exam.object["spec"];
    let target = exam.view.referent(&spec["scaleTargetRef"], exam.namespace(), name(&spec["scaleTargetRef"]));
    let found = exam.view.get(&target);
    let failed = condition(scaler, "AbleToScale", "False");
    exam.state(format!("wants {} replicas", scaler["status"]["desiredReplicas"]));
    exam.checked("its target, the requests that its metrics need, and its conditions");
    if failed.is_some() || matches!(found, Ok(None)) {
        let fault = Fault::new(format!("cannot scale its target {} (`scaleTargetRef`)", target.object));
        let fault = fault.details(failed.map(message));
        return exam.fault(if matches!(found, Ok(None)) { fault.because(target) } else { fault });
    }
    // A LimitRange may give the pods the requests that the template lacks.
    let is_doubtful = condition(scaler, "ScalingActive", "True").is_none();
    if let Some(fault) = found.ok().flatten().filter(|_| is_doubtful).and_then(|it| missing_request(spec, it)) {
        return exam.fault(fault);
    }
    if let Some(failed) = condition(scaler, "ScalingActive", "False") {
        let remedy = match failed.str_at(&["reason"]) {
            "ScalingDisabled" => Some("scale the workload to at least 1"),
            "FailedGetResourceMetric" => Some("check that the pods are ready and have metrics (`kubectl top pods`)"),
            "FailedGetPodsMetric" | "FailedGetObjectMetric" | "FailedGetExternalMetric" => {
                Some("install an adapter that serves this metric, or correct its name")
            }
            "AmbiguousSelector" => Some("keep one HorizontalPodAutoscaler for these pods"),
            _ => None,
        };
        return exam.fault(Fault::new("does not scale").details([message(failed)]).remedies(remedy).because(target));
    }
    if condition(scaler, "ScalingLimited", "True").is_some_and(|limit| limit["reason"] == "TooManyReplicas") {
        at_maximum(exam);
    } else if condition(scaler, "ScalingActive", "True").is_none() {
        exam.fault(Fault::new("has not been evaluated yet"));
    }
}

/// An HPA keeps its highest recommendation for some minutes, so it is still limited after the load has gone.
fn at_maximum(exam: &mut Exam<'_>) {
    let scaler = exam.object;
    let summary = format!("is at its maximum of {} replicas", scaler["spec"]["maxReplicas"]);
    let metrics = scaler["spec"]["metrics"].items().iter().map(|metric| &metric["resource"]);
    let is_low = |metric: &&Value| {
        let mut all = scaler["status"]["currentMetrics"].items().iter().map(|current| &current["resource"]);
        let current =
            all.find(|it| name(it) == name(metric)).and_then(|it| it["current"]["averageUtilization"].as_i64());
        current.is_some() && current <= metric["target"]["averageUtilization"].as_i64()
    };

    let (low, high): (Vec<&Value>, Vec<&Value>) = metrics.partition(is_low);
    match high.as_slice() {
        [] if !low.is_empty() => {
            exam.note(format!("{summary} until its stabilization window ends: the load has fallen"))
        }
        [only] if name(only) == "memory" => exam
            .fault(Fault::new(format!("{summary}, because of its memory target")).remedy(
                "raise the pods' memory request, or remove that metric: more replicas seldom lower memory use",
            )),
        _ => exam.fault(Fault::new(summary).remedy("raise `maxReplicas`")),
    }
}

/// Utilization is a share of the request, so every container needs one. A limit implies it.
fn missing_request(scaler: &Value, workload: &Value) -> Option<Fault> {
    let pod = &workload["spec"]["template"]["spec"];
    let metrics = scaler["metrics"].items().iter().map(|metric| &metric["resource"]);
    metrics.filter(|metric| metric["target"]["type"] == "Utilization").find_map(|metric| {
        let resource = name(metric);
        let lacks =
            |it: &&Value| ["requests", "limits"].iter().all(|field| it["resources"][*field].get(resource).is_none());
        let container = name(pod["containers"].items().iter().find(|it| lacks(it) && lacks(&pod))?);
        let fault = Fault::new(format!("does not scale: container {container} has no {resource} request"));
        Some(fault.remedy(format!("set `resources.requests.{resource}`, since utilization is a share of it")))
    })
}

pub fn budget(exam: &mut Exam<'_>) {
    let spec = &exam.object["spec"];
    let status = &exam.object["status"];
    exam.state(format!("allows {} disruptions", status["disruptionsAllowed"]));
    exam.checked("it selects pods, and lets a node be drained");
    let Some(all) = exam.list("pods", exam.namespace()) else { return };
    let labels = selector(&spec["selector"]);
    let pods: Vec<&Value> = all.iter().filter(|pod| labels.matches(pod.labels())).collect();
    if pods.is_empty() {
        let fault = Fault::new(format!("protects nothing: no pod has the labels {labels}"));
        return exam.fault(fault.details(nearest_labels(&labels, all).map(|(_, difference)| difference)));
    }
    if status["disruptionsAllowed"].as_i64() > Some(0) {
        return;
    }
    let fault = Fault::new("allows no disruption, so draining a node would wait");
    let setting =
        ["minAvailable", "maxUnavailable"].iter().find_map(|it| Some(format!("{it}: {}", plain(spec.get(*it)?))));
    exam.fault(match pods.iter().find(|pod| !is_ready(pod)) {
        Some(pod) => fault.because(exam.view.subject_of(pod)),
        None => fault
            .remedies(setting.map(|it| format!("relax `{it}`, or run more than {} replicas", pods.len())))
            .deliberate(),
    });
}

pub fn quota(exam: &mut Exam<'_>) {
    let status = &exam.object["status"];
    let amount =
        |field: &str, key: &str| Quantity::parse(status.str_at(&[field, key])).map_or(0, |it| it.milli_value());
    let full =
        keys(&status["hard"]).filter(|key| amount("hard", key) > 0 && amount("used", key) >= amount("hard", key));
    let full: Vec<String> = full.map(|key| format!("{key} ({})", status.str_at(&["hard", key]))).collect();
    exam.state("has room");
    exam.checked("no limit is reached");
    if !full.is_empty() {
        exam.fault(Fault::new(format!("is used up: {}", listed(full))).deliberate());
    }
}
