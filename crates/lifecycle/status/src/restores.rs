//! Finds what restores have left: retained volumes, and namespaces that are not back yet.
//!
//! These are only reminders. So a user who may not list the objects gets none, and other checks report a server that fails.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use coracle_backup::{RETAINED_FROM, UNFINISHED};
use coracle_client::{Api, Client, ListParams};
use coracle_problems::{Code, Problem};

const NAMED_MAX: usize = 3;

pub(crate) async fn problems(client: &Client) -> Vec<Problem> {
    let namespaces = Api::<Namespace>::all(client).list(&cached(ListParams::default())).await;
    let namespaces = namespaces.map(|list| list.items).unwrap_or_default();
    let unfinished = Vec::from_iter(namespaces.iter().filter(|it| is_unfinished(it)).map(|it| it.name()));

    let problem = some_of(&unfinished).map(|names| {
        let effect = "whose workloads may be stopped or missing";
        Code::RestoreUnfinished
            .because(format!("a restore has not finished replacing these namespaces, {effect}: {names}"))
    });
    problem.into_iter().chain(retained(client, &unfinished).await).collect()
}

fn is_unfinished(namespace: &Namespace) -> bool {
    let conditions = namespace.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions.into_iter().flatten().any(|condition| condition.type_ == UNFINISHED)
}

/// Leaves out the PVs of the `unfinished` namespaces, which may hold the only copy of their data.
async fn retained(client: &Client, unfinished: &[&str]) -> Option<Problem> {
    let params = cached(ListParams::default().labels(RETAINED_FROM));
    let mut volumes = Api::<PersistentVolume>::all(client).list(&params).await.ok()?.items;
    volumes.retain(|volume| {
        let Some(spec) = &volume.spec else { return false };
        let namespace = spec.claim_ref.as_ref().and_then(|claim| claim.namespace.as_deref());
        let is_needed = namespace.is_some_and(|name| unfinished.contains(&name));
        spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain") && !is_needed
    });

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
