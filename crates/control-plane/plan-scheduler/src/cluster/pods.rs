//! The pods on known nodes, indexed by UID, namespace, label, PVC and affinity term.

use std::sync::Arc;

use coracle_api_meta::ObjectKey;

use super::NodeId;
use super::query::{AffinityTerm, label_hashes, namespace_hash};
use crate::info::PodInfo;
use crate::{HashMap, HashSet, hash_of};

/// A pod and its node.
#[derive(Debug, Clone)]
pub struct Placed {
    pub pod: Arc<PodInfo>,
    pub node: NodeId,
    /// The binding has not been observed yet.
    pub is_assumed: bool,
}

#[derive(Debug, Clone, Default)]
pub struct PodIndex {
    slots: Vec<Option<Placed>>,
    free: Vec<u32>,
    by_uid: HashMap<Box<str>, u32>,
    /// Slots by [`hashes`]. Hashes can collide, so readers check the pods that they get.
    postings: HashMap<u64, HashSet<u32>>,
    /// The distinct affinity terms and how often each is used, by the anchor of their query.
    terms: HashMap<(u64, u64), Vec<(Arc<AffinityTerm>, usize)>>,
}

fn hashes(pod: &PodInfo) -> impl Iterator<Item = u64> {
    let claims = pod.claims.iter().map(|claim| claim_hash(&claim.key));
    let terms = pod.terms.iter().map(|term| term.hash);
    label_hashes(pod.labels()).chain([namespace_hash(pod.namespace())]).chain(claims).chain(terms)
}

fn claim_hash(key: &ObjectKey) -> u64 {
    hash_of(("claim", key))
}

impl PodIndex {
    pub fn get(&self, uid: &str) -> Option<&Placed> {
        self.slots[*self.by_uid.get(uid)? as usize].as_ref()
    }

    /// The caller may only replace the pod by one with the same labels.
    pub fn get_mut(&mut self, uid: &str) -> Option<&mut Placed> {
        self.slots[*self.by_uid.get(uid)? as usize].as_mut()
    }

    pub fn insert(&mut self, placed: Placed) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        });
        self.by_uid.insert(placed.pod.uid().into(), slot);
        for hash in hashes(&placed.pod) {
            self.postings.entry(hash).or_default().insert(slot);
        }
        for term in &placed.pod.terms {
            let known = self.terms.entry(term.query.anchor()).or_default();
            match known.iter_mut().find(|(other, _)| other == term) {
                Some((_, uses)) => *uses += 1,
                None => known.push((term.clone(), 1)),
            }
        }
        self.slots[slot as usize] = Some(placed);
    }

    pub fn remove(&mut self, uid: &str) -> Option<Placed> {
        let slot = self.by_uid.remove(uid)?;
        let placed = self.slots[slot as usize].take()?;
        self.free.push(slot);
        for hash in hashes(&placed.pod) {
            if self.postings.get_mut(&hash).is_some_and(|slots| slots.remove(&slot) && slots.is_empty()) {
                self.postings.remove(&hash);
            }
        }
        for term in &placed.pod.terms {
            let anchor = term.query.anchor();
            let Some(known) = self.terms.get_mut(&anchor) else { continue };
            known.retain_mut(|(other, uses)| {
                *uses -= usize::from(other == term);
                *uses > 0
            });
            if known.is_empty() {
                self.terms.remove(&anchor);
            }
        }
        Some(placed)
    }

    /// Visits the pods that have a hash of the rarest of the sets, or all pods if there is no set.
    pub fn visit(&self, alternatives: &[Vec<u64>], visit: impl FnMut(&Placed)) {
        let size = |hashes: &&Vec<u64>| -> usize {
            hashes.iter().filter_map(|hash| self.postings.get(hash)).map(HashSet::len).sum()
        };
        match alternatives.iter().min_by_key(size) {
            Some(hashes) => hashes.iter().flat_map(|hash| self.with_hash(*hash)).for_each(visit),
            None => self.slots.iter().flatten().for_each(visit),
        }
    }

    fn with_hash(&self, hash: u64) -> impl Iterator<Item = &Placed> {
        self.postings.get(&hash).into_iter().flatten().filter_map(|slot| self.slots[*slot as usize].as_ref())
    }

    pub fn users_of_claim(&self, key: &ObjectKey) -> usize {
        let uses = |placed: &&Placed| placed.pod.claims.iter().any(|claim| claim.key == *key);
        self.with_hash(claim_hash(key)).filter(uses).count()
    }

    /// Returns the distinct terms that may select the pod.
    pub fn candidate_terms(&self, pod: &PodInfo) -> Vec<&Arc<AffinityTerm>> {
        if self.terms.is_empty() {
            return Vec::new();
        }
        let namespace = namespace_hash(pod.namespace());
        let anchors = label_hashes(pod.labels()).chain([0]).flat_map(|label| [(namespace, label), (0, label)]);
        anchors.filter_map(|anchor| self.terms.get(&anchor)).flatten().map(|(term, _)| term).collect()
    }
}
