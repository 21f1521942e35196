//! The garbage collector, over every resource that the server has.

mod coverage;
mod monitor;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{GroupVersion, Gvr, ObjectKey, Status};
use coracle_client::{Client, DynamicApi, Error};
use coracle_driver::{Failure, PlanExecutor, Queue, Reconcile, Request};
use coracle_plan_controllers::gc::{Graph, Item, OwnerState, Work};
use coracle_plan_controllers::lookup::Lookup;
use coracle_tasks::{Task, locked};
use coverage::Coverage;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use monitor::Monitors;

use crate::discovery::Resource;
use crate::{Context, Controller};

/// Size of the cache of owners known to be absent.
const ABSENT_MAX: usize = 500;
/// The cache is emptied this long after its first entry. It only saves the lookups for the siblings of a dependent.
const ABSENT_TIME_MAX: Duration = Duration::from_secs(60);

/// Object counts and resource lookups from the collector's state, for quotas and budgets.
#[derive(Clone)]
pub struct ResourceIndex {
    shared: Shared,
}

/// Why a name has no resource.
pub enum Unresolved {
    /// Discovery is complete and current.
    NotServed,
    /// Discovery is due or has failed.
    NotDiscoveredYet,
}

impl Unresolved {
    /// Returns the number of objects of such a resource.
    pub fn count(self) -> Lookup<usize> {
        match self {
            Self::NotServed => Lookup::known(0),
            Self::NotDiscoveredYet => Lookup::unknown(),
        }
    }
}

impl ResourceIndex {
    /// Counts the objects of `resource` or `resource.group` in a namespace.
    pub fn count(&self, resource: &str, namespace: &str) -> Lookup<usize> {
        let count = |gvr| Lookup::known(locked(&self.shared.graph).count(&gvr, namespace));
        self.gvr(resource).map_or_else(Unresolved::count, count)
    }

    /// Resolves a resource name, written as for [`ResourceIndex::count`].
    pub fn gvr(&self, resource: &str) -> Result<Gvr, Unresolved> {
        // Read first, because a discovery may end in between.
        let is_current = locked(&self.shared.coverage).undiscovered_since.is_none();
        let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
        let cached = locked(&self.shared.resources);
        cached
            .values()
            .find(|entry| entry.gvr.resource == name && entry.gvr.group == group)
            .map(|entry| entry.gvr.clone())
            .ok_or(if is_current { Unresolved::NotServed } else { Unresolved::NotDiscoveredYet })
    }

    /// Returns the resource of an owner. Fails if its kind is not known, as before the first discovery.
    pub fn gvr_of_owner(&self, owner: &OwnerReference) -> Result<Gvr, Failure> {
        Ok(self.shared.resource_of(owner)?.gvr)
    }

    /// Calls `listener` with the namespace of every object that is added or removed.
    pub fn on_change(&self, listener: impl Fn(&str) + Send + Sync + 'static) {
        *locked(&self.shared.listener) = Some(Arc::new(listener));
    }
}

pub fn start(context: &Context) -> ResourceIndex {
    let queue = Queue::new();
    let executor = context.executor("garbage-collector-controller");
    let client = executor.client().clone();
    let shared = Shared {
        graph: Arc::default(),
        resources: Arc::default(),
        listener: Arc::default(),
        coverage: Arc::default(),
        queue: context.runs(Controller::GarbageCollector).then(|| queue.clone()),
        executor,
    };
    let index = ResourceIndex { shared: shared.clone() };
    let users = [Controller::GarbageCollector, Controller::ResourceQuota, Controller::Disruption];
    if !users.into_iter().any(|controller| context.runs(controller)) {
        return index;
    }

    let monitors = Monitors::new(context, shared.clone());
    let collector = Collector { shared, absent: Arc::default(), client };
    let stop = context.stop.clone();
    let run =
        coracle_driver::run(collector, queue, context.workers(Controller::GarbageCollector), context.stop.clone());
    Task::graceful("garbage collector", &context.stop, async move {
        // Until all monitors have synced, a missing owner proves nothing.
        let mut monitors = monitors;
        if stop.run_until_cancelled(monitors.sync()).await.is_some() {
            tokio::join!(run, async {
                stop.run_until_cancelled(monitors.run()).await;
            });
        }
    })
    .spawn_tracked(&context.tasks);
    index
}

/// Returns whether an error status names a specific object.
fn names_object(status: &Status) -> bool {
    status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

type Listener = Arc<dyn Fn(&str) + Send + Sync>;

/// State written by the monitors and read by the collector.
#[derive(Clone)]
struct Shared {
    graph: Arc<Mutex<Graph>>,
    /// By group and kind.
    resources: Arc<Mutex<BTreeMap<(String, String), Resource>>>,
    listener: Arc<Mutex<Option<Listener>>>,
    coverage: Arc<Mutex<Coverage>>,
    /// `None` if the graph serves only quotas and budgets.
    queue: Option<Queue<Work>>,
    executor: PlanExecutor,
}

impl Shared {
    fn add(&self, work: Vec<Work>) {
        let Some(queue) = &self.queue else { return };
        work.into_iter().for_each(|work| queue.add(work));
    }

    fn add_for(&self, namespace: &str, work: Vec<Work>) {
        let Some(queue) = &self.queue else { return };
        work.into_iter().for_each(|work| queue.add_for(namespace, work));
    }

    fn set(&self, item: Item) {
        let namespace = item.key.namespace.clone();
        let mut graph = locked(&self.graph);
        let new = graph.get(&item.uid).is_none();
        let cross_namespace_warnings = graph.cross_namespace_warnings(&item);
        let work = graph.set(item);
        drop(graph);
        cross_namespace_warnings.iter().for_each(|event| self.executor.record(event));
        self.add_for(&namespace, work);
        if new {
            self.notify(&namespace);
        }
    }

    fn remove(&self, uid: &str) {
        let mut graph = locked(&self.graph);
        let namespace = graph.get(uid).map(|item| item.key.namespace.clone());
        let work = graph.remove(uid);
        drop(graph);
        self.add_for(namespace.as_deref().unwrap_or_default(), work);
        if let Some(namespace) = namespace {
            self.notify(&namespace);
        }
    }

    /// A kind that is not known may yet be discovered, or return with its CRD. So it is a failure, which is retried.
    fn resource_of(&self, owner: &OwnerReference) -> Result<Resource, Failure> {
        let GroupVersion { group, .. } = GroupVersion::parse(&owner.api_version).unwrap_or_default();
        locked(&self.resources).get(&(group, owner.kind.clone())).cloned().ok_or_else(|| Failure {
            verb: "read",
            resource: owner.kind.clone(),
            message: format!("no resource serves owners of kind {} in {}", owner.kind, owner.api_version),
            // The dependent is at fault, and not the server.
            reason: "NotFound".to_owned(),
            requeue_after: None,
        })
    }

    fn notify(&self, namespace: &str) {
        let listener = locked(&self.listener).clone();
        if let Some(listener) = listener.filter(|_| !namespace.is_empty()) {
            listener(namespace);
        }
    }
}

struct Collector {
    shared: Shared,
    absent: Arc<Mutex<VecDeque<String>>>,
    client: Client,
}

#[async_trait]
impl Reconcile for Collector {
    type Key = Work;

    fn name(&self) -> &str {
        "garbage-collector-controller"
    }

    async fn reconcile(&self, request: Request<Work>) -> Result<Option<Duration>, Failure> {
        let (Work::AttemptDelete(uid) | Work::Orphan(uid)) = &request.key;
        let Some(cached) = locked(&self.shared.graph).get(uid).cloned() else { return Ok(None) };
        let Some(latest) = self.latest(&cached).await? else {
            self.shared.remove(uid);
            return Ok(None);
        };
        if let Work::Orphan(_) = request.key {
            let plan = if locked(&self.shared.coverage).is_catching_up() {
                Graph::orphan(Lookup::unknown(), &latest)
            } else {
                Graph::orphan(Lookup::known(&*locked(&self.shared.graph)), &latest)
            };
            self.shared.executor.execute(&plan).await?;
            return Ok(plan.requeue_after);
        }
        // Key by the whole reference: two may share a UID while one of them is wrong.
        let mut states = Vec::new();
        if !latest.deleting {
            for owner in &latest.owners {
                states.push((owner, self.owner_state(owner, &latest.key.namespace).await?));
            }
        }
        let state = |owner: &OwnerReference| {
            states.iter().find(|(cached, _)| *cached == owner).map_or(OwnerState::Present, |(_, state)| *state)
        };
        let (plan, work) = locked(&self.shared.graph).attempt_delete(&latest, state);
        self.shared.executor.execute(&plan).await?;
        self.shared.add(work);
        Ok(None)
    }
}

impl Collector {
    /// Fetches the object, or returns `None` if it is deleted.
    async fn latest(&self, cached: &Item) -> Result<Option<Item>, Failure> {
        let api = DynamicApi::namespaced(&self.client, &cached.gvr, &cached.key.namespace);
        match api.get(&cached.key.name).await {
            Ok(bytes) => {
                Ok(monitor::read_item(&cached.gvr, &cached.kind, &bytes).filter(|item| item.uid == cached.uid))
            }
            Err(error) if error.is_not_found() && error.status().is_some_and(names_object) => Ok(None),
            Err(error) => Err(Failure::read(&cached.gvr.resource, &error)),
        }
    }

    async fn owner_state(&self, owner: &OwnerReference, namespace: &str) -> Result<OwnerState, Failure> {
        if locked(&self.shared.graph).is_deleted(owner, namespace) {
            return Ok(OwnerState::Absent);
        }
        let resource = self.shared.resource_of(owner)?;
        // A cluster-scoped object cannot have a namespaced owner, so it is never collected for one.
        if resource.namespaced && namespace.is_empty() {
            return Ok(OwnerState::Present);
        }
        let namespace = if resource.namespaced { namespace } else { "" };
        let key = ObjectKey::new(namespace, &owner.name);
        {
            let graph = locked(&self.shared.graph);
            if graph.get(&owner.uid).is_some_and(|item| item.matches_reference(owner, namespace))
                && let Some(state) = graph.owner_state(&owner.uid)
            {
                return Ok(state);
            }
        }
        let reference = format!("{}/{}/{key}/{}", owner.api_version, owner.kind, owner.uid);
        if locked(&self.absent).contains(&reference) {
            return Ok(OwnerState::Absent);
        }
        let GroupVersion { version, .. } = GroupVersion::parse(&owner.api_version).unwrap_or_default();
        let gvr = Gvr { version, ..resource.gvr.clone() };
        let api = DynamicApi::namespaced(&self.client, &gvr, &key.namespace);
        match api.get(&key.name).await {
            Ok(bytes) => {
                let found = monitor::read_item(&resource.gvr, &resource.kind, &bytes);
                match found.filter(|item| item.uid == owner.uid) {
                    Some(item) if item.waits_for_dependents() => Ok(OwnerState::Waiting),
                    Some(_) => Ok(OwnerState::Present),
                    None => Ok(self.record_absent(reference)),
                }
            }
            // A 404 for an unserved version says nothing about the owner.
            Err(error) if error.is_not_found() && error.status().is_some_and(names_object) => {
                Ok(self.record_absent(reference))
            }
            Err(Error::Api(status)) if status.code == 405 => Ok(OwnerState::Present),
            Err(error) => Err(Failure::read(&resource.gvr.resource, &error)),
        }
    }

    fn record_absent(&self, reference: String) -> OwnerState {
        let mut absent = locked(&self.absent);
        if absent.is_empty() {
            let cache = self.absent.clone();
            let expire = async move {
                tokio::time::sleep(ABSENT_TIME_MAX).await;
                *locked(&cache) = VecDeque::new();
            };
            Task::finite("absent owners", expire).spawn();
        }
        if absent.len() == ABSENT_MAX {
            absent.pop_front();
        }
        absent.push_back(reference);
        OwnerState::Absent
    }
}

#[cfg(test)]
mod tests;
