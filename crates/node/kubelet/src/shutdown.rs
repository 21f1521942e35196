//! Graceful node shutdown: terminates the pods in the order of their priorities. Source: kubelet `nodeshutdown`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_plan_pods::admission::is_static;
use coracle_plan_pods::termination::grace_of;
use coracle_plan_pods::{Ended, SHUTDOWN_REASON};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::timeout;

use crate::context::{Context, Ctx};
use crate::devices::is_terminal;

/// What each group gets beyond its period, to kill what is left and to write the statuses.
const SLACK: Duration = Duration::from_secs(5);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Terminates the pods of a running kubelet.
#[derive(Clone)]
pub struct Shutdown {
    pub(crate) ctx: Ctx,
}

impl Shutdown {
    /// Returns how long [`Self::run`] takes at most.
    #[must_use]
    pub fn duration_max(&self) -> Duration {
        self.ctx
            .config
            .shutdown_periods
            .values()
            .fold(Duration::ZERO, |sum, period| sum.saturating_add(*period + SLACK))
    }

    /// Makes the node NotReady, rejects new pods, and terminates the others, the lowest priority first.
    pub async fn run(&self) {
        let ctx = &self.ctx;
        ctx.admission.close();
        for (priority, period) in &ctx.config.shutdown_periods {
            let pods = ctx.admission.pods().into_iter();
            let group: Vec<_> =
                pods.filter(|pod| group_of(&ctx.config.shutdown_periods, pod) == Some(*priority)).collect();
            tracing::info!(priority, pods = group.len(), "terminating pods, because the host shuts down");
            if timeout(*period + SLACK, join_all(group.iter().map(|pod| terminate(ctx, pod, *period)))).await.is_err() {
                tracing::warn!(priority, "some pods did not terminate, or could not report it, within {period:?}");
            }
        }
    }
}

/// A pod belongs to the highest priority that it reaches, or else to the lowest.
fn group_of(periods: &BTreeMap<i32, Duration>, pod: &Pod) -> Option<i32> {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    periods.range(..=priority).next_back().or(periods.first_key_value()).map(|(priority, _)| *priority)
}

/// Returns once the pod has stopped and the API server knows it.
async fn terminate(ctx: &Context, pod: &Arc<Pod>, period: Duration) {
    let Some(inbox) = ctx.workers.get(pod.uid()) else { return };
    let ended = Ended {
        reason: SHUTDOWN_REASON.to_owned(),
        message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
        grace_seconds: Some(grace_of(pod, None).min(i64::try_from(period.as_secs()).unwrap_or(i64::MAX))),
        disrupted: true,
    };
    inbox.post(|updates| updates.evict = Some(ended));
    ctx.admission.wait_released(pod.uid()).await;
    let api = Api::<Pod>::namespaced(&ctx.client, pod.namespace());
    let is_unreported = |stored: Pod| stored.uid() == pod.uid() && !stored.status.as_ref().is_some_and(is_terminal);
    while !is_static(pod) && api.get(pod.name()).await.is_ok_and(is_unreported) {
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_pods_by_priority() {
        let periods = [0, 1000].map(|priority| (priority, Duration::ZERO)).into();
        let group = |priority: i32| {
            let pod = coracle_json::json!({"metadata": {}, "spec": {"containers": [], "priority": priority}});
            group_of(&periods, &coracle_json::from_value(pod).expect("pod"))
        };
        assert_eq!([-5, 999, 1000, 5000].map(group), [0, 0, 1000, 1000].map(Some));
    }
}
