//! Finds out whether a volume could not be copied only because its user has deleted it, or because it has no data.

use std::collections::BTreeMap;

use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi};
use coracle_json::Value;
use coracle_volumes::VolumeId;

use super::plan::Item;
use crate::archive::{Gaps, Section};
use crate::{LocalVolume, node, wait};

/// Lists each volume as failed for its reason, or as left out if it is known to have no data.
pub(super) fn record(client: &Client, failures: Vec<(&Item, String)>, gaps: &mut Gaps) {
    let volumes = DynamicApi::all(client, &Gvr::new("", "v1", "persistentvolumes"));
    let mut listings = BTreeMap::new();

    for (Item { section, label, .. }, reason) in failures {
        let is_deleted = match section {
            Section::Volume { name } => {
                match wait(volumes.get(name)).map(|text| coracle_json::from_slice::<Value>(&text)) {
                    Ok(Ok(volume)) if is_being_reclaimed(&volume) => true,
                    Ok(Ok(volume)) if is_unused_and_empty(client, &volume) => {
                        gaps.omitted.push(format!("{label}: it has no directory, and no PVC uses it"));
                        continue;
                    }
                    Ok(_) => false,
                    Err(error) => error.is_not_found(),
                }
            }
            Section::ContainerVolume { node, name, .. } => {
                let list = || node::survey(client, node, Vec::new()).ok()?.container_volumes.ok();
                listings
                    .entry(node)
                    .or_insert_with(list)
                    .as_ref()
                    .is_some_and(|all| all.iter().all(|it| it.name != *name))
            }
            _ => false,
        };

        if is_deleted {
            gaps.omitted.push(format!("{label}: it was deleted during the backup"));
        } else {
            gaps.failed.push(format!("{label}: {reason}"));
        }
    }
}

fn is_being_reclaimed(volume: &Value) -> bool {
    volume["status"]["phase"] == "Released" && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
}

/// A restore that has failed can leave such a PV. The probe fails if the directory's disk is only not mounted.
fn is_unused_and_empty(client: &Client, volume: &Value) -> bool {
    let is_unused = matches!(volume["status"]["phase"].as_str(), Some("Available" | "Released"));
    match LocalVolume::of(volume) {
        Some(LocalVolume { node, dir, .. }) if is_unused => {
            node::remote(client, &node).probe(&VolumeId::Claim(dir)).is_ok_and(|probe| !probe.exists)
        }
        _ => false,
    }
}
