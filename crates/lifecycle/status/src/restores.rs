//! Finds the volumes that a restore has retained.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::PersistentVolume;
use coracle_backup::RETAINED_FROM;
use coracle_client::{Api, Client, ListParams};
use coracle_problems::{Code, Problem};

const NAMED_MAX: usize = 3;

/// This is only a reminder, so a user who may not list PVs gets none, and other checks report a server that fails.
pub(crate) async fn problem(client: &Client) -> Option<Problem> {
    let params = ListParams { resource_version: "0".to_owned(), ..ListParams::default().labels(RETAINED_FROM) };
    let mut volumes = Api::<PersistentVolume>::all(client).list(&params).await.ok()?.items;
    let is_retained = |policy: Option<&str>| policy == Some("Retain");
    volumes
        .retain(|it| is_retained(it.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref())));
    if volumes.is_empty() {
        return None;
    }

    let mut names = Vec::from_iter(volumes.iter().take(NAMED_MAX).map(|volume| volume.name())).join(", ");
    if volumes.len() > NAMED_MAX {
        names = format!("{names} and {} more", volumes.len() - NAMED_MAX);
    }
    Some(Code::VolumesRetained.because(format!("a restore has retained these PersistentVolumes: {names}")))
}
