//! Takes real work as evidence: the trial of a new pod, and the users' own work that fails.

use std::time::Duration;

use coracle_client::Client;
use coracle_insight::{Failing, Trial, failing_work, try_new_pod};
use coracle_problems::Code;
use tokio::time::timeout;

const READY_TIME_MAX: Duration = Duration::from_secs(5);

/// How much a status reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// All that decides the verdict.
    Verdict,
    /// The users' failing work too.
    FailingWork,
}

/// The trial also has what was and was not read of the failing work.
pub(crate) async fn read(client: &Client, depth: Depth) -> (Trial, Vec<Failing>) {
    // Without a quorum, each request would wait for its timeout.
    if !matches!(timeout(READY_TIME_MAX, client.get("/readyz")).await, Ok(Ok(_))) {
        let cause = "a new pod and the users' work were not checked: the API server is not ready";
        let findings = vec![Code::NotChecked.because(cause).with_remedy("")];
        return (Trial { tried: Vec::new(), findings }, Vec::new());
    }
    if depth == Depth::Verdict {
        return (try_new_pod(client).await, Vec::new());
    }

    let (mut trial, work) = tokio::join!(try_new_pod(client), failing_work(client));
    if work.unread.is_empty() {
        trial.tried.push("the status of all pods, workloads and PVCs".to_owned());
    } else {
        let cause = format!("the users' work was not checked in full: {}", work.unread.join("; "));
        trial.findings.push(Code::NotChecked.because(cause).with_remedy("run `coracle why` in a namespace"));
    }
    (trial, work.causes)
}
