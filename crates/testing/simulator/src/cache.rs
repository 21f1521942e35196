//! The informers of one process. Each resource lags behind the server by its own amount.

use std::collections::BTreeMap;

use coracle_api_meta::Gvr;
use coracle_plan_core::Target;
use coracle_plan_core::rng::Rng;

use crate::api::{Api, Objects, Stored};

pub struct Change {
    pub target: Target,
    pub old: Option<Stored>,
    pub new: Option<Stored>,
}

#[derive(Default)]
pub struct Cache {
    pub objects: Objects,
    revisions: BTreeMap<Gvr, usize>,
}

impl Cache {
    pub fn revision(&self, gvr: &Gvr) -> usize {
        self.revisions.get(gvr).copied().unwrap_or_default()
    }

    /// Returns whether a resource has had its first list.
    pub fn has_listed(&self, gvr: &Gvr) -> bool {
        self.revisions.contains_key(gvr)
    }

    pub fn is_synced(&self, api: &Api) -> bool {
        api.last_changes.keys().all(|gvr| self.has_listed(gvr))
    }

    /// Delivers the next few events of one resource, or loses them all and lists it again.
    pub fn deliver(&mut self, api: &Api, rng: &mut Rng) -> Vec<Change> {
        let late = self.late(api);
        let Some(gvr) = late.get(rng.below(late.len().max(1))) else { return Vec::new() };
        if rng.below(4) == 0 || !self.has_listed(gvr) {
            return self.list(api, gvr);
        }
        let events =
            api.events.iter().enumerate().skip(self.revision(gvr)).filter(|(_, (target, _))| target.gvr == *gvr);
        let apply = |(index, (target, new)): (usize, &(Target, Option<Stored>))| {
            self.revisions.insert(gvr.clone(), index + 1);
            self.set(target, new.clone())
        };
        events.take(1 + rng.below(6)).map(apply).collect()
    }

    pub fn catch_up(&mut self, api: &Api) -> Vec<Change> {
        self.late(api).iter().flat_map(|gvr| self.list(api, gvr)).collect()
    }

    fn late(&self, api: &Api) -> Vec<Gvr> {
        let is_late = |(gvr, revision): &(&Gvr, &usize)| self.revision(gvr) < **revision;
        api.last_changes.iter().filter(is_late).map(|(gvr, _)| gvr.clone()).collect()
    }

    fn list(&mut self, api: &Api, gvr: &Gvr) -> Vec<Change> {
        let events = api.events.iter().skip(self.revision(gvr)).filter(|(target, _)| target.gvr == *gvr);
        let last: BTreeMap<&Target, &Option<Stored>> = events.map(|(target, new)| (target, new)).collect();
        self.revisions.insert(gvr.clone(), api.revision());
        last.into_iter().map(|(target, new)| self.set(target, new.clone())).collect()
    }

    fn set(&mut self, target: &Target, new: Option<Stored>) -> Change {
        let old = match &new {
            Some(new) => self.objects.insert(target.clone(), new.clone()),
            None => self.objects.remove(target),
        };
        Change { target: target.clone(), old, new }
    }
}
