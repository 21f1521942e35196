//! Takes the node's pods out of their Services before the host shuts down, by reporting them as not ready.
//!
//! A pod stays ready if no other node can take its requests, because the pods that stop may still need it.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_client::{Api, ListParams};
use k8s_openapi::api::core::v1::PodStatus;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::context::Context;

/// How long a shutdown waits for the API server and the EndpointSlice controller.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For the proxies of other nodes to apply the new EndpointSlices, which they do not acknowledge.
const PROPAGATION_TIME: Duration = Duration::from_secs(2);
/// How long [`leave_services`] takes at most.
pub(crate) const DURATION_MAX: Duration = WAIT_MAX.saturating_add(PROPAGATION_TIME);

/// Returns once other nodes send no more requests to pods that they can do without.
pub(crate) async fn leave_services(ctx: &Context) {
    match tokio::time::timeout(WAIT_MAX, withdraw_pods(ctx)).await {
        Ok(Ok(false)) => {}
        Ok(Ok(true)) => tokio::time::sleep(PROPAGATION_TIME).await,
        Ok(Err(error)) => tracing::warn!(%error, "failed to take the pods out of their Services"),
        Err(_) => tracing::warn!("timed out waiting for the pods to leave their Services"),
    }
}

/// Makes the `Ready` condition of a pod's status false.
pub(crate) fn set_unready(status: &mut PodStatus) {
    for ready in status.conditions.iter_mut().flatten().filter(|it| it.type_ == "Ready" && it.status == "True") {
        ready.status = "False".to_owned();
        ready.reason = Some("NodeShutdown".to_owned());
    }
}

/// Returns whether there was a pod to withdraw.
async fn withdraw_pods(ctx: &Context) -> coracle_client::Result<bool> {
    let mut has_withdrawn = false;
    loop {
        let slices = Api::<EndpointSlice>::all(&ctx.client).list(&ListParams::default()).await?.items;
        let pods = replaceable_pods(&slices, &ctx.config.node_name);
        let workers: Vec<_> = pods.into_iter().filter_map(|uid| ctx.workers.get(uid)).collect();
        if workers.is_empty() {
            return Ok(has_withdrawn);
        }

        for inbox in workers {
            inbox.post(|updates| updates.withdraw = true);
        }
        has_withdrawn = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the UIDs of the node's pods that serve a Service which another node serves too.
fn replaceable_pods<'a>(slices: &'a [EndpointSlice], node: &str) -> BTreeSet<&'a str> {
    let service = |slice: &'a EndpointSlice| (slice.namespace(), slice.label("kubernetes.io/service-name"));
    let is_local = |endpoint: &Endpoint| endpoint.node_name.as_deref() == Some(node);

    let elsewhere = slices.iter().filter(|slice| !serving(slice).all(is_local));
    let elsewhere: BTreeSet<_> = elsewhere.map(service).collect();
    let shared = slices.iter().filter(|slice| elsewhere.contains(&service(slice))).flat_map(serving);
    shared.filter(|it| is_local(it)).filter_map(|it| it.target_ref.as_ref()?.uid.as_deref()).collect()
}

/// `ready` alone is always true for a Service with `publishNotReadyAddresses`.
fn serving(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    slice.endpoints.iter().flatten().filter(|endpoint| {
        endpoint.conditions.as_ref().is_none_or(|it| it.ready != Some(false) && it.serving != Some(false))
    })
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_pod_leaves_only_if_another_node_serves_its_service() {
        let slices =
            [("web", "a", true), ("web", "b", true), ("db", "a", true), ("db", "b", false), ("one", "a", true)];
        let slices = slices.map(|(service, node, is_ready)| {
            let pod = json!({"uid": format!("{service}-{node}")});
            let endpoint =
                json!({"addresses": [], "nodeName": node, "conditions": {"ready": is_ready}, "targetRef": pod});
            let metadata = json!({"labels": {"kubernetes.io/service-name": service}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [endpoint]});
            coracle_json::from_value(slice).expect("a slice")
        });
        assert_eq!(replaceable_pods(&slices, "a"), ["web-a"].into());
    }
}
