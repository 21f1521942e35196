//! Finds what restores have left: retained volumes, and namespaces that are not back yet.
//!
//! These are only reminders. So a user who may not list the objects gets none, and other checks report a server that fails.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{PersistentVolume, ResourceQuota};
use coracle_backup::{FENCE, RETAINED_FROM};
use coracle_client::{Api, Client, ListParams};
use coracle_problems::{Code, Problem};

const NAMED_MAX: usize = 3;

pub(crate) async fn problems(client: &Client) -> Vec<Problem> {
    unfinished(client).await.into_iter().chain(retained(client).await).collect()
}

async fn unfinished(client: &Client) -> Option<Problem> {
    let params = cached(ListParams::default().fields(&format!("metadata.name={FENCE}")));
    let quotas = Api::<ResourceQuota>::all(client).list(&params).await.ok()?.items;

    let names = some_of(&Vec::from_iter(quotas.iter().map(|quota| quota.namespace())))?;
    let effect = "no pod starts there, and their webhooks are off";
    Some(Code::RestoreUnfinished.because(format!("a restore is replacing these namespaces, so {effect}: {names}")))
}

async fn retained(client: &Client) -> Option<Problem> {
    let params = cached(ListParams::default().labels(RETAINED_FROM));
    let mut volumes = Api::<PersistentVolume>::all(client).list(&params).await.ok()?.items;
    let is_retained = |policy: Option<&str>| policy == Some("Retain");
    volumes
        .retain(|it| is_retained(it.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref())));

    let names = some_of(&Vec::from_iter(volumes.iter().map(|volume| volume.name())))?;
    let problem = Code::VolumesRetained.because(format!("a restore has retained these PersistentVolumes: {names}"));
    let mut phases = volumes.iter().filter_map(|volume| volume.status.as_ref()?.phase.as_deref());
    if phases.any(|phase| phase == "Released") {
        let remedy = "once you need no way back, delete the replaced data with `coracle unretain --delete-released`";
        return Some(problem.with_remedy(remedy));
    }
    Some(problem)
}

fn cached(params: ListParams) -> ListParams {
    ListParams { resource_version: "0".to_owned(), ..params }
}

/// Returns the first few names, or `None` if there are none.
fn some_of(names: &[&str]) -> Option<String> {
    match names.len() {
        0 => None,
        1..=NAMED_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMED_MAX].join(", "), count - NAMED_MAX)),
    }
}
