//! The Job, CronJob and TTL-after-finished controllers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::Change;
use coracle_driver::{Planned, Queue, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::pod_times::Since;
use coracle_plan_controllers::{cronjob, job, ttl};
use coracle_plan_core::Plan;
use coracle_plan_core::owner::controller_of;
use coracle_tasks::locked;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;

use crate::indexes::{claimable, controlled_by};
use crate::pod_times::PodTimesByOwner;
use crate::workloads::{adopters, owners_of};
use crate::{Context, Controller, retry};

pub fn start(context: &Context) {
    context.start(Controller::Job, start_jobs);
    context.start(Controller::Job, start_unowned_pods);
    context.start(Controller::CronJob, start_cron_jobs);
    context.start(Controller::TtlAfterFinished, start_ttl);
}

fn start_jobs(context: &Context) {
    let queue = Queue::new();
    queue.limit_retry_delay(retry::JOBS);
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.jobs, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let jobs = informers.jobs.clone();
        move |change| owners_of(change, "Job", |pod: &Pod| adopters(&jobs, pod))
    });
    let times = PodTimesByOwner::default();
    let records: Mutex<HashMap<ObjectKey, job::Failures>> = Mutex::default();
    let plan = move |request: &Request<ObjectKey>| {
        let known = informers.jobs.get_key(&request.key);
        let pods = match &known {
            Some(job) => claimable(&informers.pods, &**job),
            None => controlled_by(&informers.pods, &request.key.namespace, Job::KIND, &request.key.name),
        };
        // The Job must be at least as new as its pods. One that has appeared meanwhile is queued again.
        let current = known.and(informers.jobs.get_key(&request.key));
        let is_running = current.as_deref().is_some_and(|job| !job::is_finished(job));
        let pods = times.correct(request, is_running.then_some(Since::Finished), pods);
        let exists = |uid: &str| current.as_ref().is_some_and(|job| job.uid() == uid);
        let mut plan = job::plan_orphans(&pods, &request.key.name, exists);

        let mut failures = locked(&records).remove(&request.key).unwrap_or_default();
        let Some(current) = &current else { return plan };
        if is_running {
            failures.observe(current, &pods, request.now, request.steady);
        }
        plan.join(job::plan(&job::View { job: current, pods: &pods, failures: &failures }, request.now));
        if is_running {
            locked(&records).insert(request.key.clone(), failures);
        }
        plan
    };
    let name = "job-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::Job));
}

/// Frees the pods that have the tracking finalizer and no controller.
fn start_unowned_pods(context: &Context) {
    let queue = Queue::new();
    queue.limit_retry_delay(retry::JOBS);
    let pods = context.informers.pods.clone();
    enqueue_mapped(&context.tasks, &context.stop, &pods, &queue, |change: &Change<Pod>| {
        let unowned = change.new.iter().filter(|pod| job::is_tracked(pod) && controller_of(&pod.metadata).is_none());
        unowned.map(|_| change.key.clone()).collect()
    });

    let plan = move |request: &Request<ObjectKey>| match pods.get_key(&request.key) {
        Some(pod) => job::plan_unowned(&pod),
        None => Plan::nothing(),
    };
    context.spawn(Planned::new("job_orphan_pod", context.executor("job-controller"), plan), &queue, 1);
}

fn start_cron_jobs(context: &Context) {
    let queue = Queue::new();
    queue.reconciles(&context.informers.cron_jobs);
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.cron_jobs, &queue, {
        let queue = queue.clone();
        move |change: &Change<CronJob>| {
            let times = |cron_job: &Arc<CronJob>| (cron_job.spec.schedule.clone(), cron_job.spec.time_zone.clone());
            if let (Some(old), Some(new)) = (&change.old, &change.new)
                && times(old) != times(new)
                && let Some(wait) = cronjob::next_after_change(new, Timestamp::now())
            {
                queue.add_after(change.key.clone(), wait);
                return Vec::new();
            }
            vec![change.key.clone()]
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.jobs, &queue, |change| {
        let owners = change.old.iter().chain(&change.new).filter_map(|job| {
            let owner = controller_of(&job.metadata).filter(|owner| owner.kind == "CronJob")?;
            Some(ObjectKey::new(job.namespace(), &owner.name))
        });
        owners.collect()
    });
    let plan = move |request: &Request<ObjectKey>| {
        let Some(current) = informers.cron_jobs.get_key(&request.key) else { return Plan::nothing() };
        let jobs = informers.jobs.list_namespace(&request.key.namespace);
        cronjob::plan(&cronjob::View { cron_job: &current, jobs: &jobs }, request.now)
    };
    let name = "cronjob-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::CronJob));
}

fn start_ttl(context: &Context) {
    let queue = Queue::new();
    let jobs = context.informers.jobs.clone();
    enqueue_changes(&context.tasks, &context.stop, &jobs, &queue);
    let plan = move |request: &Request<ObjectKey>| match jobs.get_key(&request.key) {
        Some(job) => ttl::plan(&job, request.now),
        None => Plan::nothing(),
    };
    let name = "ttl-after-finished-controller";
    context.spawn(
        Planned::new(name, context.executor(name), plan),
        &queue,
        context.workers(Controller::TtlAfterFinished),
    );
}
