//! Dynamic resource allocation: the ResourceClaim controller.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Api, Change};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::resource_claim;
use coracle_plan_core::devices::claim_names;
use coracle_plan_core::pod::node_name;
use coracle_plan_core::{Action, EventKind, Plan};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;

use crate::indexes::{has_resource_claims, pods_with_resource_claims};
use crate::informers::Informers;
use crate::{Context, Controller};

const CLAIMS: &str = "resource-claim-controller";

pub fn start(context: &Context) {
    context.start(Controller::ResourceClaim, start_pods);
    context.start(Controller::ResourceClaim, start_claims);
}

fn key_of<K: Object>(object: &K) -> ObjectKey {
    ObjectKey::new(object.namespace(), object.name())
}

pub fn pod_with_claims(change: &Change<Pod>) -> Vec<ObjectKey> {
    change.new.iter().filter(|pod| has_resource_claims(pod)).map(|_| change.key.clone()).collect()
}

pub fn pods_of(claim: &ResourceClaim) -> impl Iterator<Item = ObjectKey> {
    resource_claim::pods_of(claim).map(|(name, _)| ObjectKey::new(claim.namespace(), name))
}

fn start_pods(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, pod_with_claims);
    enqueue_mapped(&context.tasks, &context.stop, &informers.resource_claims, &queue, {
        let pods = informers.pods.clone();
        move |change| {
            let owners = change.old.iter().chain(&change.new).flat_map(|claim| pods_of(claim));
            let pods = pods_with_resource_claims(&pods, &change.key.namespace);
            let bound = pods.iter().filter(|pod| !node_name(pod).is_empty());
            let users = bound.filter(|pod| claim_names(pod).any(|name| name == change.key.name));
            owners.chain(users.map(|pod| key_of(&**pod))).collect()
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.claim_templates, &queue, {
        let pods = informers.pods.clone();
        move |change| {
            let pods = pods_with_resource_claims(&pods, &change.key.namespace);
            pods.iter().map(|pod| key_of(&**pod)).collect()
        }
    });
    let plan = move |request: &Request<ObjectKey>| {
        let Some(pod) = informers.pods.get_key(&request.key) else { return Plan::nothing() };
        let claims = informers.resource_claims.list_namespace(pod.namespace());
        let templates = informers.claim_templates.list_namespace(pod.namespace());
        let mut plan =
            resource_claim::plan_pod(&resource_claim::PodView { pod: &pod, claims: &claims, templates: &templates });
        if let Some(failure) = request.failure.as_ref().filter(|failure| failure.verb == "create") {
            let message = format!("create ResourceClaim: {}", failure.message);
            plan.push_independent(Action::event(&*pod, EventKind::Warning, resource_claim::FAILED_CREATION, message));
        }
        plan
    };
    context.spawn(
        Planned::new(CLAIMS, context.executor(CLAIMS), plan),
        &queue,
        context.workers(Controller::ResourceClaim),
    );
}

fn start_claims(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.resource_claims, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let claims = informers.resource_claims.clone();
        move |change| {
            let is_replaced = change.old.as_ref().map(|pod| pod.uid()) != change.new.as_ref().map(|pod| pod.uid());
            let goes_on = change.new.as_ref().is_some_and(|pod| !resource_claim::is_done(pod));
            if goes_on && (change.old.is_none() || !is_replaced) {
                return Vec::new();
            }
            let claims = claims.list_namespace(&change.key.namespace);
            let used = claims.iter().filter(|claim| pods_of(claim).any(|pod| pod == change.key));
            used.map(|claim| key_of(&**claim)).collect()
        }
    });
    context.spawn(
        Releaser { informers, executor: context.executor(CLAIMS) },
        &queue,
        context.workers(Controller::ResourceClaim),
    );
}

/// Releases the claims of pods that are done.
struct Releaser {
    informers: Informers,
    executor: PlanExecutor,
}

#[async_trait]
impl Reconcile for Releaser {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "resource-claim-release"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(claim) = self.informers.resource_claims.get_key(&request.key) else { return Ok(None) };
        let mut pods = BTreeMap::new();
        for (name, uid) in resource_claim::pods_of(&claim) {
            let mut pod = self.informers.pods.get(claim.namespace(), name).filter(|pod| pod.uid() == uid);
            if pod.is_none() {
                // Confirm with the server: the cache may lack a new pod, whose devices would be given away.
                let found = Api::<Pod>::namespaced(self.executor.client(), claim.namespace()).get_opt(name).await;
                pod = found.map_err(|error| Failure::read("pods", &error))?.map(Arc::new);
            }
            pods.extend(pod.map(|pod| (name, pod)));
        }
        let plan = resource_claim::plan_claim(&claim, |name| pods.get(name).cloned());
        self.executor.execute(&plan).await?;
        let is_status_written = matches!(plan.actions().first(), Some(Action::Update { subresource: "status", .. }));
        if let Some(claim) = self.informers.resource_claims.get_key(&request.key).filter(|_| is_status_written) {
            self.executor.execute(&resource_claim::plan_finalizer(&claim)).await?;
        }
        Ok(None)
    }
}
