//! Examines Jobs and CronJobs.

use coracle_api_meta::cron::Schedule;
use coracle_api_meta::{ObjectExt as _, Value};
use jiff::tz::TimeZone;

use super::exam::{Exam, Fault, RECENT_SECONDS, Reach};
use super::fields::{condition, has_ended, message, span, time};
use super::{references, workload};

/// How late a run may start before it counts as missed.
const LATE_SECONDS_MAX: i64 = 30;

fn suspended() -> Fault {
    Fault::new("is suspended").remedy("set `spec.suspend` to false").deliberate()
}

pub fn job(exam: &mut Exam<'_>) {
    let job = exam.object;
    let spec = &exam.object["spec"];
    if condition(job, "Complete", "True").or(condition(job, "SuccessCriteriaMet", "True")).is_some() {
        exam.checked("it has the condition Complete");
        return exam.state("has completed");
    }
    exam.state("is running");
    if spec["suspend"] == true {
        return exam.fault(suspended());
    }
    let listed = workload::owned(exam, "pods");
    let pods = listed.clone().unwrap_or_default();
    if let Some(failed) = condition(job, "Failed", "True").or(condition(job, "FailureTarget", "True")) {
        let fault = Fault::new(format!("has failed: {}", message(failed)));
        let last = pods.iter().rfind(|pod| pod["status"]["phase"] != "Succeeded").map(|pod| exam.view.subject_of(pod));
        last.iter().for_each(|pod| exam.link(pod, ""));
        return exam.fault(match last {
            _ if failed["reason"] == "DeadlineExceeded" => {
                fault.remedy(format!("raise `activeDeadlineSeconds` (now {})", spec["activeDeadlineSeconds"]))
            }
            Some(pod) => fault.because(pod),
            None if spec["template"]["spec"]["restartPolicy"] == "OnFailure" => {
                fault.remedy("its pods and logs are gone: run it with `restartPolicy: Never` to keep them")
            }
            None => fault,
        });
    }
    if spec["parallelism"] == 0 {
        return exam.fault(Fault::new("starts no pods: `parallelism` is 0").remedy("raise it").deliberate());
    }
    if listed.is_some() && pods.iter().all(|pod| has_ended(pod)) {
        let rejected = workload::cannot_create(exam);
        exam.result.faults.extend(rejected.or_else(|| pods.is_empty().then(|| Fault::new("has no pod yet"))));
    }
    workload::follow_pods(exam, pods, "has not completed");
}

pub fn cron_job(exam: &mut Exam<'_>) {
    let cron_job = exam.object;
    let spec = &exam.object["spec"];
    if spec["suspend"] == true {
        return exam.fault(suspended());
    }
    let jobs = workload::owned(exam, "jobs.batch").unwrap_or_default();
    let has_ended = |job: &&&Value| ["Complete", "Failed"].iter().any(|kind| condition(job, kind, "True").is_some());
    for job in jobs.last().into_iter().chain(jobs.iter().rfind(has_ended)) {
        let job = exam.view.subject_of(job);
        exam.link(&job, "");
        exam.fault(Fault::new("has trouble with its last Job").if_broken(job, Reach::Object));
    }
    let pod = &spec["jobTemplate"]["spec"]["template"]["spec"];
    let mut needs = references::check(exam, pod);
    // A PVC may wait for the first pod.
    needs.retain(|fault| !fault.is_conditional);
    exam.result.faults.extend(needs);
    let account = exam.neighbor("serviceaccounts", pod["serviceAccountName"].as_str().unwrap_or("default"));
    if matches!(exam.view.get(&account), Ok(None)) {
        exam.fault(Fault::new(format!("needs {} for its pods", account.object)).because(account));
    }
    if jobs.is_empty() && cron_job["status"].get("lastSuccessfulTime").is_none() {
        exam.skipped(format!("the image and command of cronjob/{}, which has no Job to show", cron_job.name()));
    }
    schedule(exam);
    exam.checked("its schedule, its last Job, and what its pods mount");
}

fn schedule(exam: &mut Exam<'_>) {
    let cron_job = exam.object;
    let spec = &exam.object["spec"];
    let now = exam.view.now();
    let zone = spec["timeZone"].as_str().and_then(|name| TimeZone::get(name).ok());
    let text = &spec["schedule"];
    let place = spec["timeZone"].as_str().unwrap_or("the control plane's time zone");
    exam.state(format!("runs on the schedule {text}, in {place}"));
    let Ok(schedule) = Schedule::parse(spec.str_at(&["schedule"])) else { return };
    let last = time(&cron_job["status"]["lastScheduleTime"]).or(time(&cron_job["metadata"]["creationTimestamp"]));
    let Some(due) = schedule.next(last.unwrap_or(now), zone.as_ref().unwrap_or(&TimeZone::UTC)) else {
        return exam.fault(Fault::new(format!("never runs: no date matches {text}")).remedy("correct `schedule`"));
    };
    // Without a zone the control plane's counts, which matters unless the schedule is the same in every hour.
    let is_hourly = spec.str_at(&["schedule"]).ends_with(" * * * *");
    let slack = if zone.is_some() || is_hourly { LATE_SECONDS_MAX } else { 14 * 3600 };
    let late = now.as_second() - due.as_second();
    let warnings = exam.warnings(RECENT_SECONDS);
    let fault = Fault::new(format!("has missed the run that was due {} ago", span(late))).details(warnings.clone());
    match cron_job["status"]["active"].items().first().filter(|_| spec["concurrencyPolicy"] == "Forbid") {
        _ if late <= slack => warnings.into_iter().for_each(|warning| exam.note(format!("has the warning {warning}"))),
        Some(active) => exam.fault(fault.remedy(format!(
            "job/{} still runs and `concurrencyPolicy` is Forbid: delete it, or set `activeDeadlineSeconds`",
            active.str_at(&["name"])
        ))),
        None => {
            let deadline = spec.get("startingDeadlineSeconds");
            exam.fault(fault.remedies(deadline.map(|it| format!("raise `startingDeadlineSeconds` (now {it})"))));
        }
    }
}
