//! Sets the CPU shares of the Burstable and BestEffort QoS cgroups.
//!
//! BestEffort gets the minimum, and Burstable gets the sum of its pods' requests. Source: kubelet
//! `qosContainerManagerImpl`.

use std::time::{Duration, Instant};

use coracle_host::cgroup::Limits;
use coracle_plan_pods::qos::{QosClass, qos_class};
use coracle_plan_pods::resources::{cpu_shares, pod_requests, quantity};
use k8s_openapi::api::core::v1::Pod;

use crate::cgroups::CgroupTree;
use crate::context::{Context, Ctx};
use crate::metrics::CGROUP_MANAGER_DURATION;
use crate::node::resources::Capacity;
use crate::source::Snapshot;

/// Pod changes within this time lead to one update.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Keeps the shares up to date as pods change.
pub(crate) async fn run(ctx: Ctx) {
    if let Err(error) = enforce_allocatable(&ctx).await {
        tracing::warn!(%error, "failed to limit the cgroup of pods to the node's allocatable resources");
        let message = format!("Failed to update Node Allocatable Limits {:?}: {error}", ctx.config.cgroup_root);
        ctx.events.warning(&ctx.node_reference(), "FailedNodeAllocatableEnforcement", &message);
    } else if ctx.config.enforce_node_allocatable {
        let message = "Updated Node Allocatable limit across pods";
        ctx.events.normal(&ctx.node_reference(), "NodeAllocatableEnforced", message);
    }

    let mut applied = None;
    loop {
        let desired = burstable_shares(ctx.workers.snapshots().values());
        if applied != Some(desired) {
            let tree = CgroupTree::of(&ctx.config);
            let started = Instant::now();
            let result = coracle_tasks::spawn_blocking(move || set(&tree, desired)).await;
            ctx.metrics.observe(CGROUP_MANAGER_DURATION, &[("operation_type", "update")], started.elapsed());
            match result {
                Ok(Ok(())) => applied = Some(desired),
                Ok(Err(error)) => coracle_tasks::warn_limited!(%error, "failed to set CPU shares of QoS cgroups"),
                Err(error) => coracle_tasks::warn_limited!(%error, "failed to set CPU shares of QoS cgroups"),
            }
        }
        ctx.workers.changed().await;
        tokio::time::sleep(DEBOUNCE).await;
    }
}

async fn enforce_allocatable(ctx: &Context) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let tree = CgroupTree::of(&ctx.config);
    let reserved = if ctx.config.enforce_node_allocatable { ctx.config.reserved } else { crate::Reserved::default() };
    let mut limits = Capacity::of(ctx).await.pod_cgroup_limits(&reserved);
    limits.unified.extend(ctx.node.cgroups.parent_files());
    Ok(coracle_tasks::spawn_blocking(move || tree.apply(&tree.class_path(QosClass::Guaranteed), &limits)).await??)
}

fn set(tree: &CgroupTree, burstable: u64) -> coracle_host::Result<()> {
    for (class, cpu_shares) in [(QosClass::Burstable, burstable), (QosClass::BestEffort, cpu_shares(0))] {
        tree.apply(&tree.class_path(class), &Limits { cpu_shares, ..Limits::default() })?;
    }
    Ok(())
}

/// Returns the CPU shares for all Burstable pods that have not terminated.
fn burstable_shares<'a>(snapshots: impl Iterator<Item = &'a Snapshot>) -> u64 {
    let milli = snapshots.filter_map(|snapshot| {
        let phase = snapshot.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
        let pod = snapshot.pod.as_deref()?;
        (!matches!(phase, "Succeeded" | "Failed")).then(|| burstable_cpu_millis(pod))
    });
    cpu_shares(milli.sum())
}

fn burstable_cpu_millis(pod: &Pod) -> i64 {
    if qos_class(pod) != QosClass::Burstable {
        return 0;
    }
    quantity(Some(&pod_requests(pod)), "cpu").map_or(0, |quantity| quantity.milli_value())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_json::json;
    use k8s_openapi::api::core::v1::PodStatus;

    use super::*;

    fn snapshot(phase: &str, resources: &coracle_json::Value) -> Snapshot {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "resources": resources}]}});
        let status = PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() };
        Snapshot {
            pod: Some(Arc::new(coracle_json::from_value(pod).expect("a pod"))),
            status: Some(Arc::new(status)),
            runtime: Arc::default(),
        }
    }

    #[test]
    fn counts_only_active_burstable_pods() {
        let burstable = json!({"requests": {"cpu": "500m"}});
        let all = [
            snapshot("Running", &burstable),
            snapshot("Pending", &burstable),
            snapshot("Failed", &burstable),
            snapshot("Running", &json!({})),
            snapshot("Running", &json!({"limits": {"cpu": "2", "memory": "1Mi"}})),
        ];
        assert_eq!(burstable_shares(all.iter()), 1024);
        assert_eq!(burstable_shares([].iter()), 2);
    }
}
