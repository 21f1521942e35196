//! Asks the nodes whether their loops and helper processes respond.

use std::time::Duration;

use coracle_client::Client;
use futures::StreamExt as _;

use super::Status;

const PARALLEL_MAX: usize = 32;
const TIME_MAX: Duration = Duration::from_secs(5);
/// A node chooses its own message.
const MESSAGE_CHARS_MAX: usize = 500;

/// Adds a problem for each node on which something hangs, and a warning if some did not say.
pub(super) async fn ask(client: &Client, names: Vec<String>, status: &mut Status) {
    let mut unknown = names.len();
    let responses = futures::stream::iter(names).map(|name| async move { (client.stuck_on_node(&name).await, name) });
    let responses = responses.buffer_unordered(PARALLEL_MAX).take_until(tokio::time::sleep(TIME_MAX));
    let mut responses: Vec<_> = responses.collect().await;
    responses.sort_by(|a, b| a.1.cmp(&b.1));

    for (response, name) in responses {
        let Ok(stuck) = response else { continue };
        unknown -= 1;
        status.problems.extend(stuck.map(|stuck| format!("on node {name}, {stuck:.MESSAGE_CHARS_MAX$}")));
    }
    if unknown > 0 {
        status.warnings.push(format!(
            "DNS and the Ingress proxy were not checked on {unknown} of the Ready nodes: that takes a response from the kubelet, and the right to get nodes/proxy"
        ));
    }
}
