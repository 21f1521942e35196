//! The controller manager: plans from its cache, writes one action at a time, and then waits for the cache.

use std::collections::{BTreeMap, VecDeque};

use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_api_types::Object;
use coracle_plan_controllers::gc::{Graph, Item, OwnerState, Work};
use coracle_plan_controllers::{deployment, disruption, replicaset, statefulset};
use coracle_plan_core::rng::Rng;
use coracle_plan_core::{Action, Plan, Target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::api::{Api, Rejected, Stored, is_deleting, list};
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

pub struct Controllers {
    cache: Cache,
    graph: Graph,
    tasks: BTreeMap<Key, Task>,
}

fn item(target: &Target, stored: &Stored) -> Item {
    let metadata = &stored.value["metadata"];
    Item {
        gvr: target.gvr.clone(),
        kind: stored.value.kind().to_owned(),
        key: target.key.clone(),
        uid: stored.value.uid().to_owned(),
        resource_version: stored.value.resource_version().to_owned(),
        deleting: is_deleting(&stored.value),
        finalizers: coracle_json::from_value(metadata["finalizers"].clone()).unwrap_or_default(),
        owners: coracle_json::from_value(metadata["ownerReferences"].clone()).unwrap_or_default(),
    }
}

impl Controllers {
    pub fn start(api: &Api) -> Self {
        let mut controllers = Self { cache: Cache::default(), graph: Graph::default(), tasks: BTreeMap::new() };
        controllers.catch_up(api);
        controllers
    }

    pub fn catch_up(&mut self, api: &Api) {
        let changes = self.cache.catch_up(api);
        self.observe(changes);
    }

    pub fn deliver(&mut self, api: &Api, rng: &mut Rng) {
        let changes = self.cache.deliver(api, rng);
        self.observe(changes);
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
        if task.is_some_and(is_busy) {
            return;
        }
        let plan = match key {
            Key::Object(target) => self.plan(api, target, task.is_some_and(|task| task.name_taken)),
            Key::Garbage(work) => self.collect(api, work),
        };
        let actions =
            plan.into_iter().flat_map(|plan| plan.actions).filter(|action| !matches!(action, Action::Event(_)));
        self.tasks.insert(key.clone(), Task { actions: actions.collect(), ..Task::default() });
    }

    fn plan(&self, api: &Api, target: &Target, name_taken: bool) -> Option<Plan> {
        let (objects, now) = (&self.cache.objects, api.now);
        let (stored, pods) = (objects.get(target)?, &list(objects));
        Some(match stored.value.kind() {
            "Deployment" => {
                let failure =
                    name_taken.then(|| deployment::CreateFailure { message: "exists".to_owned(), name_taken });
                deployment::plan(
                    &deployment::View { deployment: &*stored.typed()?, sets: &list(objects), pods, failure },
                    now,
                )
            }
            "ReplicaSet" => replicaset::plan(&replicaset::View::of(&*stored.typed()?, pods, None), now),
            "StatefulSet" => statefulset::plan(
                &statefulset::View {
                    set: &*stored.typed()?,
                    pods,
                    revisions: &list(objects),
                    claims: &[],
                    name_taken,
                    failed_wait: &|_, _| None,
                },
                now,
            ),
            _ => disruption::plan(&disruption::View { budget: &*stored.typed()?, pods, scale: &|_| None }, now),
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
            Work::Orphan(_) => self.graph.orphan(&latest),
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
            |owner: &OwnerReference| api.find_uid(&owner.uid).is_some_and(|(_, stored)| !is_deleting(&stored.value));
        match doomed.filter(|item| item.owners.iter().any(is_alive)) {
            Some(item) => Err(format!("the garbage collector deleted {} {}, which has an owner", item.kind, item.key)),
            None => Ok(()),
        }
    }
}

fn describe(action: &Action) -> String {
    match action {
        Action::Update { gvr, subresource, object } => {
            format!("update {} {} {subresource}", gvr.resource, object.name())
        }
        other => other.to_string(),
    }
}
