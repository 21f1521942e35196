//! Executes the steps of a pod's termination, which `plan-pods` decides.

use std::future::Future;
use std::time::Instant;

use coracle_api_types::Object as _;
use coracle_plan_pods::termination::Step;
use coracle_plan_pods::{KillReason, grace_seconds};
use tokio::sync::watch;

use super::{Worker, is_down};
use crate::clock::sleep_until;
use crate::shutdown::Suspension;
use crate::{kill, volumes};

/// The times of a pod's stop, which can take several attempts.
#[derive(Debug, Clone, Copy)]
pub(super) struct StopTimes {
    began: Instant,
    /// The end of the grace period.
    kill_at: tokio::time::Instant,
}

impl Worker {
    /// Makes one attempt to stop the pod, and releases its devices and volumes if it has then ended.
    pub(super) async fn end(&mut self) {
        let stopped = self.stop_gracefully().await;
        self.refresh_runtime_status().await;
        self.termination.record_stop(stopped.is_ok() && !self.runtime_is_down, &self.runtime, Instant::now());

        if !self.termination.has_ended() {
            // A runtime that was down may not have sent the stop signal, so the grace period starts again.
            if stopped.as_ref().is_err_and(is_down) {
                self.stop_times = None;
            }
            match stopped {
                Err(error) => kill::report_failure(&self.ctx, &self.pod, &error),
                Ok(()) => kill::report_failure(&self.ctx, &self.pod, &"not all containers are known to have exited"),
            }
            return self.publish();
        }

        self.probe_set.clear();
        self.ctx.workers.set_stopped(self.pod.uid());
        // Before the terminal phase is reported, which frees the pod's claims for other pods.
        self.release_devices().await;
        self.publish();
        self.ctx.metrics.set_volumes(self.pod.uid(), Vec::new());

        // Before the CSI drivers, which may take any time. If this fails, it stays the next step.
        if self.next_step() == Step::FreeDisk {
            self.free_disk().await;
        }
        volumes::unpublish(&self.ctx, self.pod.uid()).await;
        if let Err(error) = volumes::tear_down_volumes(&self.ctx.pod_dir(self.pod.uid())).await {
            tracing::warn!(%error, pod = self.pod.name(), "failed to tear down volumes");
        }
        self.ctx.release_volumes(self.pod.namespace(), self.pod.uid());
    }

    /// Stops the pod and unpublishes its CSI volumes. Its status and its other volumes stay as they are.
    pub(super) async fn suspend(&mut self, suspension: Suspension) {
        self.probe_set.clear();
        self.refresh_runtime_status().await;
        let (_sender, deadline) = watch::channel(suspension.kill_at);
        match self.kill(deadline).await {
            Err(error) => kill::report_failure(&self.ctx, &self.pod, &error),
            // The pod may have containers that are not known.
            Ok(()) if self.runtime_is_down => kill::report_failure(&self.ctx, &self.pod, &"the runtime is down"),
            Ok(()) => volumes::unpublish(&self.ctx, self.pod.uid()).await,
        }
        drop(suspension.done);
    }

    /// Removes the containers and files of a pod that has ended. Its status stays as it is. Returns `false` if the runtime
    /// is down.
    pub(super) async fn free_disk(&mut self) -> bool {
        if !self.remove_local_data().await {
            return false;
        }
        self.refresh_runtime_status().await;
        self.inbox.publish(&self.pod, &self.status, &self.runtime);
        self.disk_request = None;
        self.termination.record_disk_freed();
        true
    }

    /// Stops all containers and sandboxes without terminating the worker: before a new sandbox, or when nothing is left
    /// to run. Returns whether that succeeded.
    pub(crate) fn kill_all_containers(&self) -> impl Future<Output = bool> + use<> {
        let (_, deadline) = watch::channel(kill::deadline_in(grace_seconds(&self.pod, None, KillReason::Other)));
        let killing = self.kill(deadline);
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        async move { killing.await.inspect_err(|error| kill::report_failure(&ctx, &pod, error)).is_ok() }
    }

    /// Stops all containers in order. In the meantime it reports status and honors a shortened grace period.
    async fn stop_gracefully(&mut self) -> coracle_cri::Result<()> {
        let (sender, deadline) = watch::channel(self.update_kill_time());
        let killing = self.kill(deadline);
        tokio::pin!(killing);
        let mut is_overdue = false;
        loop {
            let overdue_at = self.stop_times.zip(self.termination.overdue_after(&self.pod));
            tokio::select! {
                // An attempt that fails at once must report it too.
                biased;
                () = sleep_until(overdue_at.map(|(times, after)| times.began + after)), if !is_overdue => {
                    is_overdue = true;
                    let message = "Container runtime did not kill the pod within specified grace period.";
                    self.ctx.warning(&self.pod, None, "ExceededGracePeriod", message);
                }
                result = &mut killing => return result,
                () = self.inbox.woken() => {
                    self.drain_inbox();
                    self.refresh_runtime_status().await;
                    self.publish();
                    let kill_at = self.update_kill_time();
                    sender.send_if_modified(|at| std::mem::replace(at, kill_at) != kill_at);
                }
            }
        }
    }

    /// Returns the end of the grace period, which can only move closer.
    fn update_kill_time(&mut self) -> tokio::time::Instant {
        let latest = kill::deadline_in(self.termination.grace_seconds(&self.pod));
        let times = self.stop_times.get_or_insert(StopTimes { began: Instant::now(), kill_at: latest });

        let at_shutdown = self.suspension.as_ref().map_or(latest, |suspension| suspension.kill_at);
        times.kill_at = times.kill_at.min(latest).min(at_shutdown);
        times.kill_at
    }

    fn kill(
        &self,
        deadline: watch::Receiver<tokio::time::Instant>,
    ) -> impl Future<Output = coracle_cri::Result<()>> + use<> {
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let runtime = self.runtime.clone();
        let pod_ip = self.pod_ip();
        async move { kill::kill_pod(&ctx, &pod, &runtime, &pod_ip, deadline).await }
    }
}
