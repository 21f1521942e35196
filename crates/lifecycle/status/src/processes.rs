//! Asks each node and each API server for its problems.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use coracle_bootstrap::control;
use coracle_client::Client;
use coracle_problems::{Code, Problem, ask_control_plane, ask_node, ask_silent_node};
use futures::StreamExt as _;
use tokio::time::timeout;

use crate::{NodeStatus, ServerStatus};

const PARALLEL_MAX: usize = 64;
/// Longer than one node may take.
const ALL_NODES_TIME_MAX: Duration = Duration::from_secs(40);
const SERVER_TIME_MAX: Duration = Duration::from_secs(10);

/// Asks the Ready nodes for their problems, and the others for why they are silent.
pub(crate) async fn ask_nodes(client: &Client, nodes: &[NodeStatus]) -> Vec<Problem> {
    let (own, mut foreign): (Vec<_>, Vec<_>) = nodes.iter().partition(|it| it.coracle_version.is_some());
    foreign.retain(|node| node.ready);
    let requests = own.iter().map(|node| async move { (&node.name, ask(client, node).await) });
    let responses = futures::stream::iter(requests).buffer_unordered(PARALLEL_MAX);
    let responses: BTreeMap<_, _> = responses.take_until(tokio::time::sleep(ALL_NODES_TIME_MAX)).collect().await;

    let late = own.len() - responses.len();
    let mut problems = Vec::from_iter(responses.into_values().flatten());
    for (count, reason) in [(late, "the others took too long"), (foreign.len(), "they run a kubelet of their own")] {
        if count > 0 {
            let cause = format!("only the Ready condition was read of {count} of the nodes: {reason}");
            problems.push(Code::NotChecked.because(cause).with_remedy("run `coracle why -A` to check their pods"));
        }
    }
    problems
}

/// Says how many nodes have run their probes, if any has.
pub(crate) fn self_tests(nodes: &[NodeStatus], findings: &[Problem]) -> Option<String> {
    let failed = findings.iter().filter(|it| it.is(Code::NodeUnreachable) || it.is(Code::NotChecked));
    let silent = std::collections::BTreeSet::from_iter(failed.map(|finding| &finding.node));
    let count =
        nodes.iter().filter(|it| it.ready && it.coracle_version.is_some() && !silent.contains(&it.name)).count();
    (count > 0).then(|| format!("the self-test of {}", coracle_insight::counted(count, "node")))
}

async fn ask(client: &Client, node: &NodeStatus) -> Vec<Problem> {
    let problems = if node.ready {
        ask_node(client, &node.name).await
    } else {
        Vec::from_iter(ask_silent_node(client, &node.name).await.map(|it| Problem { node: node.name.clone(), ..it }))
    };

    // A drained node stays Ready for a while after it was switched off.
    let is_planned = |problem: &Problem| node.cordoned && problem.is(Code::NodeUnreachable);
    problems
        .into_iter()
        .map(|problem| if is_planned(&problem) { problem.warning_unless(false) } else { problem })
        .collect()
}

/// Asks the node of this machine through its control socket, because a worker has no right to ask a kubelet.
pub(crate) async fn ask_local_node(socket: PathBuf, name: &str) -> Vec<Problem> {
    let node = name.to_owned();
    let ask = move || match control::self_test(&socket) {
        Ok(findings) => Ok(findings.received_from(&node)),
        Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::PermissionDenied) => {
            Ok(vec![Code::NotChecked.because(format!("DNS, the network and the disks were not checked: {error}"))])
        }
        Err(error) => Err(error),
    };

    let response = coracle_tasks::spawn_blocking(ask).await.unwrap_or_else(|error| Err(error.into()));
    let silent = |error| vec![Code::NodeUnreachable.because(format!("Coracle does not respond: {error}"))];
    response.unwrap_or_else(silent).into_iter().map(|problem| Problem { node: name.to_owned(), ..problem }).collect()
}

/// Returns the state of the API server at `url`, and the problems of its control plane.
pub(crate) async fn ask_server(client: Client, url: String, is_worker: bool) -> (ServerStatus, Vec<Problem>) {
    let (ready, info) = tokio::join!(
        timeout(SERVER_TIME_MAX, client.get("/readyz")),
        timeout(SERVER_TIME_MAX, client.get_json("/version"))
    );
    let info = info.ok().and_then(Result::ok).unwrap_or_default();
    let version = info["emulationMinor"].as_str().or(info["minor"].as_str()).map(|minor| format!("1.{minor}"));
    let server = ServerStatus { url, ready: matches!(ready, Ok(Ok(_))), version };

    // A server that responds, but is not ready, knows the cause.
    if is_worker || !(server.ready || server.version.is_some()) {
        return (server, Vec::new());
    }

    let mut problems = ask_control_plane(&client).await;
    let own = [Code::LoopStuck, Code::StoreFailing, Code::ConfigRejected, Code::ApiServerDown, Code::NotChecked];
    for problem in problems.iter_mut().filter(|problem| own.iter().any(|code| problem.is(*code))) {
        problem.cause = format!("on API server {}, {}", server.url, problem.cause);
        problem.subject.clone_from(&server.url);
    }
    (server, problems)
}
