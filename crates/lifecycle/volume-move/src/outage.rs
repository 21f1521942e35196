//! Explains a move that has lost one of its nodes after the switch.
//!
//! It does not turn back by itself then: a target that is only cut off may run the pods, and the original lacks their writes.

use anyhow::{Context as _, Result, ensure};
use coracle_backup::remote;
use coracle_client::Client;
use coracle_volumes::VolumeId;

use crate::plan::{Phase, Place};
use crate::volume::Volume;

/// Returns the original, while the volume is on the target and the move has not ended.
pub(crate) fn original_of(volume: &Volume) -> Option<&Place> {
    let record = volume.active_record()?;
    let original = record.original.as_ref().or(record.spare.as_ref().filter(|_| record.phase == Phase::Switched));
    original.filter(|original| original.node != volume.local.node)
}

/// Returns whether the directory that the PV names exists. An error names the way back, if there is one.
pub(crate) fn has_directory(client: &Client, volume: &Volume) -> Result<bool> {
    let node = &volume.local.node;
    let probe = remote(client, node).probe(&volume.id()).with_context(|| match original_of(volume) {
        Some(original) => format!(
            "the volume is out of reach on node {node}, where its pods may have written. If that node is lost, delete \
             its Node and run {}. Node {node}",
            way_back(volume, original)
        ),
        None => format!("node {node}"),
    });
    Ok(probe?.exists)
}

/// Fails if the move waits for a node or a directory that is gone.
pub(crate) fn check(client: &Client, volume: &Volume) -> Result<()> {
    let Some(original) = original_of(volume) else { return Ok(()) };
    ensure!(
        has_directory(client, volume)?,
        "its directory on node {} is missing: {} gives it the original",
        volume.local.node,
        way_back(volume, original)
    );

    let probe = remote(client, &original.node).probe(&VolumeId::Claim(original.dir.clone()));
    probe
        .map(drop)
        .with_context(|| format!("it is on node {}, and waits for node {}", volume.local.node, original.node))
}

fn way_back(volume: &Volume, original: &Place) -> String {
    let [namespace, name] = ["namespace", "name"].map(|field| volume.owner()[field].as_str().unwrap_or_default());
    format!("`coracle volume move {name} -n {namespace} --to {}`", original.node)
}
