//! Deletes finished Jobs after their TTL. Source: `pkg/controller/ttlafterfinished`.

use coracle_plan_core::time::{from_seconds, left};
use coracle_plan_core::{Action, Plan, Propagation};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;

use crate::job::finished_condition;

/// Deletes a finished Job once `ttlSecondsAfterFinished` has passed, and requeues until then.
#[must_use]
pub fn plan(job: &Job, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let ttl = job.spec.as_ref().and_then(|spec| spec.ttl_seconds_after_finished);
    let finished = finished_condition(job).and_then(|condition| condition.last_transition_time.as_ref());
    let (Some(ttl), Some(finished), None) = (ttl, finished, &job.metadata.deletion_timestamp) else { return plan };
    match left(finished.0, from_seconds(ttl.into()), now) {
        Some(left) => plan.requeue(left + std::time::Duration::from_millis(10)),
        None => {
            plan.because("delete the job", format!("it finished {ttl} s ago"));
            // Delete only this version, because the TTL may have just been extended.
            plan.push(Action::delete(job).propagated(Propagation::Foreground).unchanged(job));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_has_version_precondition() {
        let job = coracle_json::json!({"metadata": {"name": "j", "resourceVersion": "7"}, "spec": {"ttlSecondsAfterFinished": 1, "template": {}},
            "status": {"conditions": [{"type": "Complete", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
        let job: Job = coracle_json::from_value(job).expect("job");
        let plan = plan(&job, "2026-01-01T00:00:02Z".parse().expect("time"));
        assert!(matches!(plan.actions(), [Action::Delete { version: Some(version), .. }] if version == "7"));
    }
}
