//! Points a PV whose directory is lost at the copy that a move has left, as after a restore of older objects.

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::{claims_of, remote};
use coracle_client::{Client, DeleteParams};
use coracle_json::json;
use coracle_volumes::wire::printable;
use coracle_well_known::volume_dirs;

use crate::api;
use crate::plan::{Phase, Record};
use crate::volume::Volume;

/// Gives a PVC the copy on `node`, and returns its path. Returns `None` unless the PVC's own directory is known to be lost.
/// It removes no files.
pub fn recover(client: &Client, namespace: &str, name: &str, node: &str, is_dry_run: bool) -> Result<Option<String>> {
    loop {
        let mut volume = Volume::of_claim(client, namespace, name)?;
        if !is_lost(client, &volume)? {
            return Ok(None);
        }

        let path = find_copy(client, &volume, node)
            .with_context(|| format!("the volume of PVC {namespace}/{name} on node {} is lost", volume.local.node))?;
        if !is_dry_run && volume.record.is_none() {
            // Only a PV with a record may change its place. The controller leaves a failed one alone.
            volume.save(client, Some(&Record { phase: Phase::Failed, ..Record::new(node, Vec::new()) }))?;
            continue;
        }

        if !is_dry_run {
            delete_stranded_pods(client, namespace, &volume)?;
        }

        node.clone_into(&mut volume.local.node);
        volume.object["spec"]["local"]["path"] = json!(path.as_str());
        if is_dry_run || volume.save(client, None)? {
            return Ok(Some(printable(&path)));
        }
    }
}

/// Deletes the volume's pods that are bound to its deleted Node. Garbage collection would spare them if the Node came back
/// soon, and they would then stay on a node that the volume has left.
fn delete_stranded_pods(client: &Client, namespace: &str, volume: &Volume) -> Result<()> {
    let node = volume.local.node.as_str();
    if api::get(client, "nodes", "", node)?.is_some() {
        return Ok(());
    }

    let mut pods = api::list(client, "pods", namespace)?;
    pods.retain(|pod| pod["spec"]["nodeName"] == node && claims_of(pod).contains(&volume.local.claim));
    for pod in pods {
        // No kubelet is there to confirm the deletion.
        let at_once = DeleteParams { grace_period_seconds: Some(0), ..DeleteParams::uid(pod.uid()) };
        api::delete_with(client, "pods", &pod, &at_once).with_context(|| format!("delete pod {}", pod.object_key()))?;
    }
    Ok(())
}

/// A node that is down, or whose disk is not mounted, may still have the files.
fn is_lost(client: &Client, volume: &Volume) -> Result<bool> {
    let node = &volume.local.node;
    Ok(api::get(client, "nodes", "", node)?.is_none()
        || remote(client, node).probe(&volume.id()).is_ok_and(|it| !it.exists))
}

fn find_copy(client: &Client, volume: &Volume, node: &str) -> Result<String> {
    let inventory = remote(client, node).inventory().with_context(|| format!("node {node}"))?;
    let dirs = coracle_backup::claim_dirs(&inventory.volumes);
    let mut copies = Vec::from_iter(dirs.filter(|dir| volume.local.owns(dir) && !dir.contains('/')));
    ensure!(copies.len() <= 1, "node {node} has several copies, so move all but one away: {copies:?}");

    let dir =
        copies.pop().with_context(|| format!("node {node} has no copy of it: see `coracle restore --volumes`"))?;
    Ok(volume_dirs::path(&inventory.claims_dir, dir).to_string_lossy().into_owned())
}
