//! Publishes the failure of a sandbox as a problem of the node, unless the pod itself may be the cause.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_cri::Error;
use coracle_plan_pods::resources::{pod_cpu_limit, pod_memory_limit};
use coracle_problems::{Code, Source};
use k8s_openapi::api::core::v1::Pod;

/// Longer than the time between two attempts, even with a plugin that hangs. A pod that has ended makes no more.
const FAILURE_LIFETIME: Duration = Duration::from_secs(300);
/// With a lower limit, the sandbox's own process may not start.
const MEMORY_BYTES_MIN: i64 = 8 << 20;
/// The kernel may refuse the quota of a higher limit, such as `500M` in place of `500m`.
const MILLICORES_MAX: i64 = 1_000_000_000;
/// Parts of the names of annotations that CNI plugins read.
const NETWORK_ANNOTATIONS: [&str; 4] = ["cni", "bandwidth", "network", "traffic"];

/// Counts the sandboxes that have got a pod network.
static SUCCESSES: AtomicU64 = AtomicU64::new(0);

/// The failed attempts of one pod, with the value of [`SUCCESSES`] at the first.
#[derive(Default)]
pub(crate) struct SandboxFailures(Option<(Source, u64)>);

impl SandboxFailures {
    /// Records the runtime's response to a request for the pod's sandbox.
    pub(crate) fn record(&mut self, pod: &Pod, error: Option<&Error>) {
        let Some(error) = error else {
            if pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true)) {
                SUCCESSES.fetch_add(1, Ordering::Relaxed);
            }
            self.0 = None;
            return;
        };

        let successes = SUCCESSES.load(Ordering::Relaxed);
        let (source, at_first) = self.0.get_or_insert_with(|| (Source::expiring(FAILURE_LIFETIME), successes));
        let others_start = *at_first != successes;
        if others_start || is_special(pod) || matches!(error, Error::InvalidArgument(_) | Error::FailedPrecondition(_))
        {
            return source.clear();
        }

        let cause = format!("new pods get no sandbox, such as {}/{}: {error}", pod.namespace(), pod.name());
        source.set([Code::SandboxesFailing.because(cause)]);
    }
}

/// Returns whether the pod asks for something that can make its sandbox fail on a healthy node.
fn is_special(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    let mut annotations = pod.metadata.annotations.iter().flatten();
    let has_own_context = spec.security_context.as_ref().is_some_and(|context| {
        context.sysctls.as_ref().is_some_and(|sysctls| !sysctls.is_empty())
            || context.se_linux_options.is_some()
            || context.seccomp_profile.as_ref().is_some_and(|profile| profile.localhost_profile.is_some())
    });

    has_own_context
        || spec.runtime_class_name.is_some()
        || spec.host_users == Some(false)
        || (1..MEMORY_BYTES_MIN).contains(&pod_memory_limit(pod))
        || pod_cpu_limit(pod) > MILLICORES_MAX
        || ports.any(|port| port.host_port.is_some_and(|port| port != 0))
        || annotations.any(|(name, _)| NETWORK_ANNOTATIONS.iter().any(|part| name.contains(part)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_cpu_limit_is_no_problem_of_the_node() {
        for (cpu, special) in [("500m", false), ("500M", true)] {
            let container = coracle_json::json!({"name": "a", "resources": {"limits": {"cpu": cpu}}});
            let text = coracle_json::json!({"metadata": {}, "spec": {"containers": [container]}}).to_string();
            let pod: Pod = coracle_json::from_slice(text.as_bytes()).expect("a pod");
            assert_eq!(is_special(&pod), special, "{cpu}");
        }
    }
}
