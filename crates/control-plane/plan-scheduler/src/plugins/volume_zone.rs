//! VolumeZone: a volume with zone or region labels can only be used on nodes there.
//! Source: `pkg/scheduler/framework/plugins/volumezone`.

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::PersistentVolume;

use super::VOLUME_ZONE;
use super::volume_binding::bound_volume;
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::object::Source;
use crate::plugin::{Plugin, PreFilter, filter};
use crate::queue::ClusterEvent;
use crate::status::Rejection;

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
/// Each volume label, with the GA label that a node may have instead.
const LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
    (ZONE, ZONE),
    (REGION, REGION),
];

fn is_accessible(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    LABELS.iter().all(|(key, ga_key)| {
        let Some(value) = volume.label(key) else { return true };
        let mut zones = value.split("__").map(str::trim);
        let node_zone = node.label(key).or_else(|| node.label(ga_key));
        zones.clone().any(str::is_empty) || zones.any(|zone| Some(zone) == node_zone)
    })
}

/// The plugin that compares the zone and region labels of PVs and nodes.
#[derive(Debug)]
pub struct VolumeZone;

impl Plugin for VolumeZone {
    fn name(&self) -> &'static str {
        VOLUME_ZONE
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::Storage]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        (!pod.claims.is_empty()).then_some(Source::Storage)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        let claims = pod.claims.iter().filter_map(|claim| cluster.storage.claims.get(&claim.key));
        let volumes = claims.filter_map(|claim| cluster.storage.volume(bound_volume(claim)?));
        let zonal: Vec<_> =
            volumes.filter(|volume| LABELS.iter().any(|(key, _)| volume.label(key).is_some())).collect();
        if zonal.is_empty() {
            return Ok(None);
        }
        Ok(filter(move |node| {
            let has_topology = LABELS.iter().any(|(key, _)| node.info.label(key).is_some());
            if !has_topology || zonal.iter().all(|volume| is_accessible(volume, node.info)) {
                return Ok(());
            }
            Err(Rejection::unresolvable(VOLUME_ZONE, "node(s) had no available volume zone"))
        }))
    }
}
