//! Asks the nodes whether their loops and helper processes respond.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use coracle_client::Client;
use futures::StreamExt as _;

use super::Status;

const PARALLEL_MAX: usize = 32;
const TIME_MAX: Duration = Duration::from_secs(5);
/// A node chooses its own message.
const MESSAGE_CHARS_MAX: usize = 500;

/// Adds a problem for each node on which something hangs, and a warning if some did not say. Returns the nodes that
/// could not be reached.
pub(super) async fn ask(client: &Client, names: Vec<String>, status: &mut Status) -> BTreeSet<String> {
    let mut unknown = names.len();
    let mut silent: BTreeSet<String> = names.iter().cloned().collect();
    let responses = futures::stream::iter(names).map(|name| async move { (client.stuck_on_node(&name).await, name) });
    let responses = responses.buffer_unordered(PARALLEL_MAX).take_until(tokio::time::sleep(TIME_MAX));
    let mut responses: Vec<_> = responses.collect().await;
    responses.sort_by(|a, b| a.1.cmp(&b.1));

    for (response, name) in responses {
        // A request that was refused says nothing about the node.
        if response.as_ref().err().is_none_or(|error| error.status().is_some_and(|status| status.code < 500)) {
            silent.remove(&name);
        }
        let Ok(stuck) = response else { continue };
        unknown -= 1;
        status.problems.extend(stuck.map(|stuck| format!("on node {name}, {stuck:.MESSAGE_CHARS_MAX$}")));
    }
    if unknown > 0 {
        status.warnings.push(format!(
            "DNS and the Ingress proxy were not checked on {unknown} of the Ready nodes: that takes a response from the kubelet, and the right to get nodes/proxy"
        ));
    }
    silent
}

/// Does the same for the node of this machine, through its control socket.
pub(super) async fn ask_local(socket: PathBuf, status: &mut Status) {
    let response = coracle_tasks::spawn_blocking(move || coracle_bootstrap::control::stuck(&socket)).await;
    match response.unwrap_or_else(|error| Err(error.into())) {
        Ok(stuck) => status.problems.extend(stuck.map(|stuck| format!("on this node, {stuck}"))),
        Err(error) => status.warnings.push(format!("DNS and the Ingress proxy of this node were not checked: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::control::{Request, Response};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;

    #[tokio::test]
    async fn a_worker_asks_its_own_node() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let socket = dir.path().join("control.sock");
        let listener = tokio::net::UnixListener::bind(&socket)?;
        for (response, problems, warnings) in [
            (Response::Stuck(None), "", 0),
            (Response::Stuck(Some("DNS hangs".into())), "on this node, DNS hangs", 0),
            (Response::Failed("not a request".into()), "", 1),
        ] {
            let node = async {
                let mut stream = BufReader::new(listener.accept().await?.0);
                let mut line = String::new();
                stream.read_line(&mut line).await?;
                stream.write_all(&coracle_json::to_vec(&response)?).await?;
                anyhow::Ok(coracle_json::from_str::<Request>(&line)?)
            };
            let mut status = Status::default();
            let (request, ()) = tokio::join!(node, ask_local(socket.clone(), &mut status));

            assert_eq!(request?, Request::Health);
            assert_eq!((status.problems.concat().as_str(), status.warnings.len()), (problems, warnings));
        }
        Ok(())
    }
}
