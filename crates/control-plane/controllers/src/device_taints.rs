//! Eviction for device taints, and the status of DeviceTaintRules.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gate, ObjectKey};
use coracle_api_types::Object;
use coracle_budget::{Cost, limited};
use coracle_client::Informer;
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::{device_taint_rules, device_taints};
use coracle_plan_core::Plan;
use coracle_plan_core::devices::claim_names;
use coracle_tasks::locked;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::ResourceClaim;

use crate::devices::{pod_with_claims, pods_of};
use crate::indexes::has_resource_claims;
use crate::informers::Informers;
use crate::{Context, Controller};

const NAME: &str = "device-taint-eviction-controller";
/// Changes of pods and claims within this time cause one count for each rule.
const RECOUNT_DELAY: Duration = Duration::from_secs(1);

/// What eviction and the status share.
struct Rules {
    /// Absent until the cluster's version has the resource.
    informer: OnceLock<Informer<DeviceTaintRule>>,
    /// The number of evicted pods by the UID of the rule.
    evicted: Mutex<HashMap<String, usize>>,
    statuses: Queue<ObjectKey>,
}

impl Rules {
    fn evicting(&self) -> Vec<Arc<DeviceTaintRule>> {
        let all = self.informer.get().into_iter().flat_map(Informer::list);
        all.filter(|rule| device_taint_rules::evicts(rule)).collect()
    }

    fn recount(&self) {
        for rule in self.evicting() {
            self.statuses.add_after(ObjectKey::new("", rule.name()), RECOUNT_DELAY);
        }
    }
}

pub fn start(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, pod_with_claims);
    enqueue_mapped(&context.tasks, &context.stop, &informers.resource_claims, &queue, |change| {
        change.new.iter().flat_map(|claim| pods_of(claim)).collect()
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.resource_slices, &queue, {
        let claims = informers.resource_claims.clone();
        move |change| {
            let evicts = change.new.iter().any(|slice| device_taints::evicting_taints(slice).next().is_some());
            if evicts { all_users(&claims) } else { Vec::new() }
        }
    });

    let rules = Arc::new(Rules { informer: OnceLock::new(), evicted: Mutex::default(), statuses: Queue::new() });
    let evictor = Evictor { informers, executor: context.executor(NAME), rules: rules.clone() };
    context.spawn(evictor, &queue, context.workers(Controller::DeviceTaintEviction));
    context.start_when(Controller::DeviceTaintEviction, Gate::DRADeviceTaintRules, |context| {
        start_rules(context, rules, queue)
    });
}

fn all_users(claims: &Informer<ResourceClaim>) -> Vec<ObjectKey> {
    claims.list().iter().flat_map(|claim| pods_of(claim)).collect()
}

async fn start_rules(mut context: Context, rules: Arc<Rules>, pods: Queue<ObjectKey>) {
    let informer = context.add_informer::<DeviceTaintRule>("").await;
    rules.informer.get_or_init(|| informer.clone());
    let informers = context.informers.clone();

    enqueue_mapped(&context.tasks, &context.stop, &informer, &pods, {
        let claims = informers.resource_claims.clone();
        move |change| {
            let is_same = change.old.as_ref().map(|rule| &rule.spec) == change.new.as_ref().map(|rule| &rule.spec);
            let evicts = change.new.as_deref().is_some_and(device_taint_rules::evicts);
            if evicts && !is_same { all_users(&claims) } else { Vec::new() }
        }
    });

    let queue = rules.statuses.clone();
    enqueue_changes(&context.tasks, &context.stop, &informer, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.resource_claims, &queue, {
        let rules = rules.clone();
        move |_| {
            rules.recount();
            Vec::new()
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let rules = rules.clone();
        move |change| {
            if change.old.iter().chain(&change.new).any(|pod| has_resource_claims(pod)) {
                rules.recount();
            }
            Vec::new()
        }
    });

    let plan = move |request: &Request<ObjectKey>| {
        let Some(rule) = informer.get_key(&request.key) else {
            let remaining = informer.list();
            locked(&rules.evicted).retain(|uid, _| remaining.iter().any(|rule| rule.uid() == uid));
            return Plan::nothing();
        };
        let evicted = locked(&rules.evicted).get(rule.uid()).copied().unwrap_or_default();
        let view = device_taint_rules::View {
            rule: &rule,
            claims: &informers.resource_claims.list(),
            slices: &informers.resource_slices.list(),
            pod: &|namespace, name| informers.pods.get(namespace, name),
            evicted,
        };
        device_taint_rules::plan(&view, request.now)
    };
    context.spawn(Planned::new("device-taint-rule-status", context.executor(NAME), plan), &queue, 1);
}

/// Deletes pods, and counts them for the rules that were the cause.
struct Evictor {
    informers: Informers,
    executor: PlanExecutor,
    rules: Arc<Rules>,
}

#[async_trait]
impl Reconcile for Evictor {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        NAME
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(pod) = self.informers.pods.get_key(&request.key) else { return Ok(None) };
        let claims = claim_names(&pod).filter_map(|name| self.informers.resource_claims.get(pod.namespace(), name));
        let claims: Vec<_> = claims.collect();
        let slices = self.informers.resource_slices.list();
        let rules = self.rules.evicting();

        let view = device_taints::View { pod: &pod, claims: &claims, slices: &slices, rules: &rules };
        let plan = limited(Cost::OBJECT_MAX, || device_taints::plan(view, request.now));
        self.executor.execute(&plan).await?;

        if !plan.is_empty() {
            for rule in view.due_rules(request.now) {
                *locked(&self.rules.evicted).entry(rule.uid().to_owned()).or_default() += 1;
            }
            self.rules.recount();
        }
        Ok(plan.requeue_after)
    }
}
