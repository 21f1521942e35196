//! Decides whether a pod that gets no sandbox is a problem of the node.
//!
//! A pod can break its own sandbox in many ways. So the node creates a plain sandbox, which takes nothing from that pod,
//! and compares the results.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_problems::{Code, Problem, Source};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::Pod;

use crate::context::{Ctx, blocking};
use crate::sandbox;
use crate::worker::Worker;

/// Longer than the time between two attempts, even with a plugin that hangs. A pod that has ended makes no more.
const FAILURE_LIFETIME: Duration = Duration::from_secs(300);
/// One quick failure is usual while a CNI plugin starts, and is not worth a probe.
const FAILING_TIME_MIN: Duration = Duration::from_secs(5);
/// Limits the probes however many pods fail.
const RESULT_LIFETIME: Duration = Duration::from_secs(15);
const PROBE_NAME: &str = "coracle-probe";
/// No Namespace can have this name, so no tenant's policies or annotations apply to the probe.
const PROBE_NAMESPACE: &str = "coracle-probe.invalid";

/// The failed attempts of one pod, with the start of the first.
#[derive(Default)]
pub(crate) struct SandboxFailures(Option<(Arc<Source>, Instant)>);

/// The result of the node's latest plain sandbox.
#[derive(Default)]
pub(crate) struct SandboxProbe(tokio::sync::Mutex<Option<(Instant, Outcome)>>);

type Outcome = Result<(), String>;

impl SandboxFailures {
    /// Withdraws the problem of a pod that has got its sandbox.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    /// Records the error of an attempt that began at `started`.
    pub(crate) fn record(&mut self, ctx: &Ctx, pod: &Pod, started: Instant, error: &str) {
        let name = format!("{}/{}", pod.namespace(), pod.name());
        let (source, since) = self.0.get_or_insert_with(|| {
            // This shows only if the probe hangs.
            let source = Source::expiring(FAILURE_LIFETIME);
            source.set(verdict(&name, error, &Err("it has not ended".to_owned())));
            (Arc::new(source), started)
        });

        let is_being_judged = Arc::weak_count(source) > 0;
        if since.elapsed() >= FAILING_TIME_MIN && !is_being_judged {
            let work = judge(ctx.clone(), Arc::downgrade(source), name, error.to_owned());
            drop(Task::request("sandbox probe", work).spawn());
        }
    }
}

async fn judge(ctx: Ctx, source: Weak<Source>, pod: String, error: String) {
    let Some(plain) = ctx.stop.run_until_cancelled(probe(&ctx)).await else { return };
    if let Some(source) = source.upgrade() {
        source.set(verdict(&pod, &error, &plain));
    }
}

/// Creates a plain sandbox, unless a recent result exists. After a crash, the kubelet removes it as an orphan.
async fn probe(ctx: &Ctx) -> Outcome {
    let mut latest = ctx.sandbox_probe.0.lock().await;
    if let Some((at, outcome)) = &*latest
        && at.elapsed() < RESULT_LIFETIME
    {
        return outcome.clone();
    }

    // With a fixed UID, a runtime that cannot remove the sandbox gets no second one.
    let uid = format!("{:032x}", coracle_api_meta::fnv::hash64(&[ctx.config.node_name.as_bytes()]));
    let Some(inbox) = ctx.workers.open(&uid) else {
        let earlier = latest.as_ref().and_then(|(_, outcome)| outcome.clone().err());
        return Err(earlier.unwrap_or_else(|| "the previous one is not removed yet".to_owned()));
    };
    let pod = Worker::orphan(PROBE_NAMESPACE, PROBE_NAME, &uid, Vec::new());
    let created = create(ctx, pod.clone()).await;

    inbox.post(|updates| updates.sandboxes.extend(created.clone().ok()));
    inbox.post_removal(false);
    let remover = Worker::new(ctx.clone(), inbox, pod, None);
    drop(Task::request("pod worker", Box::pin(remover.run())).spawn());

    let outcome = created.map(drop);
    *latest = Some((Instant::now(), outcome.clone()));
    outcome
}

async fn create(ctx: &Ctx, pod: Arc<Pod>) -> Result<String, String> {
    let shared = ctx.clone();
    let prepare = move || {
        shared.config.logs.create_pod_dir(&pod).map_err(|error| error.to_string())?;
        sandbox::config_for(&shared, &pod, 0).map_err(|error| error.to_string())
    };
    let (config, _) = blocking(prepare).await?;

    sandbox::create_cgroup(ctx, &config).await?;
    ctx.runtime.run_pod_sandbox(&config, "").await.map_err(|error| error.to_string())
}

fn verdict(pod: &str, error: &str, plain: &Outcome) -> Option<Problem> {
    let of_plain = plain.as_ref().err()?;
    if is_same_error(error, of_plain) {
        return Some(Code::SandboxesFailing.because(format!("new pods get no sandbox, such as {pod}: {error}")));
    }

    // Some CNI plugins reject every pod that is not in the API.
    let cause = format!("{pod} gets no sandbox ({error}), and a test sandbox fails in another way ({of_plain})");
    Some(Code::SandboxesFailing.because(cause).undecided().with_remedy("run `coracle why` for that pod"))
}

/// Compares word by word. Names differ, and so do words with digits, such as IDs, addresses and times.
fn is_same_error(of_pod: &str, of_plain: &str) -> bool {
    let has_digit = |word: &str| word.contains(|character: char| character.is_ascii_digit());
    let is_same = |(word, plain): (&str, &str)| word == plain || plain.contains(PROBE_NAME) || has_digit(plain);
    let [words, plain] = [of_pod, of_plain].map(str::split_whitespace);
    words.clone().count() == plain.clone().count() && words.zip(plain).all(is_same)
}

#[cfg(test)]
mod tests {
    use coracle_problems::Severity;

    use super::*;

    #[test]
    fn only_an_error_that_the_plain_sandbox_shares_counts_against_the_node() {
        let error = "sandbox \"3fa9\": [shop/web]: connection refused";
        for (plain, expected) in [
            (Ok(()), None),
            (Err("sandbox \"77b0\": [coracle-probe.invalid/coracle-probe]: connection refused"), Some(Severity::Error)),
            (Err("sandbox \"77b0\": [coracle-probe.invalid/coracle-probe]: not found"), Some(Severity::Unknown)),
            (Err("sandbox \"77b0\":"), Some(Severity::Unknown)),
        ] {
            let problem = verdict("shop/web", error, &plain.map_err(str::to_owned));
            assert_eq!(problem.map(|problem| problem.severity), expected, "{plain:?}");
        }
    }
}
