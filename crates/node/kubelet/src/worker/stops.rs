//! Starts the stops of a pod's containers, in their order. A container that is being stopped gets no second stop.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_cri::{ContainerState, ContainerStatus};
use coracle_plan_pods::{KillReason, RuntimePod, grace_seconds, stop_order};
use coracle_tasks::Task;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all};
use k8s_openapi::api::core::v1::Container;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::Worker;
use crate::container::container_of;
use crate::context::Context;
use crate::hooks;
use crate::stop::{Mark, Marks, deadline_in, stop};

/// Resolves to whether the container has stopped.
type Outcome = Shared<BoxFuture<'static, bool>>;

/// The stops of one pod. They go on while the worker turns to something else, and end with the worker.
#[derive(Default)]
pub(super) struct Stops {
    pub(super) marks: Arc<Marks>,
    /// By container ID.
    begun: BTreeMap<String, (watch::Sender<Instant>, Outcome)>,
}

impl Stops {
    /// Ends the grace periods at `deadline` at the latest.
    pub(super) fn shorten(&self, deadline: Instant) {
        for (sender, _) in self.begun.values() {
            sender.send_modify(|at| *at = deadline.min(*at));
        }
    }
}

impl Worker {
    /// Stops one container of a pod that keeps running.
    pub(crate) fn stop_container(&mut self, id: &str, name: &str, message: &str, reason: KillReason) -> Outcome {
        let mut container = container_of(&self.pod, name);
        let deadline = deadline_in(grace_seconds(&self.pod, Some(&container), reason));
        if reason == KillReason::RestartAll {
            container.lifecycle = None;
        }
        self.begin_stop(id, container, message, deadline, Vec::new())
    }

    /// Stops the pod's running containers, the sidecars last, and then its sandboxes.
    pub(crate) fn stop_all(&mut self, deadline: Instant) -> impl Future<Output = coracle_cri::Result<()>> + use<> {
        let runtime = self.runtime.clone();
        let alive = Vec::from_iter(runtime.containers.iter().filter(|status| is_alive(status)));
        let names = Vec::from_iter(alive.iter().map(|status| status.metadata.name.clone()));

        self.stops.shorten(deadline);
        let mut outcomes = Vec::new();
        for group in stop_order(&self.pod, &names) {
            let before = outcomes.clone();
            for status in alive.iter().filter(|status| group.contains(&status.metadata.name)) {
                let name = &status.metadata.name;
                let container = container_of(&self.pod, name);
                let message = format!("Stopping container {name}");
                outcomes.push(self.begin_stop(&status.id, container, &message, deadline, before.clone()));
            }
        }

        let ctx = self.ctx.clone();
        async move {
            join_all(outcomes).await;
            stop_sandboxes(&ctx, &runtime).await
        }
    }

    /// Keeps the running containers from counting as completed if they exit with 0 at the stop that follows.
    pub(crate) async fn mark_interrupted(&self) {
        for status in self.runtime.containers.iter().filter(|status| is_alive(status)) {
            self.stops.marks.set(Mark::Interrupted, &status.id).await;
        }
    }

    /// Emits the Event for a pod that could not be stopped.
    pub(crate) fn report_failed_stop(&self, error: &dyn std::fmt::Display) {
        self.ctx.warning(&self.pod, None, "FailedKillPod", &format!("error killing pod: {error}"));
    }

    /// Forgets the stops that are over, and tells the planner of those that an earlier kubelet has begun.
    pub(super) async fn observe_stops(&mut self) {
        let containers = &self.runtime.containers;
        self.stops.begun.retain(|id, _| containers.iter().any(|status| status.id == *id && is_alive(status)));
        self.stops.marks.retain(&self.known_containers).await;

        for status in containers {
            if [Mark::HookRan, Mark::Signaled].into_iter().any(|mark| self.stops.marks.has(mark, &status.id)) {
                self.records.set_stopping(&status.metadata.name, &status.id);
            }
        }
    }

    /// Returns the container's stop, which is started unless one is under way. Its signal waits for those `before` it.
    fn begin_stop(
        &mut self,
        id: &str,
        container: Container,
        message: &str,
        deadline: Instant,
        before: Vec<Outcome>,
    ) -> Outcome {
        if let Some((_, outcome)) = self.stops.begun.get(id).filter(|(_, outcome)| outcome.peek().is_none()) {
            return outcome.clone();
        }
        self.ctx.normal(&self.pod, Some(&container), "Killing", message);
        self.records.set_stopping(&container.name, id);

        let (sender, deadline) = watch::channel(deadline);
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let pod_ip = self.pod_ip();
        let marks = self.stops.marks.clone();
        let owned_id = id.to_owned();
        let stopping = async move {
            let id = owned_id.as_str();
            let handler = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
            let hook = handler.map(|handler| async {
                if let Err(error) = hooks::run(&ctx, &pod, &container, id, &pod_ip, handler).await {
                    tracing::debug!(error, container = container.name, "preStop hook failed");
                    ctx.warning(&pod, Some(&container), "FailedPreStopHook", "PreStopHook failed");
                }
            });

            let result = stop(&*ctx.runtime, &marks, id, hook, join_all(before).map(drop), deadline).await;
            result
                .inspect_err(|error| tracing::warn!(%error, container.name, object = id, "failed to stop container"))
                .is_ok()
        };

        let task = AbortOnDropHandle::new(Task::request("container stop", stopping).spawn());
        let outcome = task.map(|result| result.unwrap_or(false)).boxed().shared();
        self.stops.begun.insert(id.to_owned(), (sender, outcome.clone()));
        outcome
    }
}

/// Stops all sandboxes of a pod. The runtime fails this while a process of theirs is left.
pub(crate) async fn stop_sandboxes(ctx: &Context, runtime: &RuntimePod) -> coracle_cri::Result<()> {
    for sandbox in &runtime.sandboxes {
        match ctx.runtime.stop_pod_sandbox(&sandbox.id).await {
            Err(coracle_cri::Error::NotFound(_)) => {}
            result => result?,
        }
    }
    Ok(())
}

fn is_alive(status: &ContainerStatus) -> bool {
    matches!(status.state, ContainerState::Running | ContainerState::Unknown)
}
