//! Checks that the cluster works, beyond what its objects say. Nothing is written through the API.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use coracle_bootstrap::control::{self, Findings};
use coracle_client::{Client, ClientConfig};
use futures::StreamExt as _;
use futures::future::join_all;

use super::Status;

const PARALLEL_MAX: usize = 64;
const SERVER_TIME_MAX: Duration = Duration::from_secs(5);
/// A node chooses its own messages.
const MESSAGES_MAX: usize = 16;
const MESSAGE_CHARS_MAX: usize = 500;
const NOT_TRIED: &str = "DNS, the Ingress and the disk were not tried";

/// Has each of the nodes try DNS, the Ingress proxy and its disk.
pub(super) async fn test_nodes(client: &Client, names: Vec<String>, status: &mut Status) {
    let count = names.len();
    let test = |name: String| async move {
        let body = client.get(&format!("/api/v1/nodes/{name}/proxy/healthz/self-test")).await.ok()?;
        Some((name, coracle_json::from_slice::<Findings>(&body).ok()?))
    };
    let responses = futures::stream::iter(names).map(test).buffer_unordered(PARALLEL_MAX);
    let responses = responses.take_until(tokio::time::sleep(control::SELF_TEST_TIME_MAX));
    let tested: BTreeMap<String, Findings> = responses.filter_map(std::future::ready).collect().await;

    for (name, findings) in &tested {
        add(&format!("node {name}"), findings, status);
    }
    if tested.len() < count {
        status.warnings.push(format!(
            "{NOT_TRIED} on {} of the Ready nodes: that takes a release after 0.5.0 there, and the right to get nodes/proxy",
            count - tested.len()
        ));
    }
}

/// Does the same for the node of this machine, through its control socket.
pub(super) async fn test_local_node(socket: PathBuf, status: &mut Status) {
    let response = coracle_tasks::spawn_blocking(move || control::self_test(&socket)).await;
    match response.unwrap_or_else(|error| Err(error.into())) {
        Ok(findings) => add("this node", &findings, status),
        Err(error) => status.warnings.push(format!("{NOT_TRIED} on this node: {error}")),
    }
}

/// Checks that the ready API servers serve one version of Kubernetes, and that no controller beside them is stuck.
pub(super) async fn test_servers(config: &ClientConfig, status: &mut Status) {
    let urls: Vec<String> = status.api_servers.iter().filter(|it| it.ready).map(|it| it.url.clone()).collect();
    let responses =
        join_all(urls.iter().map(|url| tokio::time::timeout(SERVER_TIME_MAX, ask_server(config, url)))).await;

    let mut versions = Vec::new();
    for (url, response) in urls.into_iter().zip(responses) {
        match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok((version, is_stuck)) => {
                status.problems.extend(is_stuck.then(|| format!("a loop in the process of API server {url} is stuck")));
                versions.push((url, version));
            }
            Err(error) => status.warnings.push(format!("the version of API server {url} is unknown: {error:#}")),
        }
    }
    status.problems.extend(disagreement(&versions));
}

/// Returns its minor version, and whether a loop is stuck. A control plane need not have a kubelet that would say so.
async fn ask_server(config: &ClientConfig, url: &str) -> Result<(String, bool)> {
    let direct = ClientConfig { server: url.to_owned(), fallback_servers: Default::default(), ..config.clone() };
    let client = Client::connect(direct, "coracle")?;
    let info = client.get_json("/version").await?;
    let minor = info["emulationMinor"].as_str().or(info["minor"].as_str()).unwrap_or_default();

    let is_stuck = client.get("/livez/loops").await.is_err_and(|error| error.status().is_some_and(|it| it.code == 500));
    Ok((format!("1.{minor}"), is_stuck))
}

fn disagreement(versions: &[(String, String)]) -> Option<String> {
    let distinct: BTreeSet<&String> = versions.iter().map(|(_, version)| version).collect();
    let each: Vec<String> = versions.iter().map(|(url, version)| format!("{version} at {url}")).collect();
    let remedy = "upgrade Coracle on the control planes with the lower one";
    (distinct.len() > 1)
        .then(|| format!("the API servers serve different Kubernetes versions ({}): {remedy}", each.join(", ")))
}

fn add(node: &str, findings: &Findings, status: &mut Status) {
    let line = |message: &String| format!("on {node}, {message:.MESSAGE_CHARS_MAX$}");
    status.problems.extend(findings.problems.iter().take(MESSAGES_MAX).map(line));
    status.warnings.extend(findings.warnings.iter().take(MESSAGES_MAX).map(line));
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::status::ServerStatus;

    /// Serves this minor version, and responds to all else with `code`.
    async fn serve(listener: &TcpListener, minor: u8, code: u16) -> Result<()> {
        loop {
            let mut stream = BufReader::new(listener.accept().await?.0);
            let mut head = String::new();
            while stream.read_line(&mut head).await? > 2 {}

            let code = if head.contains("/version") { 200 } else { code };
            let response = format!("HTTP/1.1 {code} X\r\nConnection: close\r\n\r\n{{\"minor\": \"{minor}\"}}");
            stream.write_all(response.as_bytes()).await?;
        }
    }

    #[tokio::test]
    async fn another_version_and_a_stuck_loop_are_problems() -> Result<()> {
        for (minor, code, expected) in
            [(36, 200, None), (36, 403, None), (37, 200, Some("1.37 at")), (36, 500, Some("stuck"))]
        {
            let listeners = [TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?];
            let mut status = Status::default();
            for listener in &listeners {
                status
                    .api_servers
                    .push(ServerStatus { url: format!("http://{}", listener.local_addr()?), ready: true });
            }

            let config = ClientConfig::default();
            tokio::select! {
                () = test_servers(&config, &mut status) => {}
                result = serve(&listeners[0], 36, 200) => result?,
                result = serve(&listeners[1], minor, code) => result?,
            }
            assert_eq!(
                (status.problems.len(), status.warnings.len()),
                (usize::from(expected.is_some()), 0),
                "{status:?}"
            );
            assert!(status.problems.concat().contains(expected.unwrap_or_default()), "{status:?}");
        }
        Ok(())
    }
}
