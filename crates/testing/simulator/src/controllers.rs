//! The controller manager: plans from its cache, writes one action at a time, and then waits for the cache.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{Gvr, ObjectExt as _, ObjectKey};
use coracle_plan_controllers::gc::{Graph, Item, OwnerState, Work};
use coracle_plan_controllers::lookup::Lookup;
use coracle_plan_core::rng::Rng;
use coracle_plan_core::{Action, Plan, Progress, Target};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::Sabotage;
use crate::api::{Api, Rejected, Stored};
use crate::cache::{Cache, Change};
use crate::planners::{CONTROLLERS, Context, Memory};

/// Most keys need nothing, so a step tries this many.
const TRIES_MAX: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The position in [`CONTROLLERS`], and what that controller reconciles.
    Object(usize, ObjectKey),
    Garbage(Work),
}

#[derive(Default)]
struct Task {
    plan: Plan,
    progress: Progress,
    /// The writes in flight, by position. Empty once the plan is over.
    batch: Vec<usize>,
    /// The revision that the cache of each written resource has to reach.
    written: BTreeMap<Gvr, usize>,
    failure: Option<Rejected>,
}

impl Task {
    /// Goes on to the next writes, once those in flight are done.
    fn advance(&mut self) {
        while self.batch.is_empty() {
            self.batch = self.progress.next_batch(&self.plan);
            if self.batch.is_empty() {
                return;
            }
            self.batch.retain(|&position| !matches!(self.plan.actions()[position], Action::Event(_)));
        }
    }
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
    memory: Memory,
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
        let mut keys: BTreeSet<Key> = self.graph.all_work().into_iter().map(Key::Garbage).collect();
        for (target, stored) in &self.cache.objects {
            if self.sabotage == Some(Sabotage::IgnoreDeleting) && stored.value.is_deleting() {
                continue;
            }
            for (position, (name, resources, _)) in CONTROLLERS.iter().enumerate() {
                if resources.contains(&target.gvr.resource.as_str()) {
                    let has_one_key = ["node ipam", "trust bundle"].contains(name);
                    keys.insert(Key::Object(
                        position,
                        if has_one_key { ObjectKey::default() } else { target.key.clone() },
                    ));
                }
            }
        }
        keys.into_iter().collect()
    }

    fn running(&self) -> Vec<Key> {
        self.tasks.iter().filter(|(_, task)| !task.batch.is_empty()).map(|(key, _)| key.clone()).collect()
    }

    /// Makes one write of a running plan, or plans for one key.
    pub(crate) fn step(&mut self, api: &mut Api, rng: &mut Rng) -> Result<(), String> {
        let running = self.running();
        if !running.is_empty() && rng.below(3) > 0 {
            return self.write(api, &running[rng.below(running.len())], rng.below(12) == 0);
        }
        let keys = self.keys();
        for _ in 0..TRIES_MAX.min(keys.len()) {
            if self.reconcile(api, &keys[rng.below(keys.len())]) {
                break;
            }
        }
        Ok(())
    }

    /// Finishes the running plans, and reconciles every key once with a current cache.
    pub(crate) fn settle(&mut self, api: &mut Api) -> Result<(), String> {
        self.catch_up(api);
        for key in [self.running(), self.keys()].concat() {
            self.reconcile(api, &key);
            while self.tasks.get(&key).is_some_and(|task| !task.batch.is_empty()) {
                self.write(api, &key, false)?;
                self.catch_up(api);
            }
        }
        Ok(())
    }

    /// Returns whether a plan with writes has begun.
    fn reconcile(&mut self, api: &Api, key: &Key) -> bool {
        let is_busy = |task: &Task| {
            !task.batch.is_empty() || task.written.iter().any(|(gvr, revision)| self.cache.revision(gvr) < *revision)
        };
        if self.tasks.get(key).is_some_and(is_busy) || !self.cache.is_synced(api) {
            return false;
        }

        let failure = self.tasks.remove(key).and_then(|task| task.failure);
        let plan = match key {
            Key::Object(position, key) => CONTROLLERS[*position].2(&mut Context {
                key,
                objects: &self.cache.objects,
                api,
                monitors: &self.monitors,
                takes_unknown_for_absent: self.sabotage == Some(Sabotage::UnknownIsAbsent),
                failure,
                now: api.now + self.skew,
                memory: &mut self.memory,
            }),
            Key::Garbage(work) => self.collect(api, work),
        };

        let mut task = Task { plan: plan.unwrap_or_default(), ..Task::default() };
        task.advance();
        if task.batch.is_empty() {
            return false;
        }
        self.tasks.insert(key.clone(), task);
        true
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
        let Some(position) = task.batch.pop() else { return Ok(()) };
        let action = task.plan.actions()[position].clone();
        let doomed = match (&action, key) {
            (Action::Delete { uid, .. }, Key::Garbage(_)) => {
                api.find_uid(uid).map(|(target, stored)| item(target, stored))
            }
            _ => None,
        };
        let revision = api.revision();
        let result = if conflicts { Err(Rejected::Conflict) } else { api.execute(&action) };
        let name = match key {
            Key::Object(position, _) => CONTROLLERS[*position].0,
            Key::Garbage(_) => "garbage collector",
        };
        api.note(&format!("{name}: {}: {result:?}", describe(&action)));
        if let Some((target, _)) = api.events.get(revision) {
            task.written.insert(target.gvr.clone(), revision + 1);
        }
        if let Err(rejected) = result {
            task.failure = task.failure.or(Some(rejected));
            task.progress.fail(position);
        }
        if result.is_ok() || self.sabotage != Some(Sabotage::StopAtFailure) {
            task.advance();
        } else {
            task.batch.clear();
        }

        let is_alive =
            |owner: &OwnerReference| api.find_uid(&owner.uid).is_some_and(|(_, stored)| !stored.value.is_deleting());
        match doomed.filter(|item| result.is_ok() && item.owners.iter().any(is_alive)) {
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
