//! Runs a probe that must clean up after itself, even if its reader stops waiting.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_problems::{Code, Problem, Source};
use coracle_tasks::Task;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Shorter than the time that a reader gives to all probes of a node.
const WAIT_MAX: Duration = Duration::from_secs(17);

pub(super) type Run = Pin<Box<dyn Future<Output = Vec<Problem>> + Send>>;

/// Lets one run go on at a time, and publishes its problems until the next run ends.
#[derive(Default)]
pub(super) struct SlowProbe(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    ended: Option<Instant>,
    has_failed: bool,
    problems: Source,
}

impl SlowProbe {
    /// Returns whether the latest run has failed, or still goes on.
    pub fn is_unsettled(&self) -> bool {
        self.0.try_lock().map_or(true, |state| state.has_failed)
    }

    /// Starts `run`, unless a run has passed within `lifetime` or ends meanwhile. Returns a finding if it takes too long.
    pub async fn refresh(&self, what: &str, lifetime: Duration, run: Run) -> Option<Problem> {
        let asked = Instant::now();
        let refresh = async {
            let mut state = self.0.clone().lock_owned().await;
            if state.ended.is_some_and(|ended| ended > asked || (!state.has_failed && ended.elapsed() < lifetime)) {
                return;
            }

            let work = async move {
                let problems = run.await;
                state.ended = Some(Instant::now());
                state.has_failed = !problems.is_empty();
                state.problems.set(problems);
            };
            // A panic is logged by the task.
            let _ = Task::request("node probe", work).spawn().await;
        };

        tokio::time::timeout(WAIT_MAX, refresh).await.err()?;
        let cause = format!("{what} was not checked within {WAIT_MAX:?}");
        Some(Code::PodsFailing.because(cause).with_remedy("run the command again").undecided())
    }
}
