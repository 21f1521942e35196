//! Reads the problems of another process. No response is an error, and no right to ask is unknown.

use std::time::Duration;

use coracle_client::Client;

use crate::{Code, Findings, Problem};

/// Where an API server serves the [`Findings`] of its control plane.
pub const CONTROL_PLANE_PATH: &str = "/coracle/problems";
const LIVENESS_TIME_MAX: Duration = Duration::from_secs(10);
const SILENT_TIME_MAX: Duration = Duration::from_secs(2);
/// The probes of a process take at most twenty seconds.
const PROBES_TIME_MAX: Duration = Duration::from_secs(25);

enum Failure {
    /// The request was not allowed, or the path is not served. That says nothing about the process.
    Refused(String),
    Silent(String),
}

/// Has a node run its probes, and returns its problems.
#[coracle_tasks::boxed]
pub async fn ask_node(client: &Client, node: &str) -> Vec<Problem> {
    const UNCHECKED: &str = "DNS, the network and the disks";
    let explain = |failure| match failure {
        Failure::Refused(reason) => Code::NotChecked.because(format!("{UNCHECKED} were not checked: {reason}")),
        Failure::Silent(reason) => unreachable(&reason),
    };

    // This runs no probe, so it finds a dead node sooner.
    let mut problems = match within(LIVENESS_TIME_MAX, "nodes/proxy", client.stuck_on_node(node)).await {
        Ok(stuck) => {
            let path = format!("/api/v1/nodes/{node}/proxy/healthz/self-test");
            match within(PROBES_TIME_MAX, "nodes/proxy", read(client, &path)).await {
                Ok(findings) => findings.received_from(node),
                Err(failure) => {
                    [explain(failure)].into_iter().chain(stuck.map(|it| Code::LoopStuck.because(it))).collect()
                }
            }
        }
        Err(failure) => vec![explain(failure)],
    };

    problems.iter_mut().for_each(|problem| node.clone_into(&mut problem.node));
    problems
}

/// Returns why the kubelet of a node that is not Ready does not respond, if that is known within a moment.
#[coracle_tasks::boxed]
pub async fn ask_silent_node(client: &Client, node: &str) -> Option<Problem> {
    let error = tokio::time::timeout(SILENT_TIME_MAX, client.stuck_on_node(node)).await.ok()?.err()?;
    error.status().is_some_and(|status| status.code >= 500).then(|| unreachable(&error.with_causes()))
}

/// Has the client's API server run its probes, and returns the problems of its control plane.
#[coracle_tasks::boxed]
pub async fn ask_control_plane(client: &Client) -> Vec<Problem> {
    const UNCHECKED: &str = "the store, webhooks and built-in objects";
    vec![match within(PROBES_TIME_MAX, CONTROL_PLANE_PATH, read(client, CONTROL_PLANE_PATH)).await {
        Ok(findings) => return findings.received_from(""),
        Err(Failure::Refused(reason)) => Code::NotChecked.because(format!("{UNCHECKED} were not checked: {reason}")),
        Err(Failure::Silent(reason)) => Code::ApiServerDown.because(format!("its problems cannot be read: {reason}")),
    }]
}

/// The API server passes on the error of its TLS handshake only as text.
fn unreachable(reason: &str) -> Problem {
    let problem = Code::NodeUnreachable.because(format!("the kubelet does not respond: {reason}"));
    let words = reason.to_lowercase().replace(' ', "");
    if words.contains("certificate") && ["expired", "notvalidyet", "notyetvalid"].iter().any(|it| words.contains(it)) {
        return problem.with_remedy(
            "correct the clock that is wrong; if both are right, run `coracle token create --print-join-command` on a \
             control plane, and the printed command on that node",
        );
    }
    problem
}

async fn read(client: &Client, path: &str) -> coracle_client::Result<Findings> {
    Ok(coracle_json::from_slice(&client.get(path).await?)?)
}

async fn within<T>(
    time_max: Duration,
    right: &str,
    request: impl Future<Output = coracle_client::Result<T>>,
) -> Result<T, Failure> {
    let Ok(result) = tokio::time::timeout(time_max, request).await else {
        return Err(Failure::Silent(format!("timed out after {time_max:?}")));
    };
    result.map_err(|error| match error.status().map(|status| status.code) {
        Some(403) => Failure::Refused(format!("no right to get {right}")),
        Some(404) => Failure::Refused("the process has no probes".to_owned()),
        _ => Failure::Silent(error.with_causes()),
    })
}
