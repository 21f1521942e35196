//! VolumeRestrictions: a `ReadWriteOncePod` PVC can be used by one pod at a time, and some disk types by one pod per
//! node unless all mounts are read-only.
//! Source: `pkg/scheduler/framework/plugins/volumerestrictions`.

use coracle_api_meta::ObjectKey;
use k8s_openapi::api::core::v1::Volume;

use super::VOLUME_RESTRICTIONS;
use crate::cluster::Cluster;
use crate::info::PodInfo;
use crate::object::Source;
use crate::plugin::{Plugin, PreFilter, filter};
use crate::queue::ClusterEvent;
use crate::status::Rejection;

const CLAIM_IN_USE: &str =
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";

/// The plugin that rejects nodes on which the pod would share an exclusive volume.
#[derive(Debug)]
pub struct VolumeRestrictions;

impl Plugin for VolumeRestrictions {
    fn name(&self) -> &'static str {
        VOLUME_RESTRICTIONS
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::PodRemoved, ClusterEvent::Storage]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        (!pod.claims.is_empty()).then_some(Source::Storage)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let is_exclusive = |key: &&ObjectKey| {
            let modes = cluster.storage.claims.get(*key).and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
            modes.into_iter().flatten().any(|mode| mode == "ReadWriteOncePod")
        };
        let exclusive: Vec<&ObjectKey> = pod.claims.iter().map(|claim| &claim.key).filter(is_exclusive).collect();
        let disks: Vec<&Volume> = pod.disks().collect();
        if exclusive.is_empty() && disks.is_empty() {
            return Ok(None);
        }
        let uses = exclusive.iter().map(|key| cluster.users_of_claim(key)).sum::<usize>() as i64;
        Ok(filter(move |node| {
            let is_taken = |disk: &&Volume| node.pods().flat_map(|pod| pod.disks()).any(|used| conflicts(disk, used));
            if disks.iter().any(is_taken) {
                return Err(Rejection::unschedulable(VOLUME_RESTRICTIONS, "node(s) had no available disk"));
            }
            let uses_of = |other: &PodInfo| {
                exclusive.iter().filter(|key| other.claims.iter().any(|claim| claim.key == ***key)).count() as i64
            };
            match uses + node.delta(uses_of) {
                ..=0 => Ok(()),
                _ => Err(Rejection::unschedulable(VOLUME_RESTRICTIONS, CLAIM_IN_USE)),
            }
        }))
    }
}

/// Returns whether both volumes are the same disk and cannot be shared.
fn conflicts(a: &Volume, b: &Volume) -> bool {
    let writes = |a: Option<bool>, b: Option<bool>| a != Some(true) || b != Some(true);
    if let (Some(a), Some(b)) = (&a.gce_persistent_disk, &b.gce_persistent_disk) {
        return a.pd_name == b.pd_name && writes(a.read_only, b.read_only);
    }
    if let (Some(a), Some(b)) = (&a.aws_elastic_block_store, &b.aws_elastic_block_store) {
        return a.volume_id == b.volume_id;
    }
    if let (Some(a), Some(b)) = (&a.iscsi, &b.iscsi) {
        return a.iqn == b.iqn && writes(a.read_only, b.read_only);
    }
    let (Some(a), Some(b)) = (&a.rbd, &b.rbd) else { return false };
    let is_same =
        a.pool == b.pool && a.image == b.image && a.monitors.iter().any(|monitor| b.monitors.contains(monitor));
    is_same && writes(a.read_only, b.read_only)
}
