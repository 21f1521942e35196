//! Records where the volumes of a pod with a PVC are, which otherwise only the API can tell a restarted kubelet.
//!
//! The record holds only while the pod's sandbox is ready. After that, a volume may have been unmounted or moved.

use std::path::PathBuf;

use coracle_api_types::Object as _;
use coracle_tasks::warn_limited;
use k8s_openapi::api::core::v1::Pod;

use super::Volumes;
use crate::context::{Context, blocking};

/// In a pod's directory.
const FILE: &str = "prepared-volumes.v1";

/// Replaces the record. It is not synced, because no sandbox outlasts a power failure.
pub(crate) async fn save(ctx: &Context, pod: &Pod, volumes: &Volumes) {
    let Some(file) = file_of(ctx, pod) else { return };
    let text = coracle_json::to_vec(volumes).unwrap_or_default();
    blocking(move || {
        if let Err(error) = coracle_host::fs::replace(&file, &text, false) {
            warn_limited!(%error, "failed to record the volumes of a pod");
            // An outdated record is worse than none.
            let _ = std::fs::remove_file(file);
        }
    })
    .await;
}

/// Returns the volumes that an earlier kubelet has set up, if it has recorded them.
pub(crate) async fn load(ctx: &Context, pod: &Pod) -> Option<Volumes> {
    let file = file_of(ctx, pod)?;
    blocking(move || coracle_json::from_slice(&std::fs::read(file).ok()?).ok()).await
}

fn file_of(ctx: &Context, pod: &Pod) -> Option<PathBuf> {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let has_claim = volumes.any(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
    has_claim.then(|| ctx.pod_dir(pod.uid()).join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_round_trips() {
        let text = concat!(
            r#"{"by_name":{"a":{"Directory":{"path":"/a","readonly":false}},"b":{"Files":{"path":"/b"}},"#,
            r#""c":{"Device":{"path":"/c","readonly":true}},"d":{"Image":{"reference":"d","pull_policy":"Never"}}},"#,
            r#""is_set_up":true,"groups":[77],"with_labels":["a"]}"#,
        );
        for text in [text.to_owned(), text.replace("]}", r#"],"disks":{"a":"/"}}"#)] {
            let volumes: Volumes = coracle_json::from_str(&text).expect("volumes");
            assert_eq!(coracle_json::to_string(&volumes).expect("JSON"), text);
        }
    }
}
