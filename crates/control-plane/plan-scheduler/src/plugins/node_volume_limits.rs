//! NodeVolumeLimits: a node attaches at most as many volumes of a CSI driver as its CSINode allows, and none of a driver
//! that it lacks, if the CSIDriver asks for that.
//! Source: `pkg/scheduler/framework/plugins/nodevolumelimits/csi.go`.

use std::collections::BTreeSet;

use coracle_api_meta::ObjectKey;
use coracle_plan_core::volume::class_of_claim;

use super::NODE_VOLUME_LIMITS;
use crate::cluster::Cluster;
use crate::cluster::storage::Storage;
use crate::info::PodInfo;
use crate::object::Source;
use crate::plugin::{NodeView, Plugin, PreFilter, filter};
use crate::queue::ClusterEvent;
use crate::status::Rejection;

/// The plugin that counts a node's attached volumes per CSI driver.
#[derive(Debug)]
pub struct NodeVolumeLimits;

impl Plugin for NodeVolumeLimits {
    fn name(&self) -> &'static str {
        NODE_VOLUME_LIMITS
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved, ClusterEvent::Storage]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        (!pod.claims.is_empty()).then_some(Source::Storage)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let storage = &cluster.storage;
        let wanted: BTreeSet<Volume<'_>> =
            pod.claims.iter().filter_map(|claim| of_claim(storage, &claim.key)).collect();
        if wanted.is_empty() {
            return Ok(None);
        }
        // The API server drops this field unless VolumeLimitScaling is on.
        let is_required = |name: &&str| {
            storage.drivers.get(*name).is_some_and(|own| own.spec.prevent_pod_scheduling_if_missing == Some(true))
        };
        let required: Vec<&str> = wanted.iter().map(|(driver, _)| *driver).filter(is_required).collect();
        Ok(filter(move |node| {
            let drivers = storage.nodes.get(node.info.name()).into_iter().flat_map(|own| &own.spec.drivers);
            if let Some(missing) = required.iter().find(|name| drivers.clone().all(|driver| driver.name != **name)) {
                let reason = format!("{missing} CSI driver is not installed on the node");
                return Err(Rejection::unschedulable(NODE_VOLUME_LIMITS, reason));
            }
            let mut limits = drivers.filter_map(|driver| Some((&driver.name, driver.allocatable.as_ref()?.count?)));
            if limits.all(|(driver, limit)| fits(storage, node, &wanted, driver, limit.max(0) as usize)) {
                return Ok(());
            }
            Err(Rejection::unschedulable(NODE_VOLUME_LIMITS, "node(s) exceed max volume count"))
        }))
    }
}

/// A driver and one of its volumes.
type Volume<'a> = (&'a str, Handle<'a>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Handle<'a> {
    Existing(&'a str),
    /// The volume of this PVC is yet to be provisioned.
    Planned(&'a ObjectKey),
}

fn of_volume<'a>(storage: &'a Storage, name: &str) -> Option<Volume<'a>> {
    let source = storage.volume(name)?.spec.as_ref()?.csi.as_ref()?;
    Some((&source.driver, Handle::Existing(&source.volume_handle)))
}

fn of_claim<'a>(storage: &'a Storage, key: &'a ObjectKey) -> Option<Volume<'a>> {
    let claim = storage.claims.get(key)?;
    match claim.spec.as_ref()?.volume_name.as_deref().filter(|name| storage.volume(name).is_some()) {
        Some(name) => of_volume(storage, name),
        None => Some((&storage.classes.get(class_of_claim(claim)?)?.provisioner, Handle::Planned(key))),
    }
}

fn fits(storage: &Storage, node: &NodeView<'_>, wanted: &BTreeSet<Volume<'_>>, driver: &str, limit: usize) -> bool {
    let is_own = |volume: &Volume<'_>| volume.0 == driver;
    let wanted = || wanted.iter().copied().filter(is_own);
    let attachments = storage.attachments.get(node.info.name());
    // Most nodes are so far below the limit that their volumes need not be looked up.
    let mounts = node.info.claim_mounts + node.added.iter().map(|pod| pod.claims.len()).sum::<usize>();
    if wanted().next().is_none() || mounts + attachments.map_or(0, |all| all.len()) + wanted().count() <= limit {
        return true;
    }
    let mounted = node.pods().flat_map(|pod| &pod.claims).filter_map(|claim| of_claim(storage, &claim.key));
    let mut volumes: BTreeSet<Volume<'_>> = mounted.filter(is_own).collect();
    let new = wanted().filter(|volume| !volumes.contains(volume)).count();
    // A volume stays attached for a while after its pod is gone.
    let sources = attachments.into_iter().flat_map(|all| all.values()).map(|attachment| &attachment.spec.source);
    let attached = sources.filter_map(|source| of_volume(storage, source.persistent_volume_name.as_deref()?));
    volumes.extend(attached.filter(is_own));
    new == 0 || volumes.len() + new <= limit
}
