//! Finds the Jobs that a move would end: a Job counts an evicted pod as a failure, and one that has failed never runs again.

use anyhow::{Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::Client;
use coracle_json::Value;

use crate::api;
use crate::workload::User;

const INDEX_FAILURES_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";
/// Those of a container that SIGKILL or SIGTERM ends.
const EVICTED_EXIT_CODES: [u64; 2] = [137, 143];

/// Fails if a Job of the namespace would not replace the pods that a move evicts.
pub(crate) fn check(client: &Client, namespace: &str, users: &[User]) -> Result<()> {
    let is_evicted = |user: &&User| user.node().is_some() && !user.present.is_deleting();
    let evicted = Vec::from_iter(users.iter().filter(is_evicted).map(|user| &user.present));
    if evicted.iter().all(|pod| api::controller_of(pod) != Some("Job")) {
        return Ok(());
    }

    for job in api::list(client, "jobs.batch", namespace)? {
        ensure!(
            !would_fail(&job, &evicted),
            "Job {} would fail if its pod were evicted: wait until it has ended, or delete it",
            job.object_key()
        );
    }
    Ok(())
}

fn would_fail(job: &Value, evicted: &[&Value]) -> bool {
    let is_own =
        |pod: &&&Value| pod["metadata"]["ownerReferences"].items().iter().any(|owner| owner["uid"] == job.uid());
    let own = Vec::from_iter(evicted.iter().filter(is_own));
    if own.is_empty() {
        return false;
    }

    let spec = &job["spec"];
    let rule = spec["podFailurePolicy"]["rules"].items().iter().find(|rule| matches_eviction(rule));
    match rule.map(|rule| rule.str_at(&["action"])) {
        Some("Ignore") => return false,
        Some("FailJob" | "FailIndex") => return true,
        _ => {}
    }

    let of_index = |pod: &Value| pod.str_at(&["metadata", "annotations", INDEX_FAILURES_ANNOTATION]).parse::<u64>();
    let ends_index = |limit| own.iter().any(|pod| of_index(pod).unwrap_or_default() >= limit);
    let failures = job["status"]["failed"].as_u64().unwrap_or_default().saturating_add(own.len() as u64);
    spec["backoffLimit"].as_u64().is_some_and(|limit| failures > limit)
        || spec["backoffLimitPerIndex"].as_u64().is_some_and(ends_index)
}

fn matches_eviction(rule: &Value) -> bool {
    let codes = &rule["onExitCodes"];
    let is_listed = |code: &u64| codes["values"].items().iter().any(|value| value.as_u64() == Some(*code));
    match codes.str_at(&["operator"]) {
        "In" => EVICTED_EXIT_CODES.iter().any(is_listed),
        "NotIn" => !EVICTED_EXIT_CODES.iter().all(is_listed),
        _ => {
            rule["onPodConditions"].items().iter().any(|it| it["type"] == "DisruptionTarget" && it["status"] != "False")
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_job_must_be_able_to_replace_its_evicted_pods() {
        let pod = |owner| json!({"metadata": {"ownerReferences": [{"uid": owner}], "annotations": {INDEX_FAILURES_ANNOTATION: "1"}}});
        let on_eviction = |action| json!({"action": action, "onPodConditions": [{"type": "DisruptionTarget"}]});
        let unless_exit = |code| json!({"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [code]}});
        let with_rules = |limit, rules: &[Value]| json!({"backoffLimit": limit, "podFailurePolicy": {"rules": rules}});

        for (spec, failed, owners, expected) in [
            (json!({"backoffLimit": 0}), 0, &["job"][..], true),
            (json!({"backoffLimit": 0}), 1, &["other"], false),
            (json!({"backoffLimit": 1}), 0, &["job", "other"], false),
            (json!({"backoffLimit": 1}), 0, &["job", "job"], true),
            (json!({"backoffLimit": 6}), 6, &["job"], true),
            (json!({"backoffLimit": 99, "backoffLimitPerIndex": 1}), 1, &["job"], true),
            (json!({"backoffLimit": 99, "backoffLimitPerIndex": 2}), 1, &["job"], false),
            (with_rules(0, &[on_eviction("Ignore"), unless_exit(42)]), 0, &["job"], false),
            (with_rules(6, &[unless_exit(42), on_eviction("Ignore")]), 0, &["job"], true),
            (with_rules(6, &[on_eviction("FailJob")]), 0, &["job"], true),
        ] {
            let job = json!({"metadata": {"uid": "job"}, "spec": spec, "status": {"failed": failed}});
            let pods = Vec::from_iter(owners.iter().map(pod));
            assert_eq!(would_fail(&job, &Vec::from_iter(&pods)), expected, "{job} {owners:?}");
        }
    }
}
