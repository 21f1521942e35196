//! The kubelet's part in a shutdown of the host. Source: kubelet `nodeshutdown`.
//!
//! With grace periods it terminates the pods in the order of their priorities. With or without them, CSI volumes are
//! unmounted before their drivers stop, because a pod may serve the device that their unwritten data must reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_plan_pods::admission::is_static;
use coracle_plan_pods::termination::grace_of;
use coracle_plan_pods::{Ended, SHUTDOWN_MESSAGE, SHUTDOWN_REASON, is_terminal};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::context::{Context, Ctx};
use crate::withdrawal;

/// What each group gets beyond its period, to kill what is left and to write the statuses.
const SLACK: Duration = Duration::from_secs(5);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long CSI drivers get to unmount the volumes of pods that have stopped.
const UNMOUNT_WAIT_MAX: Duration = Duration::from_secs(30);
/// The longest grace period of a pod that is suspended. `coracle host-shutdown` waits as long for the others.
const SUSPEND_GRACE_MAX: Duration = Duration::from_secs(120);

/// Prepares a running kubelet for a shutdown of the host.
#[derive(Clone)]
pub struct Shutdown {
    pub(crate) ctx: Ctx,
}

/// Asks a worker to stop its pod and unpublish its volumes without ending it, so that it runs again after the reboot.
#[derive(Debug)]
pub(crate) struct Suspension {
    /// When the containers are killed.
    pub(crate) kill_at: Instant,
    /// Dropped when the worker has done what it can.
    pub(crate) done: oneshot::Sender<()>,
}

impl Shutdown {
    /// Returns how long [`Self::run`] takes at most.
    #[must_use]
    pub fn duration_max(&self) -> Duration {
        duration_max(&self.ctx.config.shutdown_periods, self.ctx.csi.has_volumes())
            .saturating_add(withdrawal::DURATION_MAX)
    }

    /// Takes the pods out of their Services.
    /// Then it makes the node NotReady, rejects new pods, and terminates the others, the lowest priority first. Without grace
    /// periods it only suspends the pods that have CSI volumes. The kubelet must be stopped afterwards.
    pub async fn run(&self) {
        let ctx = &self.ctx;
        let periods = &ctx.config.shutdown_periods;
        withdrawal::leave_services(ctx).await;
        ctx.csi.close();
        if periods.is_empty() {
            return suspend_volume_users(ctx).await;
        }

        ctx.events.normal(&ctx.node_reference(), "Shutdown", "Shutdown manager detected shutdown event");
        ctx.admission.close();
        for (priority, period) in periods {
            let pods = ctx.admission.pods().into_iter();
            let group: Vec<_> = pods.filter(|pod| group_of(periods, pod) == Some(*priority)).collect();
            tracing::info!(priority, pods = group.len(), "terminating pods, because the host shuts down");
            terminate_group(ctx, group, *period).await;
        }
    }
}

fn duration_max(periods: &BTreeMap<i32, Duration>, has_volumes: bool) -> Duration {
    if periods.is_empty() && has_volumes {
        return SUSPEND_GRACE_MAX + UNMOUNT_WAIT_MAX;
    }
    let extra = if has_volumes { SLACK + UNMOUNT_WAIT_MAX + SLACK } else { SLACK };
    periods.values().fold(Duration::ZERO, |sum, period| sum.saturating_add(*period).saturating_add(extra))
}

/// Stops the pods that have CSI volumes, and waits until those are unmounted.
async fn suspend_volume_users(ctx: &Context) {
    let mut longest = Duration::ZERO;
    let mut suspended = Vec::new();
    for pod in ctx.admission.pods().iter().filter(|pod| ctx.csi.has_pod(pod.uid())) {
        let Some(inbox) = ctx.workers.get(pod.uid()) else { continue };
        let grace = Duration::from_secs(grace_within(pod, SUSPEND_GRACE_MAX).unsigned_abs());
        let (done, is_done) = oneshot::channel();
        inbox.post(|updates| updates.suspend = Some(Suspension { kill_at: Instant::now() + grace, done }));
        longest = longest.max(grace);
        suspended.push(is_done);
    }
    tracing::info!(pods = suspended.len(), "stopping pods with CSI volumes, because the host shuts down");

    let unmounted = async {
        join_all(suspended).await;
        ctx.csi.wait_unmounted(&[]).await;
    };
    if timeout(longest + UNMOUNT_WAIT_MAX, unmounted).await.is_err() {
        tracing::warn!("timed out waiting for CSI volumes to be unmounted");
    }
}

/// Terminates the pods of one priority. Those that may serve the volumes of others get what is left of the period.
async fn terminate_group(ctx: &Context, group: Vec<Arc<Pod>>, period: Duration) {
    let (users, rest): (Vec<_>, Vec<_>) = group.into_iter().partition(|pod| ctx.csi.has_pod(pod.uid()));
    if users.is_empty() {
        return terminate_all(ctx, &rest, period).await;
    }

    let (drivers, others): (Vec<_>, Vec<_>) = rest.into_iter().partition(|pod| may_serve_volumes(pod));
    let in_order = async {
        let began = Instant::now();
        terminate_all(ctx, &users, period).await;
        let left = period.saturating_sub(began.elapsed());
        let uids: Vec<_> = users.iter().map(|pod| pod.uid()).collect();
        if timeout(UNMOUNT_WAIT_MAX, ctx.csi.wait_unmounted(&uids)).await.is_err() {
            tracing::warn!("timed out waiting for CSI volumes to be unmounted");
        }
        terminate_all(ctx, &drivers, left).await;
    };
    tokio::join!(in_order, terminate_all(ctx, &others, period));
}

async fn terminate_all(ctx: &Context, pods: &[Arc<Pod>], period: Duration) {
    let terminated = join_all(pods.iter().map(|pod| terminate(ctx, pod, period)));
    if timeout(period.saturating_add(SLACK), terminated).await.is_err() {
        tracing::warn!("some pods did not terminate, or could not report it, within {period:?}");
    }
}

/// Nothing names the pods of a driver, but only a privileged container that keeps running can mount something on the host.
pub(crate) fn may_serve_volumes(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let sidecars = spec.init_containers.iter().flatten().filter(|container| coracle_plan_pods::is_sidecar(container));
    sidecars
        .chain(&spec.containers)
        .filter_map(|container| container.security_context.as_ref())
        .any(|context| context.privileged == Some(true))
}

/// Returns the seconds of a pod's grace period that fit into `period`.
fn grace_within(pod: &Pod, period: Duration) -> i64 {
    grace_of(pod, None).clamp(0, i64::try_from(period.as_secs()).unwrap_or(i64::MAX))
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
        message: SHUTDOWN_MESSAGE.to_owned(),
        grace_seconds: Some(grace_within(pod, period)),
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
    fn asks_for_time_only_with_grace_periods_or_volumes() {
        let seconds = |periods| [false, true].map(|has_volumes| duration_max(periods, has_volumes).as_secs());
        let none = BTreeMap::new();
        let one = BTreeMap::from([(0, Duration::from_secs(60))]);
        assert_eq!([seconds(&none), seconds(&one)], [[0, 150], [65, 100]]);
    }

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
