//! Defaults of group `batch`. Source: `pkg/apis/batch/v1/defaults.go`.

use coracle_api_meta::{Map, ObjectExt, Value};

use super::pod::template;
use crate::edit::{default_if_empty, default_struct, ensure_object, is_missing, items_mut, object_mut, set_default};

pub fn job(job: &mut Value) {
    default_struct(job, "status");
    if let Some(spec) = ensure_object(job, "spec") {
        job_spec(spec);
    }
    let labels = job.at(&["spec", "template", "metadata", "labels"]).filter(|labels| labels.is_object()).cloned();
    if let Some(labels) = labels
        && job.labels().is_none_or(Map::is_empty)
    {
        job.set_meta("labels", labels);
    }
}

/// Defaults that apply to Jobs but not to the job template of a CronJob.
fn job_spec(spec: &mut Value) {
    template(spec, "template");
    if is_missing(spec, "completions") && is_missing(spec, "parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);
    let limit = if is_missing(spec, "backoffLimitPerIndex") { 6 } else { i32::MAX };
    set_default(spec, "backoffLimit", limit);
    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    let replacement = if is_missing(spec, "podFailurePolicy") { "TerminatingOrFailed" } else { "Failed" };
    set_default(spec, "podReplacementPolicy", replacement);
    set_default(spec, "manualSelector", false);
    failure_policy(spec);
}

fn failure_policy(spec: &mut Value) {
    let Some(policy) = object_mut(spec, "podFailurePolicy") else { return };
    for rule in items_mut(policy, "rules") {
        items_mut(rule, "onPodConditions").for_each(|pattern| default_if_empty(pattern, "status", "True"));
    }
}

pub fn cron_job(job: &mut Value) {
    default_struct(job, "status");
    let Some(spec) = ensure_object(job, "spec") else { return };
    default_if_empty(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    let Some(template_spec) = ensure_object(spec, "jobTemplate") else { return };
    default_struct(template_spec, "metadata");
    if let Some(inner) = ensure_object(template_spec, "spec") {
        template(inner, "template");
        failure_policy(inner);
    }
}
