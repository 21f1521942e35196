//! Connections from an API server to a node that it cannot dial, inside one connection that the node has opened.
//!
//! The node upgrades a request for [`PATH`] to [`PROTOCOL`]. Then the roles are reversed: the API server is the HTTP/2
//! client, and each `CONNECT` stream is a TCP connection to a port of the node. [`Tunnels`] is the API server's end, and
//! [`serve`] the node's. Authentication is the callers' job. [`Slots`] divides a node's connections among tenants.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod node;
mod slots;
mod stream;
#[cfg(test)]
mod tests;
mod tunnels;

use std::time::Duration;

use coracle_tasks::Task;
use coracle_well_known::names;
use hyper::upgrade::Upgraded;
use tokio_util::sync::CancellationToken;

pub use node::{Targets, serve};
pub use slots::{Slot, Slots};
pub use stream::Counted;
pub use tunnels::{Stream, Tunnels};

/// The annotation of a Node that API servers reach only through its tunnel. Its value is `true`.
pub const BEHIND_NAT_ANNOTATION: &str = names::BEHIND_NAT;
/// Where a node opens its tunnel. Without an upgrade, the response is `{"address": IP}`: where the request came from.
pub const PATH: &str = "/coracle/node-tunnel";
/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "coracle-node-tunnel.v1";
/// The request header with the advertised `IP:PORT` of the API server that is meant. Any other responds with 421.
pub const SERVER_HEADER: &str = "coracle-api-server";
/// The request header with the UID of the Node, which tells it from an earlier one of the same name.
pub const UID_HEADER: &str = "coracle-node-uid";

/// The response header that says why the node could not connect.
const ERROR_HEADER: &str = "coracle-error";
const HEADER_BYTES_MAX: u32 = 4096;
/// Open connections in one tunnel.
pub const STREAMS_MAX: u32 = 256;
/// What one connection buffers for a reader that has stalled.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// So large that stalled readers never hold up the other connections.
const CONNECTION_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
/// Both ends ping an idle tunnel, which also keeps its mapping in routers.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIME_MAX: Duration = Duration::from_secs(15);

/// The connection that carries a tunnel.
pub type Transport = Upgraded;

/// Runs the tasks of one tunnel until the token is cancelled.
#[derive(Clone, Default)]
struct Scope(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Scope {
    fn execute(&self, task: F) {
        Task::request("node tunnel", self.0.clone().run_until_cancelled_owned(task)).spawn();
    }
}
