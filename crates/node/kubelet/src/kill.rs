//! Stops containers: preStop hook, stop signal, grace period, SIGKILL. Sidecars are stopped last.

use std::sync::Arc;
use std::time::Duration;

use coracle_cri::ContainerState;
use coracle_plan_pods::{KillReason, MINIMUM_GRACE_SECONDS, RuntimePod, grace_seconds, stop_order};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::container::from_ephemeral;
use crate::context::Ctx;
use crate::fieldpath::find_container;
use crate::hooks;

/// One container to stop.
#[derive(Clone)]
struct KillTarget {
    id: String,
    name: String,
    container: Container,
    message: String,
}

/// Stops one container of a pod that keeps running, and waits for it to exit. Returns `false` on failure.
pub(crate) async fn kill_one(
    ctx: &Ctx,
    pod: &Arc<Pod>,
    id: &str,
    name: &str,
    message: &str,
    reason: KillReason,
    pod_ip: &str,
) -> bool {
    let mut container = container_of(pod, name);
    if reason == KillReason::RestartAll {
        container.lifecycle = None;
    }
    let seconds = grace_seconds(pod, Some(&container), reason);
    let target = KillTarget { id: id.to_owned(), name: name.to_owned(), container, message: message.to_owned() };
    let (_sender, deadline) = watch::channel(deadline_in(seconds));
    stop(ctx.clone(), pod.clone(), target, pod_ip.to_owned(), deadline, None).await
}

/// Returns the deadline for a grace period, capped at about a century so that the clock cannot overflow.
pub(crate) fn deadline_in(seconds: i64) -> Instant {
    let seconds = u32::try_from(seconds.max(0)).unwrap_or(u32::MAX);
    Instant::now() + Duration::from_secs(seconds.into())
}

pub(crate) fn container_of(pod: &Pod, name: &str) -> Container {
    let ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let ephemeral = ephemeral.filter(|container| container.name == name).map(from_ephemeral).next();
    let unknown = || Container { name: name.to_owned(), ..Container::default() };
    find_container(pod, name).cloned().or(ephemeral).unwrap_or_else(unknown)
}

/// Stops a pod's running containers in order, then its sandboxes. The deadline may change in the meantime.
pub(crate) async fn kill_pod(
    ctx: &Ctx,
    pod: &Arc<Pod>,
    runtime: &RuntimePod,
    pod_ip: &str,
    deadline: watch::Receiver<Instant>,
) -> coracle_cri::Result<()> {
    let alive = |state: ContainerState| matches!(state, ContainerState::Running | ContainerState::Unknown);
    let running: Vec<_> = runtime.containers.iter().filter(|container| alive(container.state)).collect();
    let names: Vec<String> = running.iter().map(|container| container.metadata.name.clone()).collect();
    let mut tasks = JoinSet::new();
    let mut before: Option<CancellationToken> = None;
    for group in stop_order(pod, &names) {
        let done = CancellationToken::new();
        let mut members = JoinSet::new();
        for container in running.iter().filter(|container| group.contains(&container.metadata.name)) {
            let name = container.metadata.name.clone();
            let message = format!("Stopping container {name}");
            let target = KillTarget { id: container.id.clone(), container: container_of(pod, &name), name, message };
            let predecessor = before.clone();
            let stopping = stop(ctx.clone(), pod.clone(), target, pod_ip.to_owned(), deadline.clone(), predecessor);
            Task::request("container stop", stopping).spawn_in(&mut members);
        }
        let finished = done.clone();
        Task::finite("container group stop", async move {
            while members.join_next().await.is_some() {}
            finished.cancel();
        })
        .spawn_in(&mut tasks);
        before = Some(done);
    }
    while tasks.join_next().await.is_some() {}
    stop_sandboxes(ctx, runtime).await
}

/// Stops all sandboxes of a pod. The runtime fails this while a process of theirs is left.
pub(crate) async fn stop_sandboxes(ctx: &Ctx, runtime: &RuntimePod) -> coracle_cri::Result<()> {
    for sandbox in &runtime.sandboxes {
        match ctx.runtime.stop_pod_sandbox(&sandbox.id).await {
            Err(coracle_cri::Error::NotFound(_)) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Emits the Event for a pod that could not be stopped.
pub(crate) fn report_failure(ctx: &Ctx, pod: &Pod, error: &dyn std::fmt::Display) {
    ctx.warning(pod, None, "FailedKillPod", &format!("error killing pod: {error}"));
}

/// Stops a container and returns whether that succeeded. The signal is not sent until `predecessor` is cancelled.
async fn stop(
    ctx: Ctx,
    pod: Arc<Pod>,
    target: KillTarget,
    pod_ip: String,
    mut deadline: watch::Receiver<Instant>,
    predecessor: Option<CancellationToken>,
) -> bool {
    ctx.normal(&pod, Some(&target.container), "Killing", &target.message);
    let lifecycle = target.container.lifecycle.as_ref();
    let hook = lifecycle.and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    // Dropping it kills its process. As upstream, a hook that overruns lasts as long as its container.
    let mut hook = hook.map(|hook| Box::pin(hooks::run(&ctx, &pod, &target.container, &target.id, &pod_ip, hook)));
    if let Some(run) = &mut hook {
        tokio::select! {
            result = run => if let Err(error) = result {
                tracing::debug!(error, container = target.name, "preStop hook failed");
                ctx.warning(&pod, Some(&target.container), "FailedPreStopHook", "PreStopHook failed");
            },
            () = deadline_passed(deadline.clone()) => {}
        }
    }
    if let Some(predecessor) = predecessor {
        tokio::select! {
            () = predecessor.cancelled() => {}
            () = deadline_passed(deadline.clone()) => {}
        }
    }
    loop {
        let stop_timeout = stop_timeout(*deadline.borrow_and_update());
        let runtime = ctx.runtime.clone();
        let id = target.id.clone();
        // Spawned, so that the call completes even if the deadline changes.
        let call =
            Task::finite("StopContainer", async move { runtime.stop_container(&id, stop_timeout).await }).spawn();
        tokio::select! {
            result = call => {
                let Ok(Err(error)) = result else { return true };
                tracing::warn!(%error, container = target.name, id = target.id, "failed to stop container");
                return false;
            }
            () = deadline_shortened(&mut deadline, stop_timeout) => {}
        }
    }
}

pub(crate) fn stop_timeout(deadline: Instant) -> Duration {
    let minimum = Duration::from_secs(MINIMUM_GRACE_SECONDS.unsigned_abs());
    deadline.saturating_duration_since(Instant::now()).max(minimum)
}

/// Waits for a deadline, following changes to it.
async fn deadline_passed(mut deadline: watch::Receiver<Instant>) {
    loop {
        let at = *deadline.borrow_and_update();
        tokio::select! {
            () = tokio::time::sleep_until(at) => return,
            changed = deadline.changed() => if changed.is_err() {
                tokio::time::sleep_until(at).await;
                return;
            }
        }
    }
}

async fn deadline_shortened(deadline: &mut watch::Receiver<Instant>, given: Duration) {
    let before = Instant::now() + given;
    loop {
        if deadline.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        if *deadline.borrow_and_update() < before {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_grace_periods_do_not_overflow() {
        let left = |seconds| deadline_in(seconds).saturating_duration_since(Instant::now()).as_secs();
        assert!(left(i64::MAX) > 1_000_000_000 && left(-1) == 0);
    }
}
