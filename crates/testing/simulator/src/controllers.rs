//! The controller manager: plans from its cache, writes one action at a time, and then waits for the cache.

use std::collections::{BTreeMap, VecDeque};

use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_api_types::Object;
use coracle_plan_controllers::gc::{Graph, Item, OwnerState, Work};
use coracle_plan_controllers::lookup::Lookup;
use coracle_plan_controllers::pod_times::{PodTimes, Since};
use coracle_plan_controllers::{deployment, disruption, quota, replicaset, statefulset};
use coracle_plan_core::rng::Rng;
use coracle_plan_core::{Action, Plan, Target};
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::Sabotage;
use crate::api::{Api, Rejected, Stored, gvr, list};
use crate::cache::{Cache, Change};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Object(Target),
    Garbage(Work),
}

#[derive(Default)]
struct Task {
    actions: VecDeque<Action>,
    /// The revision that the cache of each written resource has to reach.
    written: BTreeMap<Gvr, usize>,
    name_taken: bool,
}

#[derive(Default)]
pub struct Controllers {
    cache: Cache,
    /// Feeds `graph`. A resource counts as discovered once it is listed here.
    monitors: Cache,
    graph: Graph,
    tasks: BTreeMap<Key, Task>,
    /// How far this machine's clock is from the API server's.
    skew: SignedDuration,
    pod_times: BTreeMap<Target, PodTimes>,
    evictions: disruption::Evictions,
    sabotage: Option<Sabotage>,
}

fn item(target: &Target, stored: &Stored) -> Item {
    let metadata = &stored.value["metadata"];
    Item {
        gvr: target.gvr.clone(),
        kind: stored.value.kind().to_owned(),
        key: target.key.clone(),
        uid: stored.value.uid().to_owned(),
        resource_version: stored.value.resource_version().to_owned(),
        deleting: stored.value.is_deleting(),
        finalizers: coracle_json::from_value(metadata["finalizers"].clone()).unwrap_or_default(),
        owners: coracle_json::from_value(metadata["ownerReferences"].clone()).unwrap_or_default(),
    }
}

impl Controllers {
    /// Starts with empty caches.
    pub fn start(rng: &mut Rng, sabotage: Option<Sabotage>) -> Self {
        Self { skew: SignedDuration::from_mins([0, 10, -10][rng.below(3)]), sabotage, ..Self::default() }
    }

    fn catch_up(&mut self, api: &Api) {
        self.cache.catch_up(api);
        let changes = self.monitors.catch_up(api);
        self.observe(changes);
    }

    pub fn deliver(&mut self, api: &Api, rng: &mut Rng) {
        self.cache.deliver(api, rng);
        if self.cache.is_synced(api) {
            let changes = self.monitors.deliver(api, rng);
            self.observe(changes);
        }
    }

    /// Returns `value` if the resource of `K` has been discovered.
    fn once_discovered<K: Object, T: Default>(&self, value: T) -> Lookup<T> {
        match self.sabotage {
            _ if self.monitors.has_listed(&gvr::<K>()) => Lookup::known(value),
            Some(Sabotage::UnknownIsAbsent) => Lookup::known(T::default()),
            _ => Lookup::unknown(),
        }
    }

    fn observe(&mut self, changes: Vec<Change>) {
        for Change { target, old, new } in changes {
            if let Some(old) = old.filter(|old| new.as_ref().is_none_or(|new| new.value.uid() != old.value.uid())) {
                self.graph.remove(old.value.uid());
            }
            if let Some(new) = new {
                self.graph.set(item(&target, &new));
            }
        }
    }

    fn keys(&self) -> Vec<Key> {
        let is_reconciled =
            |target: &&Target| !["pods", "nodes", "controllerrevisions"].contains(&target.gvr.resource.as_str());
        let objects = self.cache.objects.keys().filter(is_reconciled).cloned().map(Key::Object);
        objects.chain(self.graph.all_work().into_iter().map(Key::Garbage)).collect()
    }

    /// Makes one write of a running plan, or plans for one key.
    pub(crate) fn step(&mut self, api: &mut Api, rng: &mut Rng) -> Result<(), String> {
        let running: Vec<Key> =
            self.tasks.iter().filter(|(_, task)| !task.actions.is_empty()).map(|(key, _)| key.clone()).collect();
        if !running.is_empty() && rng.below(3) > 0 {
            return self.write(api, &running[rng.below(running.len())], rng.below(12) == 0);
        }
        let keys = self.keys();
        if let Some(key) = keys.get(rng.below(keys.len().max(1))) {
            self.reconcile(api, key);
        }
        Ok(())
    }

    /// Finishes the running plans, and reconciles every key once with a current cache.
    pub(crate) fn settle(&mut self, api: &mut Api) -> Result<(), String> {
        self.catch_up(api);
        let running = self.tasks.iter().filter(|(_, task)| !task.actions.is_empty()).map(|(key, _)| key.clone());
        for key in running.chain(self.keys()).collect::<Vec<_>>() {
            self.reconcile(api, &key);
            while self.tasks.get(&key).is_some_and(|task| !task.actions.is_empty()) {
                self.write(api, &key, false)?;
            }
            self.catch_up(api);
        }
        Ok(())
    }

    fn reconcile(&mut self, api: &Api, key: &Key) {
        let task = self.tasks.get(key);
        let is_busy = |task: &Task| {
            !task.actions.is_empty() || task.written.iter().any(|(gvr, revision)| self.cache.revision(gvr) < *revision)
        };
        if task.is_some_and(is_busy) || !self.cache.is_synced(api) {
            return;
        }
        let name_taken = task.is_some_and(|task| task.name_taken);
        let plan = match key {
            Key::Object(target) => self.plan(api, target, name_taken),
            Key::Garbage(work) => self.collect(api, work),
        };
        let actions = plan
            .into_iter()
            .flat_map(|plan| plan.actions().to_vec())
            .filter(|action| !matches!(action, Action::Event(_)));
        self.tasks.insert(key.clone(), Task { actions: actions.collect(), ..Task::default() });
    }

    fn plan(&mut self, api: &Api, target: &Target, name_taken: bool) -> Option<Plan> {
        let objects = &self.cache.objects;
        let now = api.now + self.skew;
        let stored = objects.get(target)?;
        let pods = &list(objects);
        Some(match stored.value.kind() {
            "Deployment" => {
                let failure =
                    name_taken.then(|| deployment::CreateFailure { message: "exists".to_owned(), name_taken });
                deployment::plan(
                    &deployment::View { deployment: &*stored.typed()?, sets: &list(objects), pods, failure },
                    now,
                )
            }
            "ReplicaSet" => {
                let mut pods = list(objects);
                if stored.value["spec"]["minReadySeconds"].as_i64() > Some(0) {
                    self.pod_times.entry(target.clone()).or_default().correct(&mut pods, Since::Ready, now, api.steady);
                }
                replicaset::plan(&replicaset::View::of(&*stored.typed()?, &pods, None), now)
            }
            "ResourceQuota" => {
                let count = |_: &str| self.once_discovered::<StatefulSet, _>(list::<StatefulSet>(&api.objects).len());
                quota::plan(&quota::View { quota: &*stored.typed()?, objects: &|_, _| Vec::new(), count: &count }, now)
            }
            "StatefulSet" => statefulset::plan(
                &statefulset::View {
                    set: &*stored.typed()?,
                    pods,
                    revisions: &list(objects),
                    claims: &[],
                    failed_wait: &|_, _| None,
                },
                now,
            ),
            _ => {
                let budget = &*stored.typed()?;
                self.evictions.observe(budget, api.steady);
                // As for a custom resource, the scale needs discovery.
                let scale = |owner: &OwnerReference| self.once_discovered::<ReplicaSet, _>(scale_of(api, owner));
                disruption::plan(&disruption::View { budget, pods, scale: &scale, evictions: &self.evictions }, now)
            }
        })
    }

    /// Like the real collector, this reads the object and its owners from the server.
    fn collect(&self, api: &Api, work: &Work) -> Option<Plan> {
        let (Work::AttemptDelete(uid) | Work::Orphan(uid)) = work;
        let latest = api.find_uid(uid).map(|(target, stored)| item(target, stored))?;
        let owner_state = |owner: &OwnerReference| match api.find_uid(&owner.uid) {
            Some((target, stored)) if item(target, stored).waits_for_dependents() => OwnerState::Waiting,
            Some(_) => OwnerState::Present,
            None => OwnerState::Absent,
        };
        Some(match work {
            Work::AttemptDelete(_) => self.graph.attempt_delete(&latest, owner_state).0,
            Work::Orphan(_) if self.monitors.is_synced(api) => Graph::orphan(Lookup::known(&self.graph), &latest),
            Work::Orphan(_) => Graph::orphan(Lookup::unknown(), &latest),
        })
    }

    fn write(&mut self, api: &mut Api, key: &Key, conflicts: bool) -> Result<(), String> {
        let Some(task) = self.tasks.get_mut(key) else { return Ok(()) };
        let Some(action) = task.actions.pop_front() else { return Ok(()) };
        let doomed = match (&action, key) {
            (Action::Delete { uid, .. }, Key::Garbage(_)) => {
                api.find_uid(uid).map(|(target, stored)| item(target, stored))
            }
            _ => None,
        };
        let revision = api.revision();
        let result = if conflicts { Err(Rejected::Conflict) } else { api.execute(&action) };
        api.note(&format!("{}: {result:?}", describe(&action)));
        if let Some((target, _)) = api.events.get(revision) {
            task.written.insert(target.gvr.clone(), revision + 1);
        }
        if let Err(rejected) = result {
            task.actions.clear();
            let is_pod = matches!(&action, Action::Create { gvr, .. } if gvr.resource == k8s_openapi::api::core::v1::Pod::PLURAL);
            task.name_taken = rejected == Rejected::AlreadyExists && !is_pod;
            return Ok(());
        }
        let is_alive =
            |owner: &OwnerReference| api.find_uid(&owner.uid).is_some_and(|(_, stored)| !stored.value.is_deleting());
        match doomed.filter(|item| item.owners.iter().any(is_alive)) {
            Some(item) => Err(format!("the garbage collector deleted {} {}, which has an owner", item.kind, item.key)),
            None => Ok(()),
        }
    }
}

fn scale_of(api: &Api, owner: &OwnerReference) -> Option<disruption::Scale> {
    let (_, stored) = api.find_uid(&owner.uid)?;
    Some((owner.uid.clone(), stored.typed::<ReplicaSet>()?.spec.as_ref()?.replicas?))
}

fn describe(action: &Action) -> String {
    match action {
        Action::Update { gvr, subresource, object } => {
            format!("update {} {} {subresource}", gvr.resource, object.name())
        }
        other => other.to_string(),
    }
}
