//! Deployments, replica sets and replication controllers.

use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Change, Informer};
use coracle_driver::{Failure, Planned, Queue, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::{deployment, replicaset};
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::select::{compile, matches};
use coracle_plan_core::{ObjectRef, Plan, owner};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;

use crate::indexes::{Adopter, adopters_near, claimable, controlled_by, merged, selected};
use crate::informers::Informers;
use crate::pod_times::PodTimesByOwner;
use crate::{Context, Controller};

pub fn start(context: &Context) {
    context.start(Controller::ReplicaSet, start_replica_sets);
    context.start(Controller::Replication, start_replication_controllers);
    context.start(Controller::Deployment, start_deployments);
}

/// Returns the keys of the changed object's old and new owners of `kind`, or of potential adopters if it has no
/// controller.
pub fn owners_of<K: Object>(change: &Change<K>, kind: &str, adopters: impl Fn(&K) -> Vec<ObjectKey>) -> Vec<ObjectKey> {
    let mut keys: Vec<ObjectKey> = Vec::new();
    for object in change.old.iter().chain(&change.new) {
        match controller_of(object.metadata()) {
            Some(owner) if owner.kind == kind => keys.push(ObjectKey::new(object.namespace(), &owner.name)),
            _ => {}
        }
    }
    if let Some(new) = &change.new
        && controller_of(new.metadata()).is_none()
    {
        keys.extend(adopters(new));
    }
    keys.dedup();
    keys
}

/// Keys of the objects in the namespace whose selector matches.
pub fn adopters<A: Adopter>(informer: &Informer<A>, orphan: &impl Object) -> Vec<ObjectKey> {
    let adopts = |candidate: &Arc<A>| {
        let selector = candidate.selector();
        !selector.is_everything() && matches(&selector, orphan.metadata().labels.as_ref())
    };
    let found = adopters_near(informer, orphan).into_iter().filter(adopts);
    found.map(|candidate| ObjectKey::new(candidate.namespace(), candidate.name())).collect()
}

/// Returns the server's message if the last reconcile failed to create or delete pods.
fn pod_failure(failure: Option<&Failure>) -> Option<String> {
    failure
        .filter(|failure| failure.resource == "pods" && matches!(failure.verb, "create" | "delete"))
        .map(|failure| failure.message.clone())
}

/// Returns the ReplicaSets of the same controller, if this one is scaling down.
fn siblings_of(informers: &Informers, set: &ReplicaSet) -> Vec<Arc<ReplicaSet>> {
    let desired = set.spec.replicas;
    let shrinks = set.status.as_ref().map(|status| status.replicas) > desired;
    let Some(owner) = controller_of(&set.metadata).filter(|_| shrinks) else { return Vec::new() };
    let mut sets = controlled_by(&informers.replica_sets, set.namespace(), &owner.kind, &owner.name);
    sets.retain(|other| owner::is_controlled_by(&other.metadata, &owner.uid));
    sets
}

fn start_replica_sets(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.replica_sets, &queue);
    let sets = informers.replica_sets.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, move |change| {
        owners_of(change, "ReplicaSet", |pod: &Pod| adopters(&sets, pod))
    });
    let times = PodTimesByOwner::default();
    let plan = move |request: &Request<ObjectKey>| {
        let Some(set) = informers.replica_sets.get_key(&request.key) else {
            times.forget(&request.key);
            return Plan::nothing();
        };
        let siblings = siblings_of(&informers, &set);
        let mut pods = claimable(&informers.pods, &*set);
        for spec in siblings.iter().map(|sibling| &sibling.spec) {
            pods = merged(pods, selected(&informers.pods, set.namespace(), &compile(&spec.selector)));
        }
        let pods = times.correct_ready(request, set.spec.min_ready_seconds, pods);
        let mut view = replicaset::View::of(&set, &pods, pod_failure(request.failure.as_ref()));
        view.siblings = siblings;
        replicaset::plan(&view, request.now)
    };
    let name = "replicaset-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::ReplicaSet));
}

fn start_replication_controllers(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.replication_controllers, &queue);
    let controllers = informers.replication_controllers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, move |change| {
        owners_of(change, "ReplicationController", |pod: &Pod| adopters(&controllers, pod))
    });
    let times = PodTimesByOwner::default();
    let plan = move |request: &Request<ObjectKey>| {
        let Some(controller) = informers.replication_controllers.get_key(&request.key) else {
            times.forget(&request.key);
            return Plan::nothing();
        };
        let pods = claimable(&informers.pods, &*controller);
        let set = replicaset::from_controller(&controller);
        let pods = times.correct_ready(request, set.spec.min_ready_seconds, pods);
        let view = replicaset::View {
            set: &set,
            about: ObjectRef::of(&*controller),
            owner: owner::controller_ref(&*controller),
            pods: &pods,
            siblings: Vec::new(),
            failure: pod_failure(request.failure.as_ref()),
        };
        replicaset::plan_controller(&controller, &view, request.now)
    };
    let name = "replication-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::Replication));
}

fn start_deployments(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.deployments, &queue);
    let deployments = informers.deployments.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.replica_sets, &queue, move |change| {
        owners_of(change, "Deployment", |set: &ReplicaSet| adopters(&deployments, set))
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let informers = informers.clone();
        move |change| recreate_waiting(&informers, change)
    });
    let plan = move |request: &Request<ObjectKey>| {
        let Some(deployment) = informers.deployments.get_key(&request.key) else { return Plan::nothing() };
        let sets = claimable(&informers.replica_sets, &*deployment);
        let pods = pods_if_recreate(&informers, &deployment, &sets);
        let view = deployment::View {
            deployment: &deployment,
            sets: &sets,
            pods: &pods,
            failure: create_failure(request.failure.as_ref()),
        };
        deployment::plan(&view, request.now)
    };
    let name = "deployment-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::Deployment));
}

fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

fn pods_if_recreate(informers: &Informers, deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> Vec<Arc<Pod>> {
    let sets = sets.iter().filter(|_| is_recreate(deployment));
    sets.flat_map(|set| controlled_by(&informers.pods, set.namespace(), ReplicaSet::KIND, set.name())).collect()
}

/// Requeues a `Recreate` Deployment when one of its pods is deleted.
fn recreate_waiting(informers: &Informers, change: &Change<Pod>) -> Vec<ObjectKey> {
    if change.new.is_some() {
        return Vec::new();
    }
    let Some(pod) = &change.old else { return Vec::new() };
    let owner = controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet");
    let set = owner.and_then(|owner| informers.replica_sets.get(pod.namespace(), &owner.name));
    let owner = set.as_ref().and_then(|set| controller_of(&set.metadata)).filter(|owner| owner.kind == "Deployment");
    let deployment = owner.and_then(|owner| informers.deployments.get(pod.namespace(), &owner.name));
    let waiting = deployment.filter(|deployment| is_recreate(deployment));
    waiting.map(|deployment| ObjectKey::new(deployment.namespace(), deployment.name())).into_iter().collect()
}

fn create_failure(failure: Option<&Failure>) -> Option<deployment::CreateFailure> {
    let failure = failure.filter(|failure| failure.verb == "create" && failure.resource == "replicasets")?;
    Some(deployment::CreateFailure {
        message: failure.message.clone(),
        name_taken: failure.reason == coracle_api_meta::reason::ALREADY_EXISTS,
    })
}

#[cfg(test)]
mod tests;
