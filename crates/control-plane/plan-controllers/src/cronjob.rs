//! CronJobs. Source: `pkg/controller/cronjob`.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::cron::Schedule;
use coracle_api_types::Object;
use coracle_plan_core::owner::{controller_ref, is_controlled_by};
use coracle_plan_core::time::{from_seconds, since};
use coracle_plan_core::{Action, EventKind, ObjectRef, Plan, Propagation, Report};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::job::{finished_condition, is_finished};

const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Delay added to each wakeup to allow for clock skew. Source: `nextScheduleDelta`.
const SCHEDULE_DELTA: Duration = Duration::from_millis(100);
/// Number of missed start times above which a warning is emitted.
const MISSED_MAX: i64 = 100;
/// After a smaller step back of the clock, no time is scheduled twice. A larger one is a correction, and waiting it out
/// could take years. cron(8) draws the line here too.
const CLOCK_CORRECTION_MIN: Duration = Duration::from_secs(3 * 60 * 60);

/// The state relevant to one CronJob.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The CronJob to plan for.
    pub cron_job: &'a CronJob,
    /// Jobs of the namespace.
    pub jobs: &'a [Arc<Job>],
}

/// Starts the Job that is due, as the concurrency policy allows, deletes old Jobs and updates the status.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let spec = &view.cron_job.spec;
    let mut updated = view.cron_job.clone();
    let jobs: Vec<&Arc<Job>> =
        view.jobs.iter().filter(|job| is_controlled_by(&job.metadata, view.cron_job.uid())).collect();
    update_active(&mut updated, &jobs, &mut plan);
    let has_news = updated.status != view.cron_job.status;

    let mut start = Plan::nothing();
    let mut scheduled = updated.clone();
    if !view.cron_job.is_deleting() && spec.suspend != Some(true) {
        schedule(view.cron_job, spec, &jobs, now, &mut scheduled, &mut start);
    }
    if has_news {
        // This write must not depend on a creation. The next plan finds the new Job, and records its time.
        plan.push(Action::update_status(&updated));
    } else if scheduled.status != updated.status {
        start.push(Action::update_status(&scheduled));
    }
    plan.join(start);
    delete_finished(view.cron_job, spec, &jobs, &mut plan);
    plan
}

/// Returns the time until the next run after a schedule change. Earlier times of the new schedule are not caught up.
#[must_use]
pub fn next_after_change(cron_job: &CronJob, now: Timestamp) -> Option<Duration> {
    let schedule = Schedule::parse(&cron_job.spec.schedule).ok()?;
    let next = next_start(cron_job, &schedule, &zone_of(&cron_job.spec).ok()?, now)?;
    Some(since(now, next) + SCHEDULE_DELTA)
}

/// Returns the last scheduled time, or else the creation time.
fn last_start(cron_job: &CronJob, now: Timestamp) -> Timestamp {
    let last = cron_job.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
    last.or(cron_job.metadata.creation_timestamp.as_ref()).map_or(now, |time| time.0)
}

/// Returns the next scheduled time.
fn next_start(cron_job: &CronJob, schedule: &Schedule, zone: &TimeZone, now: Timestamp) -> Option<Timestamp> {
    let last = last_start(cron_job, now);
    schedule.next(schedule.last(last, now, zone).unwrap_or(last), zone)
}

/// Estimates the number of start times since `earliest` from the interval between the first two. Source:
/// `mostRecentScheduleTime`.
fn missed(schedule: &Schedule, earliest: Timestamp, now: Timestamp, zone: &TimeZone) -> i64 {
    let first = schedule.next(earliest, zone).filter(|first| *first <= now);
    let Some((first, second)) = first.and_then(|first| Some((first, schedule.next(first, zone)?))) else { return 0 };
    (now.as_second() - first.as_second()) / (second.as_second() - first.as_second()).max(1) + 1
}

fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some(Job::API_VERSION.to_owned()),
        kind: Some(Job::KIND.to_owned()),
        namespace: Some(job.namespace().to_owned()),
        name: Some(job.name().to_owned()),
        uid: Some(job.uid().to_owned()),
        resource_version: Some(job.resource_version().to_owned()),
        field_path: None,
    }
}

/// Updates `status.active` and `status.lastSuccessfulTime`.
fn update_active(updated: &mut CronJob, jobs: &[&Arc<Job>], plan: &mut Plan) {
    let cron_job = updated.clone();
    let mut status = updated.status.clone().unwrap_or_default();
    let before = status.active.take().unwrap_or_default();
    let mut active = Vec::new();
    for existing in before {
        let job = jobs.iter().find(|job| Some(job.uid()) == existing.uid.as_deref());
        match job {
            Some(job) if !is_finished(job) => active.push(existing),
            Some(job) => {
                let condition = finished_condition(job).map(|condition| condition.type_.clone()).unwrap_or_default();
                let message = format!("Saw completed job: {}, condition: {condition}", job.name());
                plan.push(Action::event(&cron_job, EventKind::Normal, "SawCompletedJob", message));
            }
            None => {
                let name = existing.name.unwrap_or_default();
                let message = format!("Active job went missing: {name}");
                plan.push(Action::event(&cron_job, EventKind::Normal, "MissingJob", message));
            }
        }
    }
    for job in jobs.iter().filter(|job| !is_finished(job)) {
        if active.iter().any(|existing| existing.uid.as_deref() == Some(job.uid())) {
            continue;
        }
        // A Job that has been replaced stays out of the list, also while a finalizer holds it.
        if job.annotation(SCHEDULED).is_some() && !job.is_deleting() {
            active.push(reference(job));
        } else {
            // A manually created Job neither blocks scheduled ones nor is replaced by them.
            let message = format!("Saw a job that the controller did not create or forgot: {}", job.name());
            plan.push(Action::event(&cron_job, EventKind::Warning, "UnexpectedJob", message));
        }
    }
    status.active = Some(active).filter(|active| !active.is_empty());
    let done = jobs.iter().filter(|job| finished_condition(job).is_some_and(|condition| condition.type_ == "Complete"));
    let last = done.filter_map(|job| job.status.as_ref()?.completion_time.clone()).max();
    if last > status.last_successful_time {
        status.last_successful_time = last;
    }
    if status != cron_job.status.unwrap_or_default() {
        updated.status = Some(status);
    }
}

/// Deletes the oldest finished Jobs beyond the history limits.
fn delete_finished(cron_job: &CronJob, spec: &CronJobSpec, jobs: &[&Arc<Job>], plan: &mut Plan) {
    for (kind, limit) in [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)]
    {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { continue };
        let mut finished: Vec<&&Arc<Job>> = jobs
            .iter()
            .filter(|job| finished_condition(job).is_some_and(|condition| condition.type_ == kind))
            .collect();
        finished.sort_by_key(|job| {
            let started = job.status.as_ref().and_then(|status| status.start_time.clone());
            (started.is_none(), started, job.name().to_owned())
        });
        let excess = finished.len().saturating_sub(limit);
        let excess = finished.into_iter().take(excess).filter(|job| !job.is_deleting());
        plan.join(Plan::independent(excess.map(|job| delete(cron_job, job))));
    }
}

fn delete(cron_job: &CronJob, job: &Job) -> Action {
    let report = Report::new(
        ObjectRef::of(cron_job),
        ("SuccessfulDelete", "Deleted job {name}"),
        ("FailedDelete", "Deleted job: {error}"),
    );
    Action::delete(job).propagated(Propagation::Background).reported(report)
}

fn zone_of(spec: &CronJobSpec) -> Result<TimeZone, String> {
    let Some(name) = &spec.time_zone else { return Ok(TimeZone::UTC) };
    TimeZone::get(name).map_err(|error| format!("invalid timeZone: {name:?}: {error}"))
}

fn warn(cron_job: &CronJob, reason: &str, message: String) -> Action {
    Action::event(cron_job, EventKind::Warning, reason, message)
}

fn schedule(
    cron_job: &CronJob,
    spec: &CronJobSpec,
    jobs: &[&Arc<Job>],
    now: Timestamp,
    updated: &mut CronJob,
    plan: &mut Plan,
) {
    let zone = match zone_of(spec) {
        Ok(zone) => zone,
        Err(message) => return plan.push(warn(cron_job, "UnknownTimeZone", message)),
    };
    let schedule = match Schedule::parse(&spec.schedule) {
        Ok(schedule) => schedule,
        Err(error) => {
            let message = format!("unparseable schedule: {:?} : {error}", spec.schedule);
            return plan.push(warn(cron_job, "UnparseableSchedule", message));
        }
    };
    let last = last_start(cron_job, now);
    if since(now, last) >= CLOCK_CORRECTION_MIN {
        updated.status.get_or_insert_default().last_schedule_time = Some(coracle_plan_core::time::seconds(now));
        let message = format!("The clock was set back from {last} or later; scheduling continues from now");
        return plan.push(warn(cron_job, "ClockSetBack", message));
    }
    match next_start(cron_job, &schedule, &zone, now) {
        Some(next) => plan.requeue(since(now, next) + SCHEDULE_DELTA),
        None => {
            let message = format!("invalid schedule: {} : no date matches it", spec.schedule);
            plan.push(warn(cron_job, "InvalidSchedule", message));
        }
    }
    let deadline = spec.starting_deadline_seconds.map(from_seconds);
    let earliest = deadline.and_then(|deadline| now.checked_sub(deadline).ok()).map_or(last, |start| start.max(last));
    let Some(time) = schedule.last(earliest, now, &zone) else {
        if deadline.is_some()
            && let Some(missed) = schedule.last(last, now, &zone)
        {
            let missed = missed.strftime("%a, %d %b %Y %H:%M:%S UTC");
            plan.push(warn(cron_job, "MissSchedule", format!("Missed scheduled time to start a job: {missed}")));
        }
        return;
    };
    if missed(&schedule, earliest, now, &zone) > MISSED_MAX {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.push(warn(cron_job, "TooManyMissedTimes", message.to_owned()));
    }
    let name = format!("{}-{}", cron_job.name(), time.as_second() / 60);
    if jobs.iter().any(|job| job.name() == name) {
        updated.status.get_or_insert_default().last_schedule_time = Some(Time(time));
        return;
    }
    let listed = updated.status.clone().unwrap_or_default().active.unwrap_or_default();
    let is_listed = |job: &Job| listed.iter().any(|existing| existing.uid.as_deref() == Some(job.uid()));
    let active: Vec<&&Arc<Job>> = jobs.iter().filter(|job| is_listed(job)).collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            plan.push(Action::event(cron_job, EventKind::Normal, "JobAlreadyActive", message));
            return;
        }
        Some("Replace") => {
            plan.join(Plan::independent(active.iter().map(|job| delete(cron_job, job))));
            updated.status.get_or_insert_default().active = None;
        }
        _ => {}
    }
    create(cron_job, spec, &name, time, &zone, plan);
    updated.status.get_or_insert_default().last_schedule_time = Some(Time(time));
}

fn create(cron_job: &CronJob, spec: &CronJobSpec, name: &str, time: Timestamp, zone: &TimeZone, plan: &mut Plan) {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let zoned = time.to_zoned(zone.clone());
    let stamp = if zoned.offset() == Offset::UTC {
        time.to_string()
    } else {
        zoned.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    };
    annotations.insert(SCHEDULED.to_owned(), stamp);
    let job = Job {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(cron_job.namespace().to_owned()),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_ref(cron_job)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    };
    let report = Report::new(
        ObjectRef::of(cron_job),
        ("SuccessfulCreate", "Created job {name}"),
        ("FailedCreate", "Error creating job: {error}"),
    );
    let Action::Create { gvr, object, .. } = Action::create(&job) else { return };
    plan.because(format!("create job {name}"), format!("it was scheduled for {time}"));
    plan.push(Action::Create { gvr, object, report: Some(report), exists_is_fine: true });
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn warns_about_many_missed_times() {
        let plan_at = |now: &str| {
            let cron_job = json!({"metadata": {"name": "c", "namespace": "d", "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {}}}}});
            let cron_job: CronJob = coracle_json::from_value(cron_job).expect("cron job");
            plan(&View { cron_job: &cron_job, jobs: &[] }, now.parse().expect("time")).to_string()
        };
        assert!(!plan_at("2026-01-01T01:40:10Z").contains("TooManyMissedTimes"));
        assert!(plan_at("2026-01-01T01:41:10Z").contains("TooManyMissedTimes"));
    }

    #[test]
    fn a_corrected_clock_restarts_the_schedule_and_a_small_step_back_repeats_nothing() {
        let cron_job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "c"},
            "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {}}}},
            "status": {"lastScheduleTime": "2026-01-01T10:00:00Z"}});
        let cron_job = CronJob::from_value(&cron_job).expect("cron job");
        let plan_at = |now: &str| plan(&View { cron_job: &cron_job, jobs: &[] }, now.parse().expect("time"));
        assert_eq!(plan_at("2026-01-01T09:00:00Z").to_string(), "again after 3660.1s\n");
        let text = plan_at("2026-01-01T00:00:00Z").to_string();
        assert!(
            text.contains("ClockSetBack") && text.contains(r#""lastScheduleTime":"2026-01-01T00:00:00Z""#),
            "{text}"
        );
    }

    #[test]
    fn a_changed_interval_counts_from_the_last_job() {
        let cron_job = json!({"metadata": {"name": "c", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"schedule": "@every 1h", "jobTemplate": {"spec": {"template": {}}}}});
        let cron_job: CronJob = coracle_json::from_value(cron_job).expect("cron job");
        let wait = next_after_change(&cron_job, "2026-01-01T02:50:00Z".parse().expect("time")).expect("next time");
        assert_eq!(wait.as_secs(), 600);
    }

    #[test]
    fn manual_job_is_exempt_from_concurrency_policy() {
        for policy in ["Forbid", "Replace"] {
            let cron_job = json!({"metadata": {"name": "c", "namespace": "d", "uid": "1", "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"schedule": "* * * * *", "concurrencyPolicy": policy, "jobTemplate": {"spec": {"template": {}}}}});
            let cron_job: CronJob = coracle_json::from_value(cron_job).expect("cron job");
            let owner = controller_ref(&cron_job);
            let plan_with = |annotations: coracle_json::Value| {
                let job = json!({"metadata": {"name": "j", "namespace": "d", "uid": "2", "annotations": annotations,
                    "ownerReferences": [owner]}});
                let jobs: [Arc<Job>; 1] = [Arc::new(coracle_json::from_value(job).expect("job"))];
                let now = "2026-01-01T00:01:10Z".parse().expect("time");
                plan(&View { cron_job: &cron_job, jobs: &jobs }, now).to_string()
            };
            let text = plan_with(json!({"cronjob.kubernetes.io/instantiate": "manual"}));
            assert!(text.contains("create jobs") && !text.contains("delete jobs"), "{text}");
            let text = plan_with(json!({SCHEDULED: "2026-01-01T00:00:00Z"}));
            assert_eq!(
                (text.contains("create jobs"), text.contains("delete jobs")),
                (policy == "Replace", policy == "Replace")
            );
        }
    }

    #[test]
    fn a_job_that_is_being_deleted_does_not_become_active_again() {
        for (deleted, is_active) in [(None, true), (Some("2026-01-01T00:00:00Z"), false)] {
            let job = json!({"metadata": {"name": "j", "uid": "2", "deletionTimestamp": deleted,
                "annotations": {SCHEDULED: "2026-01-01T00:00:00Z"}}});
            let job: Arc<Job> = Arc::new(coracle_json::from_value(job).expect("job"));
            let mut cron_job = CronJob::default();

            update_active(&mut cron_job, &[&job], &mut Plan::nothing());
            assert_eq!(cron_job.status.and_then(|status| status.active).is_some(), is_active);
        }
    }

    #[test]
    fn a_replaced_job_leaves_the_active_list_before_it_is_gone() {
        let cron_job = json!({"spec": {"schedule": "0 * * * *", "concurrencyPolicy": "Replace", "jobTemplate": {}},
            "status": {"lastScheduleTime": "2026-01-01T00:00:00Z", "active": [{"name": "j", "uid": "2"}]}});
        let cron_job: CronJob = coracle_json::from_value(cron_job).expect("cron job");
        let job = Arc::new(coracle_json::from_value(json!({"metadata": {"name": "j", "uid": "2"}})).expect("job"));
        let now = "2026-01-01T01:00:01Z".parse().expect("time");
        let mut updated = cron_job.clone();

        schedule(&cron_job, &cron_job.spec, &[&job], now, &mut updated, &mut Plan::nothing());
        assert_eq!(updated.status.and_then(|status| status.active), None);
    }

    #[test]
    fn a_date_that_never_comes_is_reported() {
        let cron_job = json!({"spec": {"schedule": "59 23 31 2 *", "jobTemplate": {"spec": {"template": {}}}}});
        let cron_job = CronJob::from_value(&cron_job).expect("cron job");
        let plan = plan(&View { cron_job: &cron_job, jobs: &[] }, "2026-01-01T00:00:00Z".parse().expect("time"));
        assert!(plan.to_string().contains("InvalidSchedule"), "{plan}");
    }

    #[test]
    fn a_missing_job_leaves_the_status_whatever_becomes_of_the_next() {
        let cron_job = json!({"metadata": {"name": "c", "creationTimestamp": "2026-01-01T00:00:00Z"},
    "spec": {"schedule": "* * * * *", "jobTemplate": {}}, "status": {"active": [{"name": "old", "uid": "old"}]}});
        let cron_job: CronJob = coracle_json::from_value(cron_job).expect("cron job");
        let text =
            plan(&View { cron_job: &cron_job, jobs: &[] }, "2026-01-01T00:01:10Z".parse().expect("time")).to_string();
        assert!(text.contains("status {}\ncreate jobs"), "{text}");
    }
}
