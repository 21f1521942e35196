//! DynamicResources: device allocation is not implemented, so a pod with resource claims stays pending.

use super::DYNAMIC_RESOURCES;
use crate::cluster::Cluster;
use crate::info::PodInfo;
use crate::object::{ApiObject, Source};
use crate::plugin::{Plugin, PostFilter, PreFilter, filter};
use crate::queue::ClusterEvent;
use crate::status::Rejection;

/// The ResourceClaims, ResourceSlices and DeviceClasses.
#[derive(Debug, Clone, Default)]
pub struct Devices {}

impl Devices {
    /// Adds, updates or removes an object. Returns whether that can make a pod schedulable.
    pub(crate) fn apply(&mut self, _object: &ApiObject, _exists: bool) -> bool {
        false
    }
}

/// A write to a ResourceClaim.
#[derive(Debug, Clone)]
pub enum DeviceWrite {}

fn has_claims(pod: &PodInfo) -> bool {
    pod.spec().and_then(|spec| spec.resource_claims.as_ref()).is_some_and(|claims| !claims.is_empty())
}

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
        has_claims(pod).then_some(Source::Devices)
    }

    fn pre_filter<'a>(&'a self, _cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        if !has_claims(pod) {
            return Ok(None);
        }
        Ok(filter(|_| Err(Rejection::unresolvable(DYNAMIC_RESOURCES, "cannot allocate all claims"))))
    }

    fn post_filter(&self, _cluster: &Cluster, _pod: &PodInfo) -> PostFilter {
        PostFilter { message: "no new claims to deallocate".to_owned(), writes: Vec::new() }
    }
}
