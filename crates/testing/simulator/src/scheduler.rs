//! The scheduler: feeds its planner from a lagging cache, and binds some time after it has decided.

use std::collections::VecDeque;
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use coracle_api_types::Object as _;
use coracle_plan_core::Target;
use coracle_plan_core::rng::Rng;
use coracle_plan_scheduler::{ApiObject, Binding, Config, Failure, Nomination, Planner, Source, Step};
use k8s_openapi::api::core::v1::Pod;

use crate::Sabotage;
use crate::api::{Api, Stored};
use crate::cache::{Cache, Change};

pub struct Scheduler {
    cache: Cache,
    planner: Planner,
    in_flight: VecDeque<Binding>,
    sabotage: Option<Sabotage>,
}

fn object(stored: &Stored) -> Option<ApiObject> {
    let pod = stored.typed().map(ApiObject::Pod);
    pod.or_else(|| stored.typed().map(ApiObject::Node)).or_else(|| stored.typed().map(ApiObject::PodDisruptionBudget))
}

impl Scheduler {
    pub fn start(api: &Api, rng: &mut Rng, sabotage: Option<Sabotage>) -> Self {
        let mut planner = Planner::new(Arc::new(Config::default()), rng.next_u64());
        Source::ALL.into_iter().for_each(|source| planner.source_synced(source));
        let mut scheduler = Self { cache: Cache::default(), planner, in_flight: VecDeque::new(), sabotage };
        let changes = scheduler.cache.catch_up(api);
        scheduler.observe(api, changes);
        scheduler
    }

    pub fn deliver(&mut self, api: &Api, rng: &mut Rng) {
        let changes = self.cache.deliver(api, rng);
        self.observe(api, changes);
    }

    fn observe(&mut self, api: &Api, changes: Vec<Change>) {
        for Change { old, new, .. } in changes {
            let gone = old.filter(|old| new.as_ref().is_none_or(|new| new.value.uid() != old.value.uid()));
            gone.as_ref().and_then(object).iter().for_each(|old| self.planner.remove(old, api.now));
            new.as_ref().and_then(object).iter().for_each(|new| self.planner.set(new, api.now));
        }
    }

    pub(crate) fn step(&mut self, api: &mut Api, rng: &mut Rng) -> Result<(), String> {
        match self.in_flight.remove(rng.below(self.in_flight.len() + 1)) {
            Some(binding) => self.bind(api, &binding, rng.below(8) == 0),
            None => {
                self.decide(api);
                Ok(())
            }
        }
    }

    pub(crate) fn settle(&mut self, api: &mut Api) -> Result<(), String> {
        let changes = self.cache.catch_up(api);
        self.observe(api, changes);
        while self.decide(api) {}
        std::mem::take(&mut self.in_flight).iter().try_for_each(|binding| self.bind(api, binding, false))
    }

    /// Returns whether a pod was waiting.
    fn decide(&mut self, api: &mut Api) -> bool {
        match self.planner.next(api.now) {
            Some(Step::Bind(binding)) => self.in_flight.push_back(binding),
            Some(Step::Fail(failure)) => nominate(api, &failure),
            Some(Step::Extend(_)) => unreachable!("there are no extenders"),
            None => return false,
        }
        true
    }

    fn bind(&mut self, api: &mut Api, binding: &Binding, conflicts: bool) -> Result<(), String> {
        let target = Target::of(&**binding.pod.pod());
        let node = binding.node.as_str();
        let current = api.find_uid(binding.pod.uid()).map(|(_, stored)| stored.value.clone());
        if let Some(bound) = current.as_ref().and_then(|pod| pod["spec"]["nodeName"].as_str()) {
            return Err(format!("pod {} is on {bound} and was bound again, to {node}", target.key));
        }
        let succeeds = !conflicts && current.is_some_and(|pod| !pod.is_deleting());
        api.note(&format!("bind {} to {node}: {succeeds}", target.key));
        if succeeds {
            api.edit::<Pod>(&target.key, |pod| pod["spec"]["nodeName"] = node.into());
        }
        if !succeeds || self.sabotage == Some(Sabotage::ForgetBindings) {
            self.planner.binding_failed(binding, "conflict".to_owned(), api.now);
        }
        Ok(())
    }
}

fn nominate(api: &mut Api, failure: &Failure) {
    let set = |api: &mut Api, pod: &Pod, node: Option<&str>| {
        if api.find_uid(pod.uid()).is_some() {
            api.edit::<Pod>(&Target::of(pod).key, |pod| match node {
                Some(node) => pod["status"]["nominatedNodeName"] = node.into(),
                None => drop(pod["status"].as_object_mut().map(|status| status.remove("nominatedNodeName"))),
            });
        }
    };
    match &failure.nomination {
        Nomination::Keep => {}
        Nomination::Clear => set(api, failure.pod.pod(), None),
        Nomination::Preempt(preemption) => {
            set(api, failure.pod.pod(), Some(&preemption.node));
            preemption.displaced.iter().for_each(|displaced| set(api, displaced.pod(), None));
            for victim in &preemption.victims {
                if let Some(target) = api.find_uid(victim.uid()).map(|(target, _)| target.clone()) {
                    api.note(&format!("preempt {}", target.key));
                    api.delete(&target, None, false);
                }
            }
        }
    }
}
