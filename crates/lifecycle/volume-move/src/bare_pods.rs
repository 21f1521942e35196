//! Creates the pods again that a move evicts and that no controller replaces.
//!
//! Meanwhile each is in a Secret of `kube-system`. In the PV's record, any user who may read PVs would see its environment, and
//! any user who may update one could have any pod created.

use anyhow::{Context as _, Result};
use coracle_api_meta::ObjectExt as _;
use coracle_client::{Client, ListParams};
use coracle_json::{Value, json};
use coracle_well_known::names::VOLUME_MOVE;
use k8s_openapi::ByteString;

use crate::volume::Volume;
use crate::{api, workload};

const NAMESPACE: &str = "kube-system";
const KEY: &str = "pod.v1.json";

/// Returns whether nothing else would replace the pod. One that its user is deleting stays deleted.
pub(crate) fn is_bare(pod: &Value) -> bool {
    api::controller_of(pod).is_none() && !pod.is_deleting()
}

/// Saves a pod that is about to be evicted.
pub(crate) fn save(client: &Client, volume: &Volume, pod: &Value) -> Result<()> {
    let uid = volume.object.uid();
    let metadata = json!({
        "namespace": NAMESPACE,
        "name": format!("coracle-move-{uid}-{}", pod.uid()),
        "labels": {VOLUME_MOVE: uid},
        "ownerReferences": [{"apiVersion": "v1", "kind": "PersistentVolume", "name": volume.local.name, "uid": uid}],
    });
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {KEY: pod.to_string()}});
    api::create(client, "secrets", &secret).with_context(|| format!("save pod {}", pod.object_key()))
}

/// Creates the saved pods that are gone. Returns whether none is left to wait for.
pub(crate) fn restore(client: &Client, volume: &Volume) -> Result<bool> {
    let own = ListParams::default().labels(&format!("{VOLUME_MOVE}={}", volume.object.uid()));
    let mut result = Ok(true);
    for secret in api::wait(api::of(client, "secrets", NAMESPACE).list(&own))? {
        let restored = restore_one(client, &secret).with_context(|| format!("Secret {}", secret.object_key()));
        result = result.and_then(|is_done| Ok(restored? && is_done));
    }
    result
}

/// Creates a pod again if it is gone. Returns `false` while it is stopping.
fn replace(client: &Client, pod: &Value) -> Result<bool> {
    if let Some(found) = api::get(client, "pods", pod.namespace(), pod.name())? {
        return Ok(found.uid() != pod.uid() || !found.is_deleting());
    }

    match api::create(client, "pods", &workload::successor(pod, None)) {
        Err(error) if error.is_namespace_terminating() || error.is_not_found() => Ok(true),
        created => created.map(|()| true).with_context(|| format!("create pod {} again", pod.object_key())),
    }
}

fn restore_one(client: &Client, secret: &Value) -> Result<bool> {
    let ByteString(text) = coracle_json::from_value(&secret["data"][KEY])?;
    let is_done = replace(client, &coracle_json::from_slice(&text)?)?;
    if is_done {
        api::delete(client, "secrets", secret)?;
    }
    Ok(is_done)
}
