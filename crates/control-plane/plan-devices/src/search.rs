//! A backtracking search for devices that satisfy all requests of a pod's claims at once.

use std::collections::HashMap;

use coracle_api_meta::Quantity;
use coracle_plan_core::devices::tolerates;
use k8s_openapi::api::resource::v1::DeviceConstraint;

use crate::Refusal;
use crate::capacity::{Amounts, amount, consumption};
use crate::inventory::key_of;
use crate::pool::{Candidate, NodeDevices, consumed_counters};
use crate::request::{Alternative, PendingClaim};
use crate::selector::{all_match, attribute};

/// Source: `AllocationResultsMaxSize`.
const CLAIM_DEVICES_MAX: usize = 32;
/// Limits the depth of the recursion, which is one call per device and two per request.
const POD_DEVICES_MAX: usize = 256;
/// The limit of devices tried for one node. The search is exponential for claims that nearly fit.
const STEPS_MAX: usize = 50_000;

/// A device that was chosen for a request.
pub(crate) struct Pick<'a> {
    /// The index of the claim.
    pub claim: usize,
    pub request: &'a Alternative,
    pub candidate: &'a Candidate<'a>,
    pub consumed: Amounts<'a>,
}

/// Returns the devices for `claims`, in the order of their requests.
pub(crate) fn search<'a>(claims: &[&'a PendingClaim], node: &'a NodeDevices<'a>) -> Result<Vec<Pick<'a>>, Refusal> {
    let mut requests = Vec::new();
    for (index, pending) in claims.iter().enumerate() {
        let least = |alternatives: &Vec<Alternative>| alternatives.iter().map(|one| one.count.unwrap_or(1)).min();
        let least = pending.requests.iter().filter_map(least).fold(0, usize::saturating_add);
        if least > CLAIM_DEVICES_MAX {
            let claim = key_of(&pending.claim);
            return Err(Refusal::Error(format!(
                "claim {claim}: number of requested devices {least} exceeds the claim limit of {CLAIM_DEVICES_MAX}"
            )));
        }
        requests.extend(pending.requests.iter().map(|alternatives| (index, alternatives.as_slice())));
    }
    let mut search = Search { claims, node, requests, picks: Vec::new(), matches: HashMap::new(), steps: 0 };
    if search.solve(0)? {
        return Ok(search.picks);
    }
    let reason =
        if node.invalid.is_empty() { "cannot allocate all claims" } else { "invalid resource pools were encountered" };
    Err(Refusal::Unschedulable(reason.to_owned()))
}

struct Search<'s, 'a> {
    claims: &'s [&'a PendingClaim],
    node: &'a NodeDevices<'a>,
    /// The requests of all claims, each with the index of its claim.
    requests: Vec<(usize, &'a [Alternative])>,
    picks: Vec<Pick<'a>>,
    /// Results of selectors by request, alternative and device. They are evaluated lazily, as upstream does, so that
    /// an error counts only for a device that is considered.
    matches: HashMap<(usize, Option<usize>, usize), bool>,
    steps: usize,
}

/// The alternative that is being tried for a request.
#[derive(Clone, Copy)]
struct Goal<'a> {
    /// An index into [`Search::requests`].
    index: usize,
    claim: usize,
    request: &'a Alternative,
}

impl<'a> Search<'_, 'a> {
    /// Satisfies the requests from `index` on. Leaves the picks unchanged if that is impossible.
    fn solve(&mut self, index: usize) -> Result<bool, Refusal> {
        let Some(&(claim, alternatives)) = self.requests.get(index) else { return Ok(true) };
        for request in alternatives {
            let goal = Goal { index, claim, request };
            let solved = match request.count {
                Some(count) => self.has_room(goal, count)? && self.choose(goal, count, 0)?,
                None => self.choose_all(goal)?,
            };
            if solved {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_room(&self, goal: Goal<'a>, count: usize) -> Result<bool, Refusal> {
        let of_claim = self.picks.iter().filter(|pick| pick.claim == goal.claim).count();
        let has_room = count.saturating_add(of_claim) <= CLAIM_DEVICES_MAX;
        if has_room && self.picks.len() + count > POD_DEVICES_MAX {
            return Err(Refusal::Error(format!("the claims of a pod can have at most {POD_DEVICES_MAX} devices")));
        }
        Ok(has_room)
    }

    /// Picks `count` more devices from `start` on, then continues with the next request.
    fn choose(&mut self, goal: Goal<'a>, count: usize, start: usize) -> Result<bool, Refusal> {
        if count == 0 {
            return self.solve(goal.index + 1);
        }
        for (at, candidate) in self.node.devices.iter().enumerate().skip(start) {
            if !self.is_free(goal, candidate) || !self.matches(goal, at, candidate)? {
                continue;
            }
            if count > 1 && self.possible(goal, at).take(count).count() < count {
                break;
            }
            if self.pick(goal, candidate)? {
                if self.choose(goal, count - 1, at + 1)? {
                    return Ok(true);
                }
                self.picks.pop();
            }
        }
        Ok(false)
    }

    /// Returns the free devices from `start` on that are not known to be unsuitable.
    fn possible(&self, goal: Goal<'a>, start: usize) -> impl Iterator<Item = usize> {
        let each = self.node.devices.iter().enumerate().skip(start).filter(move |(at, candidate)| {
            self.matches.get(&(goal.index, goal.request.rank, *at)) != Some(&false) && self.is_free(goal, candidate)
        });
        each.map(|(at, _)| at)
    }

    /// Picks every matching device, of which there must be one, then continues with the next request.
    fn choose_all(&mut self, goal: Goal<'a>) -> Result<bool, Refusal> {
        let updating = self.node.incomplete.iter().map(|pool| (pool, "being updated"));
        if let Some((pool, state)) = updating.chain(self.node.invalid.iter().map(|pool| (pool, "invalid"))).next() {
            let claim = key_of(&self.claims[goal.claim].claim);
            let request = &goal.request.name;
            return Err(Refusal::Error(format!(
                "claim {claim}, request {request}: asks for all devices, but resource pool {pool} is currently {state}"
            )));
        }
        let mut all = Vec::new();
        for (at, candidate) in self.node.devices.iter().enumerate() {
            if self.matches(goal, at, candidate)? {
                all.push(candidate);
            }
        }
        let before = self.picks.len();
        let mut picked = !all.is_empty() && self.has_room(goal, all.len())?;
        for candidate in all {
            picked = picked && self.is_free(goal, candidate) && self.pick(goal, candidate)?;
        }
        if picked && self.solve(goal.index + 1)? {
            return Ok(true);
        }
        self.picks.truncate(before);
        Ok(false)
    }

    fn matches(&mut self, goal: Goal<'a>, at: usize, candidate: &Candidate<'a>) -> Result<bool, Refusal> {
        let key = (goal.index, goal.request.rank, at);
        if let Some(known) = self.matches.get(&key) {
            return Ok(*known);
        }
        let selected = all_match(&goal.request.selectors, &candidate.slice.driver, candidate.device);
        let matches = selected.map_err(Refusal::Error)? && self.consumption(goal, candidate)?.is_some();
        self.matches.insert(key, matches);
        Ok(matches)
    }

    fn consumption(&self, goal: Goal<'a>, candidate: &Candidate<'a>) -> Result<Option<Amounts<'a>>, Refusal> {
        consumption(candidate.device, &goal.request.capacity).map_err(|name| {
            let claim = key_of(&self.claims[goal.claim].claim);
            let request = &goal.request.name;
            let device = &candidate.device.name;
            Refusal::Error(format!(
                "claim {claim}, request {request}: checking capacity for device {device}: \
                 capacity {name:?}: capacity value is negative"
            ))
        })
    }

    fn picks_of(&self, candidate: &Candidate<'a>) -> impl Iterator<Item = &Pick<'a>> {
        self.picks.iter().filter(move |pick| std::ptr::eq(pick.candidate, candidate))
    }

    /// Returns whether no other allocation or taint excludes the device.
    fn is_free(&self, goal: Goal<'a>, candidate: &Candidate<'a>) -> bool {
        let taints = candidate.device.taints.iter().flatten().chain(candidate.added_taints.iter().copied());
        let mut taints = taints.filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"));
        if taints.any(|taint| !goal.request.tolerations.iter().any(|toleration| tolerates(toleration, taint))) {
            return false;
        }
        match (candidate.is_shareable(), goal.request.admin_access) {
            (true, true) => true,
            (true, false) => candidate.holders.iter().all(|(_, result)| result.share_id.is_some()),
            (false, true) => self.picks_of(candidate).all(|pick| pick.claim != goal.claim),
            (false, false) => candidate.holders.is_empty() && self.picks_of(candidate).next().is_none(),
        }
    }

    /// Adds the device to the picks if capacity, counters and constraints allow it.
    fn pick(&mut self, goal: Goal<'a>, candidate: &'a Candidate<'a>) -> Result<bool, Refusal> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return Err(Refusal::Unschedulable("timed out trying to allocate devices".to_owned()));
        }
        let consumed = if candidate.is_shareable() { self.consumption(goal, candidate)? } else { None };
        let consumed = consumed.unwrap_or_default();
        if !self.has_capacity(candidate, &consumed) || !self.has_counters(candidate) {
            return Ok(false);
        }

        let fits = self.claims[goal.claim].constraints().all(|constraint| self.satisfies(constraint, goal, candidate));
        if fits {
            self.picks.push(Pick { claim: goal.claim, request: goal.request, candidate, consumed });
        } else if goal.request.count.is_none() {
            // A claim contradicts itself if it asks for all devices and excludes one of them.
            let claim = key_of(&self.claims[goal.claim].claim);
            let request = &goal.request.name;
            let device = format!("{}/{}/{}", candidate.slice.driver, candidate.slice.pool.name, candidate.device.name);
            return Err(Refusal::Error(format!(
                "claim {claim}, request {request}: cannot add device {device} because a claim constraint would not be satisfied"
            )));
        }
        Ok(fits)
    }

    fn has_capacity(&self, candidate: &Candidate<'a>, consumed: &Amounts<'a>) -> bool {
        candidate.device.capacity.iter().flatten().all(|(name, capacity)| {
            let Some(requested) = consumed.get(name.as_str()) else { return true };
            let held = candidate.holders.iter().filter_map(|(_, result)| result.consumed_capacity.as_ref()?.get(name));
            let picked = self.picks_of(candidate).filter_map(|pick| pick.consumed.get(name.as_str()).copied());
            // A stored allocation can have a negative amount, which frees nothing.
            let held = held.map(amount).filter(|held| !held.is_negative());
            held.chain(picked).fold(*requested, |sum, more| sum.plus(&more)) <= amount(&capacity.value)
        })
    }

    /// A device consumes its counters once, however often it is allocated.
    fn has_counters(&self, candidate: &Candidate<'a>) -> bool {
        let is_in_use = !candidate.holders.is_empty() || self.picks_of(candidate).next().is_some();
        if is_in_use || candidate.device.consumes_counters.is_none() {
            return true;
        }
        let mut others: Vec<&Candidate<'a>> = Vec::new();
        for other in self.picks.iter().map(|pick| pick.candidate) {
            let is_new = other.holders.is_empty() && !others.iter().any(|seen| std::ptr::eq(*seen, other));
            if is_new && other.pool == candidate.pool {
                others.push(other);
            }
        }
        consumed_counters(candidate.device).all(|(key, needed)| {
            let picked = others.iter().flat_map(|other| consumed_counters(other.device));
            let total = picked.filter(|(other, _)| *other == key).fold(needed, |sum, (_, more)| sum.plus(&more));
            let left = self.node.counters.get(candidate.pool).and_then(|counters| counters.get(&key));
            total <= left.copied().unwrap_or(Quantity::ZERO)
        })
    }

    fn satisfies(&self, constraint: &DeviceConstraint, goal: Goal<'a>, candidate: &Candidate<'a>) -> bool {
        let covers = |request: &Alternative| request.is_in(constraint.requests.as_deref());
        if !covers(goal.request) {
            return true;
        }
        let Some(name) = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref()) else {
            return false;
        };
        let value_of = |candidate: &Candidate<'a>| attribute(&candidate.slice.driver, candidate.device, name);
        let value = value_of(candidate);
        let must_match = constraint.match_attribute.is_some();
        let mut others = self.picks.iter().filter(|pick| pick.claim == goal.claim && covers(pick.request));
        value.is_some() && others.all(|other| (value_of(other.candidate) == value) == must_match)
    }
}
