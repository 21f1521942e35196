//! Reads what the runtime has for a pod.

use coracle_cri::{ContainerState, ContainerStatus, Error};
use coracle_plan_pods::{RuntimePod, should_restart};

use super::{Worker, is_down};
use crate::container::container_of;
use crate::context::blocking;
use crate::stop::Mark;
use crate::{clock, termination};

/// The exit code of a process that SIGTERM has ended.
const TERMINATED: i32 = 143;

impl Worker {
    /// Refreshes the statuses of the pod's sandboxes and containers from the runtime.
    pub(crate) async fn refresh_runtime_status(&mut self) {
        let found = self.read_runtime().await;
        self.runtime_is_down = found.is_none();
        let Some((found, gone)) = found else { return };

        self.known_sandboxes.retain(|id| !gone.contains(id));
        self.known_containers.retain(|id| !gone.contains(id));
        self.runtime = found;
        self.records.observe(&self.runtime, self.ctx.config.clock.now(), clock::now());
        self.observe_stops().await;
        self.remove_dead_containers().await;

        if self.log_links.is_outdated(&self.runtime.containers) {
            let ctx = self.ctx.clone();
            let pod = self.pod.clone();
            let containers = self.runtime.containers.clone();
            let mut links = std::mem::take(&mut self.log_links);
            let sync = move || {
                links.sync(&ctx.config.logs, &pod, &containers);
                links
            };
            self.log_links = blocking(sync).await;
        }
    }

    /// Returns the pod's state and the IDs that no longer exist, or `None` if too little is known to act on.
    async fn read_runtime(&self) -> Option<(RuntimePod, Vec<String>)> {
        let mut found = RuntimePod::default();
        let mut gone = Vec::new();
        for id in &self.known_sandboxes {
            let last = self.runtime.sandboxes.iter().find(|sandbox| sandbox.id == *id);
            match self.ctx.runtime.pod_sandbox_status(id).await {
                Ok(status) => found.sandboxes.push(status),
                Err(Error::NotFound(_)) => gone.push(id.clone()),
                Err(error) if self.can_go_on(&error, last.is_some()) => found.sandboxes.extend(last.cloned()),
                Err(_) => return None,
            }
        }

        for id in &self.known_containers {
            let last = self.runtime.containers.iter().find(|container| container.id == *id);
            match self.container_status(id, last).await {
                Ok(status) => found.containers.push(status),
                Err(Error::NotFound(_)) => gone.push(id.clone()),
                Err(error) if self.can_go_on(&error, last.is_some()) => found.containers.extend(last.cloned()),
                Err(_) => return None,
            }
        }

        found.sort();
        Some((found, gone))
    }

    /// Reports a failed read. Without an earlier status, a plan would start a second copy of what may be running. A
    /// pod that ends starts nothing, and must not be held up for good.
    fn can_go_on(&self, error: &Error, has_earlier_status: bool) -> bool {
        if is_down(error) {
            return false;
        }
        self.ctx.warning(&self.pod, None, "FailedSync", &format!("error determining status: {error}"));
        has_earlier_status || self.should_terminate()
    }

    /// Returns a container's status. Its termination message is read only once.
    async fn container_status(&self, id: &str, last: Option<&ContainerStatus>) -> coracle_cri::Result<ContainerStatus> {
        let mut status = self.ctx.runtime.container_status(id).await?;
        if status.state != ContainerState::Exited {
            return Ok(status);
        }
        if let Some(last) = last.filter(|last| last.state == ContainerState::Exited) {
            return Ok(last.clone());
        }

        status.message = termination::message(&status).await;
        if status.exit_code == 0 && self.is_unfinished(&status).await {
            status.exit_code = TERMINATED;
            status.reason = "Interrupted".to_owned();
            status.message = "The container exited with 0 when its node or its sandbox was stopped".to_owned();
        }
        Ok(status)
    }

    /// Returns whether a container would count as completed, although a stop of the node or the sandbox has interrupted it.
    async fn is_unfinished(&self, status: &ContainerStatus) -> bool {
        let Some(spec) = &self.pod.spec else { return false };
        let container = container_of(&self.pod, &status.metadata.name);
        !should_restart(&container, spec.restart_policy.as_deref(), 0)
            && self.stops.marks.find(Mark::Interrupted, &status.id).await
    }
}
