//! Lets the PVs of deleted Nodes be deleted. Otherwise their finalizer stays until the node has removed their directories.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::{Api, Client, EventRecorder, Informer, Result, reference_to};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};

use crate::PROVISIONER;
use crate::run::remove_finalizer;
use crate::volume::awaited_nodes;

/// How often PVs that wait for their node are looked at again.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Removes the provisioner's finalizer from PVs that are being deleted and whose Node is gone, until the future is
/// dropped. A released PV that nobody deletes stays: its Node may register again and remove the directory.
pub(crate) async fn release_orphans(client: Client, nodes: Informer<Node>, volumes: Informer<PersistentVolume>) {
    let mut changes = volumes.subscribe();
    let mut waiting = BTreeSet::new();
    let recorder = EventRecorder::new(&client, PROVISIONER, "");
    loop {
        tokio::select! {
            batch = changes.next() => for change in batch {
                match change.new.is_some_and(|volume| !awaited_nodes(&volume).is_empty()) {
                    true => waiting.insert(change.key.name.to_string()),
                    false => waiting.remove(&change.key.name.to_string()),
                };
            },
            () = tokio::time::sleep(CHECK_INTERVAL), if !waiting.is_empty() => {}
        }
        let mut result = Ok(());
        for volume in waiting.iter().filter_map(|name| volumes.get("", name)) {
            if awaited_nodes(&volume).iter().all(|name| nodes.get("", name).is_none()) {
                result = result.and(release(&client, &recorder, &volume).await);
            }
        }
        if let Err(error) = result {
            coracle_tasks::warn_limited!(%error, "failed to release a volume of a deleted node");
        }
    }
}

async fn release(client: &Client, recorder: &EventRecorder, volume: &PersistentVolume) -> Result<()> {
    let names = awaited_nodes(volume);
    // The cache may lag behind a Node that has just registered.
    for name in &names {
        if Api::<Node>::all(client).get_opt(name).await?.is_some() {
            return Ok(());
        }
    }
    let Some(name) = names.first() else { return Ok(()) };
    remove_finalizer(client, volume).await?;
    let message = format!("Node {name} is gone, so the volume's directory was not removed from that machine");
    recorder.warning(&reference_to(volume), "VolumeOrphaned", &message);
    Ok(())
}
