//! Decides whether a pod that does not start is a problem of the node, by starting a plain pod of the node's own.

use std::sync::Arc;
use std::time::Duration;

use coracle_kubelet::{Kubelet, Pods};
use coracle_problems::{Code, Problem};

use super::slow::SlowProbe;
use super::trial_pod::TrialPod;

const START_TIME_MAX: Duration = Duration::from_secs(30);
/// Most clusters always have a pod that is its own cause.
const RESULT_LIFETIME_MIN: Duration = Duration::from_secs(30);

pub(super) struct Probe {
    pods: Box<dyn Fn() -> Option<Pods> + Send + Sync>,
    plain_pod: TrialPod,
    /// Another runtime may have no image for the plain pod.
    is_decisive: bool,
    slow: SlowProbe,
}

impl Probe {
    pub fn new(kubelet: &Kubelet, plain_pod: TrialPod) -> Self {
        Self { pods: kubelet.pods(), is_decisive: !plain_pod.has_remote_runtime, plain_pod, slow: SlowProbe::default() }
    }

    pub async fn problems(self: &Arc<Self>, result_lifetime: Duration) -> Vec<Problem> {
        let Some(pods) = (self.pods)() else { return Vec::new() };
        if let Some(limit) = coracle_tasks::blocking(|| pods.exhausted_pid_limit()) {
            let cause = format!("the pods together have reached their limit of {limit} processes");
            return vec![Code::PodsFailing.because(cause).with_remedy("delete the pod that has too many processes")];
        }

        let late = pods.not_starting();
        if late.is_none() && !self.slow.is_unsettled() {
            return Vec::new();
        }

        let probe = self.clone();
        let run = async move {
            let start = move || probe.start_plain_pod(&pods, late.as_deref());
            Vec::from_iter(coracle_tasks::spawn_blocking(start).await.ok().flatten())
        };
        let lifetime = result_lifetime.max(RESULT_LIFETIME_MIN);
        Vec::from_iter(self.slow.refresh("the start of a pod", lifetime, Box::pin(run)).await)
    }

    fn start_plain_pod(&self, pods: &Pods, late: Option<&str>) -> Option<Problem> {
        let error = self.plain_pod.run(pods, START_TIME_MAX).err()?;
        let example = late.map(|pod| format!(", such as {pod}")).unwrap_or_default();
        let problem = Code::PodsFailing.because(format!("new pods do not start{example}; a test pod fails: {error:#}"));
        Some(if self.is_decisive { problem } else { problem.undecided() })
    }
}
