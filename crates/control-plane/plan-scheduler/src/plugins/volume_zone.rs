//! VolumeZone: a volume with zone or region labels can only be used on nodes there.
//! Source: `pkg/scheduler/framework/plugins/volumezone`.

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::PersistentVolume;

use super::{State, VOLUME_ZONE};
use crate::info::NodeInfo;
use crate::status::{FilterResult, Rejection};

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

pub fn filter(state: &State<'_>, node: &NodeInfo) -> FilterResult {
    let has_topology = LABELS.iter().any(|(key, _)| node.label(key).is_some());
    if !has_topology || state.volumes.bound.iter().all(|volume| is_accessible(volume, node)) {
        return Ok(());
    }
    Err(Rejection::unresolvable(VOLUME_ZONE, "node(s) had no available volume zone"))
}
