//! Stops pods gracefully while no kubelet runs, for commands such as `cluster stop`.
//!
//! The API may be gone by then, so each container carries its [`StopPlan`] in an annotation. A container without one
//! gets only its stop signal and its grace period.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_cri::{ContainerState, ContainerStatus, PodSandboxStatus, RuntimeService};
use coracle_plan_pods::stop_order;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use k8s_openapi::api::core::v1::{Container, ContainerPort, Lifecycle, LifecycleHandler, Pod, PodSpec};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::container::ANNOTATION_GRACE;
use crate::hooks;
use crate::stop::{Mark, Marks, deadline_in, stop};

pub(crate) const ANNOTATION: &str = "io.coracle.container.stopPlan";
/// Source: the default of `terminationGracePeriodSeconds`.
const GRACE_SECONDS_DEFAULT: i64 = 30;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const NAMES_SHOWN_MAX: usize = 3;
/// How long the pods that stop last wait for the others, which is enough for the default grace period.
const ORDER_WAIT_MAX: Duration = Duration::from_secs(35);
/// The same for a pod with a CSI volume, whose unwritten data may have to pass through one of them.
const CSI_ORDER_WAIT_MAX: Duration = Duration::from_secs(600);

/// What the stop of one container needs from its pod's spec.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StopPlan {
    pre_stop: Option<LifecycleHandler>,
    /// An HTTP hook may name one of them.
    ports: Option<Vec<ContainerPort>>,
    /// The container gets its signal after those of its pod with a lower rank. Only sidecars have more than 0.
    rank: usize,
    /// The pod may serve the volumes or the network of other pods, so it stops after them.
    is_last: bool,
    /// Where an HTTP hook goes. A sandbox on the host's network reports no address.
    pod_ip: Option<String>,
}

impl StopPlan {
    fn of(status: &ContainerStatus) -> Self {
        status.annotations.get(ANNOTATION).and_then(|text| coracle_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the value of the annotation, or `None` for the many containers that need none.
    pub(crate) fn annotation(pod: &Pod, container: &Container, pod_ip: Option<&String>) -> Option<String> {
        let init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        // The empty name stands for the regular containers.
        let names: Vec<String> = init.map(|it| it.name.clone()).chain([String::new()]).collect();
        let pre_stop = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.clone());
        let is_http = pre_stop.as_ref().is_some_and(|hook| hook.http_get.is_some());
        let plan = Self {
            pre_stop,
            ports: container.ports.clone().filter(|_| is_http),
            rank: stop_order(pod, &names).iter().position(|group| group.contains(&container.name)).unwrap_or(0),
            is_last: crate::shutdown::may_serve_volumes(pod),
            pod_ip: pod_ip.filter(|_| is_http).cloned(),
        };
        (plan != Self::default()).then(|| coracle_json::to_string(&plan).expect("a plan is plain data"))
    }
}

/// What the running containers of a pod say about their stop, for a pod that the API no longer has.
#[derive(Debug, Default)]
pub(crate) struct StopSpec {
    plans: Vec<(String, StopPlan)>,
    grace_seconds: Option<i64>,
}

impl StopSpec {
    pub(crate) fn add(&mut self, status: &ContainerStatus) {
        self.plans.push((status.metadata.name.clone(), StopPlan::of(status)));
        self.grace_seconds = self.grace_seconds.max(grace_seconds_of(status));
    }

    /// Returns a spec with the hooks, the order and the grace period of the original.
    pub(crate) fn to_pod_spec(&self) -> PodSpec {
        let mut plans = Vec::from_iter(&self.plans);
        plans.sort_by_key(|(_, plan)| std::cmp::Reverse(plan.rank));

        let mut spec = PodSpec { termination_grace_period_seconds: self.grace_seconds, ..PodSpec::default() };
        for (name, plan) in plans {
            let mut pre_stop = plan.pre_stop.clone();
            if let Some(request) = pre_stop.as_mut().and_then(|hook| hook.http_get.as_mut()) {
                request.host = request.host.take().or_else(|| plan.pod_ip.clone());
            }

            let lifecycle = Some(Lifecycle { pre_stop, ..Lifecycle::default() });
            let container =
                Container { name: name.clone(), ports: plan.ports.clone(), lifecycle, ..Container::default() };
            if plan.rank == 0 {
                spec.containers.push(container);
            } else {
                let sidecar = Container { restart_policy: Some("Always".to_owned()), ..container };
                spec.init_containers.get_or_insert_default().push(sidecar);
            }
        }
        spec
    }
}

/// Gives the running containers of a runtime their preStop hooks, stop signals and grace periods. `is_own` selects pods
/// by UID, and `report` gets lines of progress and failures. The sandboxes stay. Fails only if nothing can be listed.
#[coracle_tasks::boxed(?Send)]
pub async fn stop_pods(
    runtime: &dyn RuntimeService,
    kubelet_root: &Path,
    is_own: &dyn Fn(&str) -> bool,
    report: &dyn Fn(&str),
) -> coracle_cri::Result<()> {
    let mut running = BTreeMap::<String, Vec<_>>::new();
    for status in runtime.list_containers().await?.into_iter().filter(|it| it.state == ContainerState::Running) {
        let plan = StopPlan::of(&status);
        running.entry(status.sandbox_id.clone()).or_default().push((status, plan));
    }

    let sandboxes = runtime.list_pod_sandboxes().await?.into_iter().filter(|it| is_own(&it.metadata.uid));
    let pods = sandboxes.filter_map(|sandbox| {
        let dir = kubelet_root.join("pods").join(&sandbox.metadata.uid);
        Some(RunningPod { containers: running.remove(&sandbox.id)?, dir, sandbox, stopped: CancellationToken::new() })
    });
    let (last, first): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.containers.iter().any(|(_, plan)| plan.is_last));

    let stop_last = async {
        join_all(first.iter().map(|pod| timeout(pod.order_wait_max(), pod.stopped.cancelled()))).await;
        stop_group(runtime, &last, report).await;
    };
    tokio::join!(stop_group(runtime, &first, report), stop_last);
    Ok(())
}

struct RunningPod {
    sandbox: PodSandboxStatus,
    dir: PathBuf,
    containers: Vec<(ContainerStatus, StopPlan)>,
    stopped: CancellationToken,
}

fn grace_seconds_of(status: &ContainerStatus) -> Option<i64> {
    status.annotations.get(ANNOTATION_GRACE)?.parse().ok()
}

async fn stop_group(runtime: &dyn RuntimeService, pods: &[RunningPod], report: &dyn Fn(&str)) {
    let mut waiting = BTreeMap::new();
    let mut stops = FuturesUnordered::new();
    for (index, pod) in pods.iter().enumerate() {
        let deadline = deadline_in(pod.grace_seconds());
        waiting.insert(index, (pod.name(), deadline));
        stops.push(async move {
            pod.stop(runtime, deadline, report).await;
            pod.stopped.cancel();
            index
        });
    }

    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    while let Some(latest) = waiting.values().map(|(_, deadline)| *deadline).max() {
        tokio::select! {
            biased;
            _ = ticks.tick() => {
                let names: Vec<&str> = waiting.values().map(|(name, _)| name.as_str()).collect();
                report(&progress(names, latest.saturating_duration_since(Instant::now())));
            }
            Some(index) = stops.next() => drop(waiting.remove(&index)),
        }
    }
}

fn progress(mut names: Vec<&str>, left: Duration) -> String {
    names.sort_unstable();
    let others = names.split_off(names.len().min(NAMES_SHOWN_MAX)).len();
    let more = if others > 0 { format!(" and {others} more") } else { String::new() };
    format!("Waiting up to {:.0}s for pods to stop: {}{more}", left.as_secs_f64(), names.join(", "))
}

impl RunningPod {
    fn name(&self) -> String {
        format!("{}/{}", self.sandbox.metadata.namespace, self.sandbox.metadata.name)
    }

    fn grace_seconds(&self) -> i64 {
        let periods = self.containers.iter().filter_map(|(it, _)| grace_seconds_of(it));
        periods.max().unwrap_or(GRACE_SECONDS_DEFAULT)
    }

    fn order_wait_max(&self) -> Duration {
        let has_csi_volume = self.dir.join("volumes/kubernetes.io~csi").exists();
        if has_csi_volume { CSI_ORDER_WAIT_MAX } else { ORDER_WAIT_MAX }
    }

    /// As for a deleted pod, all hooks begin at once, and a sidecar's signal waits for the containers before it.
    async fn stop(&self, runtime: &dyn RuntimeService, deadline: Instant, report: &dyn Fn(&str)) {
        let ranks = self.containers.iter().map(|(status, plan)| (status.id.as_str(), plan.rank));
        let running = &watch::Sender::new(ranks.collect::<BTreeMap<_, _>>());
        let marks = &Marks::read(self.dir.clone()).await;
        let stops = self.containers.iter().map(|(status, plan)| async move {
            let name = &status.metadata.name;
            if let Err(error) = marks.try_set(Mark::Interrupted, &status.id).await {
                report(&format!("Container {name} in pod {} may count as completed: {error}", self.name()));
            }

            let hook = plan.pre_stop.as_ref().map(|hook| async {
                if !self.run_hook(runtime, status, plan, hook).await {
                    report(&format!("The preStop hook of container {name} in pod {} failed", self.name()));
                }
            });
            let is_next = |ranks: &BTreeMap<&str, usize>| ranks.values().all(|rank| *rank >= plan.rank);
            let turn = async { drop(running.subscribe().wait_for(is_next).await) };

            if let Err(error) = stop(runtime, marks, &status.id, hook, turn, watch::channel(deadline).1).await {
                report(&format!("Failed to stop container {name} in pod {}: {error}", self.name()));
            }
            running.send_modify(|ranks| ranks.retain(|id, _| *id != status.id));
        });
        join_all(stops).await;
    }

    /// Returns whether it succeeded. Its output is the tenant's, and is not for a terminal.
    async fn run_hook(
        &self,
        runtime: &dyn RuntimeService,
        status: &ContainerStatus,
        plan: &StopPlan,
        hook: &LifecycleHandler,
    ) -> bool {
        let container =
            Container { name: status.metadata.name.clone(), ports: plan.ports.clone(), ..Container::default() };
        let pod_ip = plan.pod_ip.as_deref().unwrap_or_default();
        hooks::execute(runtime, &self.name(), &container, &status.id, pod_ip, hook).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sidecars_stop_in_reverse_order_and_a_plain_container_needs_no_plan() {
        let pod = coracle_json::json!({"metadata": {}, "spec": {"containers": [{"name": "app"}], "initContainers": [
            {"name": "mesh", "restartPolicy": "Always"}, {"name": "init"}, {"name": "logs", "restartPolicy": "Always"}]}});
        let pod: Pod = coracle_json::from_value(pod).expect("a pod");
        let rank = |name| {
            let text = StopPlan::annotation(&pod, &crate::container::container_of(&pod, name), None)?;
            Some(coracle_json::from_str::<StopPlan>(&text).expect("a plan").rank)
        };
        assert_eq!(["app", "init", "logs", "mesh"].map(rank), [None, None, Some(1), Some(2)]);
    }

    #[test]
    fn reads_the_plan_that_running_containers_have() {
        let text = r#"{"preStop":{"httpGet":{"port":"web"}},"ports":[{"containerPort":80,"name":"web"}],"rank":1,"isLast":true,"podIp":"10.0.0.1"}"#;
        let plan: StopPlan = coracle_json::from_str(text).expect("a plan");
        assert_eq!(coracle_json::to_string(&plan).expect("JSON"), text);
    }
}
