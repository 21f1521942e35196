//! VolumeZone: volumes whose labels name zones or regions are used there.
//! Source: `pkg/scheduler/framework/plugins/volumezone`.

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::PersistentVolume;

use super::{State, VOLUME_ZONE};
use crate::info::NodeInfo;
use crate::status::{Rejection, Verdict};

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
/// What a volume may say, and what a node says instead.
const LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
    (ZONE, ZONE),
    (REGION, REGION),
];

fn reaches(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    LABELS.iter().all(|(own, later)| {
        let Some(named) = volume.label(own) else { return true };
        let mut zones = named.split("__").map(str::trim);
        let here = node.label(own).or_else(|| node.label(later));
        zones.clone().any(str::is_empty) || zones.any(|zone| Some(zone) == here)
    })
}

pub fn filter(state: &State<'_>, node: &NodeInfo) -> Verdict {
    let is_somewhere = LABELS.iter().any(|(own, _)| node.label(own).is_some());
    if !is_somewhere || state.volumes.bound.iter().all(|volume| reaches(volume, node)) {
        return Ok(());
    }
    Err(Rejection::unresolvable(VOLUME_ZONE, "node(s) had no available volume zone"))
}
