//! Executes the steps of a pod's termination, which `plan-pods` decides.

use std::time::Instant;

use coracle_api_types::Object as _;
use coracle_plan_pods::admission::is_static;
use coracle_plan_pods::is_terminal;
use coracle_plan_pods::termination::Step;

use super::{Worker, is_down};
use crate::clock::{now, sleep_until};
use crate::results::{self, Saved};
use crate::shutdown::Suspension;
use crate::stop::deadline_in;
use crate::volumes;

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
        self.save_result().await;
        let stopped = self.stop_gracefully().await;
        self.refresh_runtime_status().await;
        self.termination.record_stop(stopped.is_ok() && !self.runtime_is_down, &self.runtime, now());

        if !self.termination.has_ended() {
            // A runtime that was down may not have sent the stop signal, so the grace period starts again.
            if stopped.as_ref().is_err_and(is_down) {
                self.stop_times = None;
            }
            match stopped {
                Err(error) => self.report_failed_stop(&error),
                Ok(()) => self.report_failed_stop(&"not all containers are known to have exited"),
            }
            return self.publish();
        }

        self.probe_set.clear();
        self.ctx.workers.set_stopped(self.pod.uid());
        // Before the terminal phase is reported, which frees the pod's claims for other pods.
        self.release_devices().await;
        self.publish();
        self.save_result().await;
        self.ctx.metrics.set_volumes(self.pod.uid(), Vec::new());

        // Before the CSI drivers, which may take any time. If this fails, it stays the next step.
        if self.next_step() == Step::FreeDisk {
            self.free_disk().await;
        }
        volumes::unpublish(&self.ctx, self.pod.uid()).await;
        if let Err(error) = volumes::tear_down_volumes(&self.ctx.pod_dir(self.pod.uid())).await {
            tracing::warn!(%error, object = self.pod.name(), "failed to tear down volumes");
        }
        self.ctx.release_volumes(self.pod.namespace(), self.pod.uid());
    }

    /// Stops the pod and unpublishes its CSI volumes. Its status and its other volumes stay as they are.
    pub(super) async fn suspend(&mut self, suspension: Suspension) {
        self.probe_set.clear();
        self.refresh_runtime_status().await;
        match self.stop_all(suspension.kill_at).await {
            Err(error) => self.report_failed_stop(&error),
            // The pod may have containers that are not known.
            Ok(()) if self.runtime_is_down => self.report_failed_stop(&"the runtime is down"),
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
        // The disk may have been too full for it.
        self.save_result().await;
        self.refresh_runtime_status().await;
        self.inbox.publish(&self.pod, &self.status, &self.runtime);
        self.disk_request = None;
        self.termination.record_disk_freed();
        true
    }

    /// Has the final status written and the pod deleted. Returns when that is done, or the pod is gone.
    pub(super) async fn delete_object(&mut self) {
        if self.termination.is_gone() {
            return;
        }
        let Some(reporter) = self.reporter.take() else { return };

        let gone = async {
            while !self.inbox.take().gone {
                self.inbox.woken().await;
            }
        };
        tokio::select! {
            () = reporter.delete() => {}
            () = gone => {}
        }
    }

    /// Keeps why the pod ends, and its status once it has ended, on disk for as long as the API server lacks them.
    pub(super) async fn save_result(&mut self) {
        let is_reported = self.desired_pod.status.as_ref().is_some_and(is_terminal);
        if is_reported || self.termination.is_gone() || self.termination.is_rejected() || is_static(&self.pod) {
            if std::mem::take(&mut self.saved_parts) > 0 {
                results::remove(&self.ctx, self.pod.uid()).await;
            }
            return;
        }

        let status = self.termination.has_ended().then(|| self.status.clone());
        let saved = Saved { cause: self.termination.cause().cloned(), status };
        let parts = saved.parts();
        if parts > self.saved_parts && results::save(&self.ctx, self.pod.uid(), saved).await {
            self.saved_parts = parts;
        }
    }

    /// Stops all containers in order. In the meantime it reports status and honors a shortened grace period.
    async fn stop_gracefully(&mut self) -> coracle_cri::Result<()> {
        let kill_at = self.update_kill_time();
        let killing = self.stop_all(kill_at);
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
                    self.save_result().await;
                    self.refresh_runtime_status().await;
                    self.publish();
                    let kill_at = self.update_kill_time();
                    self.stops.shorten(kill_at);
                }
            }
        }
    }

    /// Returns the end of the grace period, which can only move closer.
    fn update_kill_time(&mut self) -> tokio::time::Instant {
        let latest = deadline_in(self.termination.grace_seconds(&self.pod));
        let times = self.stop_times.get_or_insert(StopTimes { began: now(), kill_at: latest });

        let at_shutdown = self.suspension.as_ref().map_or(latest, |suspension| suspension.kill_at);
        times.kill_at = times.kill_at.min(latest).min(at_shutdown);
        times.kill_at
    }
}
