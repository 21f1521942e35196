//! Disruption budgets and resource quotas.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gvr, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_budget::{Cost, limited};
use coracle_client::{Api, Change, DynamicApi, Informer, ListParams};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::lookup::Lookup;
use coracle_plan_controllers::{disruption, quota};
use coracle_plan_core::Plan;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::pod::{condition, is_finished, is_ready};
use coracle_plan_core::select::{compile_opt, matches};
use coracle_tasks::locked;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ResourceQuota};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::gc::ResourceIndex;
use crate::informers::Informers;
use crate::{Context, Controller, pace};

pub fn start(context: &Context, index: &ResourceIndex) {
    if context.runs(Controller::Disruption) {
        start_disruption(context, index);
        start_stale_disruption(context);
    }
    if context.runs(Controller::ResourceQuota) {
        start_quota(context, index);
    }
}

/// Returns the UID and desired replicas of an owner's top-level controller.
fn scale_of(informers: &Informers, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
    let desired = |replicas: Option<i32>| replicas.unwrap_or(1);
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let set = informers.replica_sets.get(namespace, &owner.name).filter(|set| set.uid() == owner.uid)?;
            if let Some(parent) = controller_of(&set.metadata).filter(|parent| parent.kind == "Deployment") {
                let deployment =
                    informers.deployments.get(namespace, &parent.name).filter(|own| own.uid() == parent.uid)?;
                return Some((deployment.uid().to_owned(), desired(deployment.spec.replicas)));
            }
            Some((set.uid().to_owned(), desired(set.spec.replicas)))
        }
        "ReplicationController" => {
            let controller =
                informers.replication_controllers.get(namespace, &owner.name).filter(|own| own.uid() == owner.uid)?;
            Some((controller.uid().to_owned(), desired(controller.spec.as_ref()?.replicas)))
        }
        "StatefulSet" => {
            let set = informers.stateful_sets.get(namespace, &owner.name).filter(|set| set.uid() == owner.uid)?;
            Some((set.uid().to_owned(), desired(set.spec.replicas)))
        }
        _ => None,
    }
}

/// Returns the budgets that select the old or new pod.
fn budgets_of(informers: &Informers, change: &Change<Pod>) -> Vec<ObjectKey> {
    let selects = |selector: &coracle_plan_core::select::LabelSelector| {
        let mut pods = change.old.iter().chain(&change.new);
        pods.any(|pod| matches(selector, pod.metadata.labels.as_ref()))
    };
    let budgets =
        change.old.iter().chain(&change.new).flat_map(|pod| crate::indexes::budgets_near(&informers.budgets, pod));
    budgets
        .filter(|budget| selects(&compile_opt(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()))))
        .map(|budget| ObjectKey::new(budget.namespace(), budget.name()))
        .collect()
}

/// Returns whether a budget may have lost a healthy pod.
fn may_lower_health(change: &Change<Pod>) -> bool {
    let is_healthy = |pod: &&Pod| is_ready(pod) && !pod.is_deleting();
    let Some(old) = change.old.as_deref().filter(is_healthy) else { return false };
    change.new.as_deref().filter(is_healthy).is_none_or(|new| new.metadata.labels != old.metadata.labels)
}

fn start_disruption(context: &Context, index: &ResourceIndex) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.budgets, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let informers = informers.clone();
        let queue = queue.clone();
        move |change| {
            let budgets = budgets_of(&informers, change);
            if !may_lower_health(change) {
                return budgets;
            }

            // Until the status is written, the API server allows evictions that count on this pod.
            budgets.into_iter().for_each(|key| queue.add_urgent(key));
            Vec::new()
        }
    });
    let controller = DisruptionController {
        informers,
        index: index.clone(),
        executor: context.executor("controllermanager"),
        evictions: Mutex::default(),
        queue: queue.clone(),
    };
    context.spawn(controller, &queue, context.workers(Controller::Disruption));
}

/// Maintains the status of PodDisruptionBudgets.
struct DisruptionController {
    informers: Informers,
    index: ResourceIndex,
    executor: PlanExecutor,
    evictions: Mutex<BTreeMap<ObjectKey, disruption::Evictions>>,
    queue: Queue<ObjectKey>,
}

impl DisruptionController {
    /// The scale of a controller that is not cached, such as a custom resource.
    async fn scale(&self, namespace: &str, owner: &OwnerReference) -> Result<Option<(String, i32)>, Failure> {
        let gvr = self.index.gvr_of_owner(owner)?;
        let api = DynamicApi::namespaced(self.executor.client(), &gvr, namespace);
        let scale: Value = match api.get_subresource(&owner.name, "scale").await {
            Ok(bytes) => coracle_json::from_slice(&bytes).unwrap_or_default(),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(Failure::read(&gvr.resource, &error)),
        };
        let is_owner = scale.pointer("/metadata/uid").and_then(Value::as_str) == Some(owner.uid.as_str());
        let replicas = scale.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or_default();
        Ok(is_owner.then(|| (owner.uid.clone(), i32::try_from(replicas).unwrap_or(i32::MAX))))
    }
}

#[async_trait]
impl Reconcile for DisruptionController {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "disruption-controller"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let namespace = request.key.namespace.as_str();
        let Some(budget) = self.informers.budgets.get_key(&request.key) else {
            locked(&self.evictions).remove(&request.key);
            return Ok(None);
        };
        let mut evictions = locked(&self.evictions).remove(&request.key).unwrap_or_default();
        evictions.observe(&budget, request.steady);
        locked(&self.evictions).insert(request.key.clone(), evictions.clone());

        let selector = compile_opt(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
        let pods = crate::indexes::selected(&self.informers.pods, namespace, &selector);
        pace::after(&self.queue, &request.key, pods.len(), pace::SUMMARY);

        let mut scales = BTreeMap::new();
        let mut failure = None;
        for owner in disruption::controllers(&budget, &pods) {
            let scale = match scale_of(&self.informers, namespace, &owner) {
                Some(scale) => Ok(Some(scale)),
                None => self.scale(namespace, &owner).await,
            };
            match scale {
                Ok(scale) => {
                    scales.insert(owner.uid, scale);
                }
                Err(reason) => failure = Some(reason),
            }
        }

        let scale =
            |owner: &OwnerReference| scales.get(&owner.uid).cloned().map_or_else(Lookup::unknown, Lookup::known);
        let plan = limited(Cost::OBJECT_MAX, || {
            let view = disruption::View { budget: &budget, pods: &pods, scale: &scale, evictions: &evictions };
            disruption::plan(&view, request.now)
        });
        // If a scale cannot be read, the plan allows no disruptions until a retry succeeds.
        self.executor.execute(&plan).await?;
        failure.map_or(Ok(plan.requeue_after), Err)
    }
}

fn start_stale_disruption(context: &Context) {
    let queue = Queue::new();
    let pods = context.informers.pods.clone();
    enqueue_mapped(&context.tasks, &context.stop, &pods, &queue, |change: &Change<Pod>| {
        let is_target = change.new.as_ref().is_some_and(|pod| condition(pod, "DisruptionTarget").is_some());
        if is_target { vec![change.key.clone()] } else { Vec::new() }
    });
    let plan = move |request: &Request<ObjectKey>| match pods.get_key(&request.key) {
        Some(pod) => disruption::plan_stale(&pod, request.now),
        None => Plan::nothing(),
    };
    let executor = context.executor("controllermanager");
    context.spawn(Planned::new("disruption-controller", executor, plan), &queue, 1);
}

fn quotas_in(quotas: &Informer<ResourceQuota>, namespace: &str) -> Vec<ObjectKey> {
    let matching = quotas.list_namespace(namespace).into_iter();
    matching.map(|quota| ObjectKey::new(quota.namespace(), quota.name())).collect()
}

fn container_statuses(pod: &Pod) -> Vec<&ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
    lists.flatten().flatten().collect()
}

/// Returns whether a pod update leaves its quota usage unchanged.
fn has_same_usage(old: &Pod, new: &Pod) -> bool {
    let has_same_allocation = || {
        let old = container_statuses(old);
        let new = container_statuses(new);
        old.len() == new.len()
            && old
                .iter()
                .zip(&new)
                .all(|(old, new)| old.resources == new.resources && old.allocated_resources == new.allocated_resources)
    };
    old.spec == new.spec
        && old.metadata.deletion_timestamp == new.metadata.deletion_timestamp
        && is_finished(old) == is_finished(new)
        && has_same_allocation()
}

fn start_quota(context: &Context, index: &ResourceIndex) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.quotas, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let quotas = informers.quotas.clone();
        move |change: &Change<Pod>| {
            let same = match (&change.old, &change.new) {
                (Some(old), Some(new)) => has_same_usage(old, new),
                _ => false,
            };
            if same { Vec::new() } else { quotas_in(&quotas, &change.key.namespace) }
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.services, &queue, {
        let quotas = informers.quotas.clone();
        move |change| quotas_in(&quotas, &change.key.namespace)
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, {
        let quotas = informers.quotas.clone();
        move |change| quotas_in(&quotas, &change.key.namespace)
    });
    index.on_change({
        let quotas = informers.quotas.clone();
        let queue = queue.clone();
        move |namespace| quotas_in(&quotas, namespace).into_iter().for_each(|key| queue.add(key))
    });
    let name = "resourcequota-controller";
    let controller = QuotaController {
        informers,
        index: index.clone(),
        executor: context.executor(name),
        sync_period: context.config.settings.quota_sync_period,
    };
    context.spawn(controller, &queue, context.workers(Controller::ResourceQuota));
}

/// Maintains ResourceQuota usage. The server charges a quota in the transaction that creates the object, but the caches
/// may see the two changes in either order. A discrepancy is therefore recounted on the server before it is written,
/// and the write conflicts if the quota was charged in the meantime. A quota never shows less than the real usage.
struct QuotaController {
    informers: Informers,
    index: ResourceIndex,
    executor: PlanExecutor,
    sync_period: Duration,
}

impl QuotaController {
    /// Plans a quota from the caches, or returns `None` if they lack a resource that it needs.
    fn cached(&self, quota: &ResourceQuota, now: Timestamp) -> Option<Plan> {
        fn values<K: Object>(informer: &Informer<K>, namespace: &str) -> Vec<Value> {
            let all = informer.list_namespace(namespace).into_iter();
            all.map(|object| object.to_value()).collect()
        }
        let informers = &self.informers;
        let namespace = quota.namespace();
        let count = |resource: &str| self.index.count(resource, namespace);
        let has_device_claims = !informers.resource_claims.list_namespace(namespace).is_empty();
        let is_cached = |(group, resource): &(&str, &str)| {
            let is_known = group.is_empty() && matches!(*resource, "pods" | "services" | "persistentvolumeclaims");
            is_known || !has_device_claims
        };
        let objects = |_: &str, resource: &str| match resource {
            "pods" => values(&informers.pods, namespace),
            "services" => values(&informers.services, namespace),
            "persistentvolumeclaims" => values(&informers.claims, namespace),
            _ => Vec::new(),
        };
        let view = quota::View { quota, objects: &objects, count: &count };
        quota::needed(quota).iter().all(is_cached).then(|| limited(Cost::OBJECT_MAX, || quota::plan(&view, now)))
    }

    async fn list(&self, gvr: &Gvr, namespace: &str) -> Result<Vec<Value>, Failure> {
        let api = DynamicApi::namespaced(self.executor.client(), gvr, namespace);
        api.list(&ListParams::default()).await.map_err(|error| Failure::read(&gvr.resource, &error))
    }

    async fn recount(&self, key: &ObjectKey, now: Timestamp) -> Result<Plan, Failure> {
        let namespace = key.namespace.as_str();
        let quotas = Api::<ResourceQuota>::namespaced(self.executor.client(), namespace);
        // The controller's role allows listing quotas but not getting one.
        let quotas =
            quotas.list(&ListParams::default()).await.map_err(|error| Failure::read("resourcequotas", &error))?;
        let Some(quota) = quotas.items.into_iter().find(|quota| quota.name() == key.name) else {
            return Ok(Plan::nothing());
        };
        let mut objects = BTreeMap::new();
        for (group, resource) in quota::needed(&quota) {
            let namespace = if (group, resource) == quota::CLASSES { "" } else { namespace };
            objects.insert((group, resource), self.list(&Gvr::new(group, "v1", resource), namespace).await?);
        }
        let mut counts = BTreeMap::new();
        let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default();
        for resource in hard.keys().filter_map(|name| quota::counted_resource(name)) {
            let count = match self.index.gvr(&resource) {
                Ok(gvr) => Lookup::known(self.list(&gvr, namespace).await?.len()),
                Err(unresolved) => unresolved.count(),
            };
            counts.insert(resource, count);
        }
        let view = quota::View {
            quota: &quota,
            objects: &|group, resource| objects.get(&(group, resource)).cloned().unwrap_or_default(),
            count: &|resource| counts.get(resource).copied().unwrap_or_else(Lookup::unknown),
        };
        Ok(limited(Cost::OBJECT_MAX, || quota::plan(&view, now)))
    }
}

#[async_trait]
impl Reconcile for QuotaController {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "resourcequota-controller"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(quota) = self.informers.quotas.get_key(&request.key) else { return Ok(None) };
        let mut plan = match self.cached(&quota, request.now).filter(Plan::is_empty) {
            Some(plan) => plan,
            None => self.recount(&request.key, request.now).await?,
        };
        if !self.sync_period.is_zero() {
            plan.requeue(self.sync_period);
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

#[cfg(test)]
mod tests;
