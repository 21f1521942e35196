//! Follows an in-place resize of a pod from its allocation to its completion.

use coracle_api_types::Object as _;
use coracle_plan_pods::Resize;
use coracle_plan_pods::resize::{InProgress, Pending, is_in_progress, summary};

use super::Worker;
use crate::admission::{Resized, with_allocation};

impl Worker {
    /// Requests an allocation for the pod's desired resources, and updates the resize state.
    pub(super) fn allocate_resources(&mut self) {
        // A pod that ends keeps what it has.
        if self.termination.has_ended() || self.desired_pod.is_deleting() || !self.ctx.admission.holds(self.pod.uid()) {
            self.pod = with_allocation(&self.desired_pod, &self.pod);
            return;
        }
        let (allocated, resized) = self.ctx.admission.resize(&self.desired_pod);
        self.pod = allocated;
        let generation = self.desired_pod.metadata.generation;
        let since = self.ctx.config.clock.now();
        let is_infeasible = matches!(resized, Resized::Infeasible(_));
        match resized {
            Resized::Unchanged => self.resize.pending = None,
            Resized::Allocated => {
                let in_progress = Some(InProgress { generation, since, error: None });
                self.resize = Resize { pending: None, in_progress, pod_cgroup_stale: true };
                // Downward API volumes show the allocated resources.
                self.volumes_stale = true;
                let message = format!("Pod resize started: {}", summary(&self.pod, generation, ""));
                self.ctx.normal(&self.pod, None, "ResizeStarted", &message);
            }
            Resized::Deferred(reason) | Resized::Infeasible(reason) => {
                let already_reported =
                    self.resize.pending.as_ref().is_some_and(|pending| pending.generation == generation);
                if !already_reported {
                    let outcome = if is_infeasible { "Infeasible" } else { "Deferred" };
                    let message = format!("Pod resize {outcome}: {}", summary(&self.desired_pod, generation, &reason));
                    self.ctx.warning(&self.pod, None, &format!("Resize{outcome}"), &message);
                }
                self.resize.pending = Some(Pending { is_infeasible, message: reason, generation, since });
            }
        }
    }

    /// Completes the resize once the allocated resources are actuated.
    pub(super) fn check_resize(&mut self) {
        let done = self.resize.in_progress.is_some() && !self.with_view(is_in_progress);
        if let Some(progress) = self.resize.in_progress.take_if(|_| done) {
            let message = format!("Pod resize completed: {}", summary(&self.pod, progress.generation, ""));
            self.ctx.normal(&self.pod, None, "ResizeCompleted", &message);
        }
    }

    /// Records a resize error, and emits an event unless it is the same as the last one.
    pub(crate) fn resize_failed(&mut self, error: String) {
        let generation = self.pod.metadata.generation;
        let since = self.ctx.config.clock.now();
        let progress = self.resize.in_progress.get_or_insert(InProgress { generation, since, error: None });
        if progress.error.as_ref() == Some(&error) {
            return;
        }
        let message = format!("Pod resize error: {}", summary(&self.pod, progress.generation, &error));
        progress.error = Some(error);
        self.ctx.warning(&self.pod, None, "ResizeError", &message);
    }
}
