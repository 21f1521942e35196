//! VolumeRestrictions: a `ReadWriteOncePod` PVC can be used by one pod at a time, and some disk types by one pod per
//! node unless all mounts are read-only.
//! Source: `pkg/scheduler/framework/plugins/volumerestrictions`.

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::Volume;

use super::VOLUME_RESTRICTIONS;
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

/// Counts the uses of the pod's `ReadWriteOncePod` PVCs by assigned pods.
#[derive(Debug, Clone, Default)]
pub struct Counts {
    namespace: String,
    claims: Vec<String>,
    uses: i64,
}

fn claims_of(pod: &PodInfo) -> impl Iterator<Item = &str> {
    volumes(pod).iter().filter_map(|volume| Some(volume.persistent_volume_claim.as_ref()?.claim_name.as_str()))
}

impl Counts {
    #[must_use]
    pub fn new(cluster: &Cluster, pod: &PodInfo) -> Self {
        let namespace = pod.pod.namespace().to_owned();
        let is_exclusive = |name: &&str| {
            let claim = cluster.claims.get(&ObjectKey::new(namespace.as_str(), *name));
            let modes = claim.and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
            modes.into_iter().flatten().any(|mode| mode == "ReadWriteOncePod")
        };
        let claims: Vec<String> = claims_of(pod).filter(is_exclusive).map(str::to_owned).collect();
        let mut counts = Self { namespace, claims, uses: 0 };
        if !counts.claims.is_empty() {
            cluster.nodes().flat_map(|node| &node.pods).for_each(|other| counts.count(other, 1));
        }
        counts
    }

    pub fn count(&mut self, other: &PodInfo, delta: i64) {
        if other.pod.namespace() == self.namespace {
            let uses = claims_of(other).filter(|name| self.claims.iter().any(|claim| claim == name)).count();
            self.uses += delta * i64::try_from(uses).unwrap_or(i64::MAX);
        }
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

fn volumes(pod: &PodInfo) -> &[Volume] {
    pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

fn is_disk(volume: &&Volume) -> bool {
    volume.gce_persistent_disk.is_some()
        || volume.aws_elastic_block_store.is_some()
        || volume.iscsi.is_some()
        || volume.rbd.is_some()
}

pub fn filter(counts: &Counts, pod: &PodInfo, node: &NodeInfo) -> FilterResult {
    let is_taken = |volume: &Volume| {
        let mut others = node.pods.iter().flat_map(|other| volumes(other));
        others.any(|other| conflicts(volume, other))
    };
    if volumes(pod).iter().filter(is_disk).any(is_taken) {
        return Err(Rejection::unschedulable(VOLUME_RESTRICTIONS, "node(s) had no available disk"));
    }
    if counts.uses <= 0 {
        return Ok(());
    }
    let reason = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
    Err(Rejection::unschedulable(VOLUME_RESTRICTIONS, reason))
}
