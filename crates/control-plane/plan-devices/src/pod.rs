//! The claims of one pod, and their assignment on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::devices::{RESERVATIONS_MAX, claim_name, is_reserved_for, reservation, reservations};
use coracle_plan_core::node::selector_matches;
use coracle_plan_core::owner::is_controlled_by;
use k8s_openapi::api::core::v1::{Node, Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};

use crate::inventory::key_of;
use crate::pool::NodeDevices;
use crate::request::PendingClaim;
use crate::search::search;
use crate::{Inventory, Readiness, Refusal, extended, readiness, result};

/// How a claim has changed since the pod was scheduled. Holds its key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimChanged {
    /// It is deleted or replaced.
    #[error("claim {0} got deleted in the meantime")]
    Deleted(String),
    /// Its allocation differs.
    #[error("claim {0} got allocated or deallocated elsewhere in the meantime")]
    Reallocated(String),
}

/// Source: `FirstAvailableDeviceRequestMaxSize`.
const SUBREQUESTS_MAX: usize = 8;

/// What a pod needs of DRA, prepared once for all nodes.
#[derive(Debug)]
pub struct PodClaims<'a> {
    pod: &'a Pod,
    allocated: Vec<Arc<ResourceClaim>>,
    pending: Vec<PendingClaim>,
    /// Class names by extended resource.
    extended: BTreeMap<String, String>,
}

/// The claims of a pod on one node.
#[derive(Debug, Clone, Default)]
pub struct Assignment {
    /// What to reserve when the pod is bound.
    pub claims: Vec<ClaimUse>,
    /// Higher if more preferred subrequests were satisfied.
    pub score: usize,
}

/// A claim to reserve for a pod.
#[derive(Debug, Clone)]
pub struct ClaimUse {
    /// The claim as the scheduler last saw it.
    pub claim: Arc<ResourceClaim>,
    /// The allocation to write, unless the claim has one.
    pub allocation: Option<AllocationResult>,
    /// If set, the claim is for extended resources: it must be created, and this written to the pod's status.
    pub extended: Option<PodExtendedResourceClaimStatus>,
}

impl<'a> PodClaims<'a> {
    /// Returns `None` if the pod needs no devices.
    ///
    /// # Errors
    /// If the claims cannot be used on any node.
    pub fn new(pod: &'a Pod, inventory: &Inventory) -> Result<Option<Self>, Refusal> {
        let extended = extended::classes(pod, inventory);
        if !extended.is_empty() && inventory.claim(&extended::claim_key(pod)).is_some() {
            return Err(Refusal::Unschedulable("cannot schedule extended resource claim".to_owned()));
        }
        let mut allocated = Vec::new();
        let mut pending = Vec::new();
        for claim in claims_of(pod, inventory).map_err(Refusal::Unschedulable)? {
            let key = key_of(&claim);
            if allocation_of(&claim).is_some() {
                if reservations(&claim).len() >= RESERVATIONS_MAX && !is_reserved_for(&claim, pod) {
                    return Err(Refusal::Unschedulable("resourceclaim in use".to_owned()));
                }
                allocated.push(claim);
            } else if inventory.is_assumed(&key) {
                return Err(Refusal::Unschedulable(format!(
                    "resource claim {key} is in the process of being allocated"
                )));
            } else {
                pending.push(PendingClaim::new(claim, inventory)?);
            }
        }
        let is_needed = !(allocated.is_empty() && pending.is_empty() && extended.is_empty());
        Ok(is_needed.then_some(Self { pod, allocated, pending, extended }))
    }

    /// Returns whether the score can differ between nodes.
    #[must_use]
    pub fn has_alternatives(&self) -> bool {
        self.pending.iter().flat_map(|pending| &pending.requests).any(|alternatives| alternatives.len() > 1)
    }

    /// Chooses devices on `node` for the claims that have none.
    ///
    /// # Errors
    /// If the node cannot reach the allocated devices, or has too few free ones.
    pub fn assign(&self, inventory: &Inventory, node: &Node) -> Result<Assignment, Refusal> {
        if !self.allocated.iter().all(|claim| is_available_on(claim, node)) {
            return Err(Refusal::Unschedulable("resourceclaim not available on the node".to_owned()));
        }
        let reuse = |claim: &Arc<ResourceClaim>| ClaimUse { claim: claim.clone(), allocation: None, extended: None };
        let mut assignment = Assignment { claims: self.allocated.iter().map(reuse).collect(), score: 0 };
        let (generated, status) = extended::claim_on(self.pod, &self.extended, node).unzip();
        let generated = generated.map(|claim| PendingClaim::new(Arc::new(claim), inventory)).transpose()?;
        let pending: Vec<&PendingClaim> = self.pending.iter().chain(&generated).collect();
        if pending.is_empty() {
            return Ok(assignment);
        }
        let devices = NodeDevices::gather(inventory, node);
        let picks = search(&pending, &devices)?;
        for (index, PendingClaim { claim, .. }) in pending.iter().enumerate() {
            let mut picks: Vec<_> = picks.iter().filter(|pick| pick.claim == index).collect();
            let allocation = Some(result::allocation(claim, &picks, node.name()));
            let extended = status.clone().filter(|_| index == self.pending.len());
            assignment.claims.push(ClaimUse { claim: claim.clone(), allocation, extended });
            picks.dedup_by(|a, b| a.request.name == b.request.name);
            let ranks = picks.iter().filter_map(|pick| pick.request.rank);
            assignment.score += ranks.map(|rank| SUBREQUESTS_MAX.saturating_sub(rank)).sum::<usize>();
        }
        Ok(assignment)
    }
}

/// For a pod that fits nowhere, returns a claim to deallocate, and the leftover claim for extended resources to
/// delete. An allocation that no other pod uses and that excludes a node may be what keeps the pod from running.
#[must_use]
pub fn claims_to_release<'a>(
    pod: &Pod,
    inventory: &Inventory,
    nodes: impl Iterator<Item = &'a Node> + Clone,
) -> (Option<Arc<ResourceClaim>>, Option<Arc<ResourceClaim>>) {
    let stuck = claims_of(pod, inventory).unwrap_or_default().into_iter().find(|claim| {
        reservations(claim).iter().all(|reserved| reserved.uid == pod.uid())
            && allocation_of(claim).is_some()
            && nodes.clone().any(|node| !is_available_on(claim, node))
    });
    let leftover = inventory.claim(&extended::claim_key(pod));
    (stuck, leftover.filter(|claim| is_controlled_by(&claim.metadata, pod.uid())).cloned())
}

/// Returns `claim` reserved for the pod, with `allocation` if that is new. `planned` is the claim as it was when the
/// node was chosen.
///
/// # Errors
/// If the claim has changed in a way that invalidates that choice.
pub fn reserved(mut claim: ResourceClaim, planned: &ClaimUse, pod: &Pod) -> Result<ResourceClaim, ClaimChanged> {
    let key = key_of(&claim);
    if claim.is_deleting() || (planned.extended.is_none() && claim.uid() != planned.claim.uid()) {
        return Err(ClaimChanged::Deleted(key.to_string()));
    }
    let devices = |claim| allocation_of(claim).map(|found| (&found.devices, &found.node_selector));
    if devices(&claim) != devices(&planned.claim) {
        return Err(ClaimChanged::Reallocated(key.to_string()));
    }
    let is_reserved = is_reserved_for(&claim, pod);
    let status = claim.status.get_or_insert_default();
    status.allocation = status.allocation.take().or_else(|| planned.allocation.clone());
    if !is_reserved {
        status.reserved_for.get_or_insert_default().push(reservation(pod));
    }
    Ok(claim)
}

fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

fn is_available_on(claim: &ResourceClaim, node: &Node) -> bool {
    let selector = allocation_of(claim).and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| selector_matches(selector, node))
        && !matches!(readiness(claim), Readiness::Failed(_))
}

/// Returns the distinct claims in the pod's spec.
fn claims_of(pod: &Pod, inventory: &Inventory) -> Result<Vec<Arc<ResourceClaim>>, String> {
    let mut claims: Vec<Arc<ResourceClaim>> = Vec::new();
    for entry in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        let Some(name) = claim_name(pod, entry)? else { continue };
        let key = ObjectKey::new(pod.namespace(), name);
        let claim = inventory.claim(&key).ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;
        if claim.is_deleting() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        if entry.resource_claim_name.is_none() && !is_controlled_by(&claim.metadata, pod.uid()) {
            let pod = ObjectKey::new(pod.namespace(), pod.name());
            return Err(format!("ResourceClaim {key} was not created for Pod {pod} (Pod is not owner)"));
        }
        coracle_budget::spend(claims.len());
        if !claims.iter().any(|other| other.name() == name) {
            claims.push(claim.clone());
        }
    }
    Ok(claims)
}
