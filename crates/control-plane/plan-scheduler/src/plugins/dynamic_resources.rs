//! DynamicResources: allocates devices to the pod's ResourceClaims, with the allocator of `plan-devices`.
//! Source: `pkg/scheduler/framework/plugins/dynamicresources`.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::devices::{is_reserved_for, reservations};
use coracle_plan_devices::{ClaimUse, Inventory, PodClaims, Readiness, Refusal, claims_to_release, readiness};
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::DYNAMIC_RESOURCES;
use crate::cluster::{Cluster, NodeId, key_of, version_of};
use crate::info::PodInfo;
use crate::object::{ApiObject, Source};
use crate::plugin::{Filter, NodeView, Plugin, PostFilter, PreFilter, Write, normalize};
use crate::queue::ClusterEvent;
use crate::status::{FilterResult, Rejection};

/// The resource version with which an allocation was stored, once it has been.
pub type WrittenVersion = Arc<OnceLock<u64>>;

/// A write to a ResourceClaim.
#[derive(Debug, Clone)]
pub enum DeviceWrite {
    /// Reserves the claim for the pod, and allocates it unless it is already.
    Reserve(Box<ClaimUse>, WrittenVersion),
    /// Gives up the claim's allocation, so that it can be allocated for another node.
    Deallocate(Arc<ResourceClaim>),
    /// Deletes the claim for extended resources that a failed binding left behind.
    Delete(Arc<ResourceClaim>),
}

impl DeviceWrite {
    /// Returns whether the pod must wait for drivers before it is bound.
    pub(crate) fn has_binding_conditions(&self) -> bool {
        let Self::Reserve(planned, _) = self else { return false };
        let allocation = planned.allocation.as_ref().or_else(|| planned.claim.status.as_ref()?.allocation.as_ref());
        let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
        results.into_iter().flatten().any(|result| result.binding_conditions.iter().flatten().next().is_some())
    }
}

/// The ResourceClaims, ResourceSlices and DeviceClasses.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    inventory: Inventory,
    /// One for each assumed allocation.
    writes: BTreeMap<ObjectKey, WrittenVersion>,
}

impl Devices {
    /// Adds, updates or removes an object. Returns whether that can make a pod schedulable.
    pub(crate) fn apply(&mut self, object: &ApiObject, exists: bool) -> bool {
        match object {
            ApiObject::DeviceClass(class) => self.inventory.set_class(class, exists),
            ApiObject::ResourceSlice(slice) => self.inventory.set_slice(slice, exists),
            ApiObject::DeviceTaintRule(rule) => return self.inventory.set_taint_rule(rule, exists),
            ApiObject::ResourceClaim(claim) => {
                let key = key_of(&**claim);
                let is_same = exists && self.inventory.claim(&key).is_some_and(|old| old.status == claim.status);
                self.inventory.set_claim(claim, exists);
                // The allocation may have come and gone between two versions that the informer delivered.
                let is_settled =
                    self.writes.contains_key(&key) && (!self.inventory.is_assumed(&key) || self.has_seen_write(&key));
                if is_settled {
                    self.forget(&key);
                }
                return is_settled || !is_same;
            }
            _ => return false,
        }
        true
    }

    /// Returns whether a DeviceClass provides an extended resource.
    pub(crate) fn provides(&self, resource: &str) -> bool {
        self.inventory.class_for_resource(resource).is_some()
    }

    /// Returns the claims of `writes` whose devices are not ready yet, or why one will never be.
    pub(crate) fn unready_claims(&self, pod: &PodInfo, writes: &[Write]) -> Result<Vec<Arc<ResourceClaim>>, String> {
        let mut unready = Vec::new();
        for write in writes {
            let Write::Devices(DeviceWrite::Reserve(planned, written)) = write else { continue };
            let name = planned.claim.name();
            let claim = match self.inventory.claim(&key_of(&*planned.claim)) {
                Some(claim) if written.get().is_some_and(|written| version_of(&**claim) >= *written) => claim,
                None if planned.extended.is_none() => return Err(format!("resourceclaim {name:?} not found")),
                // The informer has not delivered the write yet, which creates the claim for extended resources.
                _ => {
                    unready.push(planned.claim.clone());
                    continue;
                }
            };
            if !is_reserved_for(claim, pod.pod()) {
                return Err(format!("claim {name} is no longer reserved for the pod"));
            }
            match readiness(claim) {
                Readiness::Ready => {}
                Readiness::Waiting => unready.push(claim.clone()),
                Readiness::Failed(message) => return Err(message),
            }
        }
        Ok(unready)
    }

    fn has_seen_write(&self, key: &ObjectKey) -> bool {
        let seen = self.inventory.claim(key).and_then(|claim| claim.resource_version().parse::<u64>().ok());
        self.writes.get(key).and_then(|written| written.get()).zip(seen).is_some_and(|(written, seen)| seen >= *written)
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.writes.remove(key);
        self.inventory.forget(key);
    }
}

/// Returns why a pod's wait for the `unready` claims has failed, and the writes that deallocate those that only it uses.
pub(crate) fn time_out(pod: &PodInfo, unready: &[Arc<ResourceClaim>]) -> (String, Vec<Write>) {
    let name = unready.first().map(|claim| claim.name()).unwrap_or_default();
    let own = unready.iter().filter(|claim| reservations(claim).len() == 1 && is_reserved_for(claim, pod.pod()));
    let writes = own.map(|claim| Write::Devices(DeviceWrite::Deallocate(claim.clone())));
    (format!("device binding timeout: claim={name}"), writes.collect())
}

/// The plugin that filters nodes by whether the pod's ResourceClaims can be allocated there.
#[derive(Debug)]
pub struct DynamicResources;

impl Plugin for DynamicResources {
    fn name(&self) -> &'static str {
        DYNAMIC_RESOURCES
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::Devices]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        may_need_devices(pod).then_some(Source::Devices)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let Some(claims) = claims_of(cluster, pod)? else { return Ok(None) };
        Ok(Some(Box::new(ClaimFilter { claims, inventory: &cluster.devices.inventory, error: OnceCell::new() })))
    }

    fn post_filter(&self, cluster: &Cluster, pod: &PodInfo) -> PostFilter {
        // From Kubernetes 1.37, the plugin reports only what it does.
        let (no_claims, no_help) = match cluster.version.minor() {
            ..37 => ("no new claims to deallocate", "still not schedulable"),
            _ => ("", ""),
        };
        if !may_need_devices(pod) {
            return PostFilter { message: no_claims.to_owned(), writes: Vec::new() };
        }
        let nodes = cluster.search_order().iter().map(|id| &*cluster[*id].node);
        let (message, write) = match claims_to_release(pod.pod(), &cluster.devices.inventory, nodes) {
            (Some(claim), _) => ("deallocation of ResourceClaim completed", Some(DeviceWrite::Deallocate(claim))),
            (None, Some(claim)) => ("deletion of ResourceClaim completed", Some(DeviceWrite::Delete(claim))),
            (None, None) if claims_of(cluster, pod).is_ok_and(|claims| claims.is_some()) => (no_help, None),
            (None, None) => (no_claims, None),
        };
        PostFilter { message: message.to_owned(), writes: write.map(Write::Devices).into_iter().collect() }
    }

    fn score(&self, cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId]) -> Option<Vec<i64>> {
        let claims = claims_of(cluster, pod).ok().flatten().filter(PodClaims::has_alternatives)?;
        let score = |id: &NodeId| {
            claims.assign(&cluster.devices.inventory, &cluster[*id].node).map_or(0, |found| found.score as i64)
        };
        let mut scores: Vec<i64> = nodes.iter().map(score).collect();
        normalize(&mut scores, false);
        Some(scores)
    }

    fn reserve(&self, cluster: &mut Cluster, pod: &PodInfo, node: NodeId) -> Result<Vec<Write>, Rejection> {
        let Some(claims) = claims_of(cluster, pod)? else { return Ok(Vec::new()) };
        let assignment = claims.assign(&cluster.devices.inventory, &cluster[node].node).map_err(rejection)?;
        let each = assignment.claims.into_iter().map(|planned| {
            let written = WrittenVersion::default();
            if planned.allocation.is_some() {
                let mut claim = (*planned.claim).clone();
                claim.status.get_or_insert_default().allocation.clone_from(&planned.allocation);
                cluster.devices.writes.insert(key_of(&claim), written.clone());
                cluster.devices.inventory.assume(Arc::new(claim));
            }
            Write::Devices(DeviceWrite::Reserve(Box::new(planned), written))
        });
        Ok(each.collect())
    }

    /// An allocation that was written keeps its devices until the informer has delivered it.
    fn unreserve(&self, cluster: &mut Cluster, _pod: &PodInfo, writes: &[Write]) {
        for write in writes {
            let Write::Devices(DeviceWrite::Reserve(planned, written)) = write else { continue };
            let key = key_of(&*planned.claim);
            let devices = &mut cluster.devices;
            let is_current = devices.writes.get(&key).is_some_and(|current| Arc::ptr_eq(current, written));
            if is_current && (written.get().is_none() || devices.has_seen_write(&key)) {
                devices.forget(&key);
            }
        }
    }
}

struct ClaimFilter<'a> {
    claims: PodClaims<'a>,
    inventory: &'a Inventory,
    error: OnceCell<String>,
}

impl Filter for ClaimFilter<'_> {
    fn check(&self, node: &NodeView<'_>) -> FilterResult {
        let Err(refusal) = self.claims.assign(self.inventory, &node.info.node) else { return Ok(()) };
        if let Refusal::Error(message) = &refusal {
            self.error.get_or_init(|| format!("running {DYNAMIC_RESOURCES:?} filter plugin: {message}"));
        }
        Err(rejection(refusal))
    }

    fn error(&self) -> Option<String> {
        self.error.get().cloned()
    }
}

fn may_need_devices(pod: &PodInfo) -> bool {
    pod.spec().and_then(|spec| spec.resource_claims.as_ref()).is_some_and(|claims| !claims.is_empty())
        || pod.requests.scalars.keys().any(|name| name.contains('/'))
}

fn claims_of<'a>(cluster: &Cluster, pod: &'a PodInfo) -> Result<Option<PodClaims<'a>>, Rejection> {
    if !may_need_devices(pod) {
        return Ok(None);
    }
    PodClaims::new(pod.pod(), &cluster.devices.inventory).map_err(rejection)
}

/// Preempting a pod does not free its devices at once, so it is never tried.
fn rejection(refusal: Refusal) -> Rejection {
    let (Refusal::Unschedulable(reason) | Refusal::Error(reason)) = refusal;
    Rejection::unresolvable(DYNAMIC_RESOURCES, reason)
}
