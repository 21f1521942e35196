//! Runs a pod that is not in the API, to prove that the node can start one.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::Gvk;
use coracle_api_types::Object as _;
use coracle_json::Value;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use tokio::time::timeout;

use crate::source::Inbox;
use crate::worker::Worker;
use crate::{Error, Pods, Result};

impl Pods {
    /// Runs a pod with one container and a new UID to its end, and removes it. Fails unless it exits with 0, or if either
    /// step takes longer than `time_max`. It skips admission, so it runs on a full node and preempts no other pod. After a
    /// crash, the kubelet removes it as an orphan.
    #[coracle_tasks::boxed]
    pub async fn run_once(&self, manifest: Value, time_max: Duration) -> Result<()> {
        let mut manifest = manifest;
        coracle_api_rules::strategy(&Gvk::new("", "v1", "Pod")).default(&mut manifest);
        let pod = Arc::new(Pod::from_value(&manifest).map_err(|error| Error::message(error.to_string()))?);
        let late = |step: &str| {
            let name = format!("{}/{}", pod.namespace(), pod.name());
            Error::message(format!("it was not {step} within {} s: see the Events of pod {name}", time_max.as_secs()))
        };

        let inbox = self.0.workers.open(pod.uid()).ok_or_else(|| Error::message("a pod with its UID exists"))?;
        let worker = Worker::new(self.0.clone(), inbox.clone(), pod.clone(), None);
        let worker = coracle_tasks::Task::request("pod worker", Box::pin(worker.run())).spawn();
        let outcome = timeout(time_max, outcome(&inbox)).await.unwrap_or_else(|_| Err(late("started")));

        inbox.post(|updates| updates.gone = true);
        let is_removed = matches!(timeout(time_max, worker).await, Ok(Ok(_)));
        outcome.and(if is_removed { Ok(()) } else { Err(late("removed")) })
    }
}

async fn outcome(inbox: &Inbox) -> Result<()> {
    let mut changes = inbox.changes();
    loop {
        let status = inbox.snapshot().status;
        let state = status.as_ref().and_then(|status| status.container_statuses.as_ref()?.first()?.state.as_ref());
        if let Some(verdict) = state.and_then(verdict) {
            return verdict;
        }
        // The inbox holds the sender.
        let _ = changes.changed().await;
    }
}

/// Returns `None` while the container starts or runs.
fn verdict(state: &ContainerState) -> Option<Result<()>> {
    let failure = match (&state.terminated, &state.waiting) {
        (Some(ended), _) if ended.exit_code == 0 => return Some(Ok(())),
        (Some(ended), _) => {
            format!("exit code {}: {}", ended.exit_code, ended.message.as_deref().unwrap_or("no message"))
        }
        (None, Some(waiting)) => {
            let reason = waiting.reason.as_deref().filter(|reason| *reason != "ContainerCreating")?;
            format!("{reason}: {}", waiting.message.as_deref().unwrap_or("no message"))
        }
        (None, None) => return None,
    };
    Some(Err(Error::message(failure)))
}
