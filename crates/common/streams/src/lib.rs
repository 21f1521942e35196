//! The Kubernetes streaming protocols for exec, attach and port-forward.
//!
//! [`remote`] serves the remote command protocol (`channel.k8s.io` and its versions) over WebSocket or SPDY/3.1, and
//! [`port_forward`] the port-forward protocol over SPDY, SPDY tunneled over WebSocket, or plain WebSocket; both start
//! with an HTTP upgrade. [`RemoteClient`] is the client, used by the CLI. All peer input is bounded, and malformed
//! input closes the connection with an error, never a panic. This crate is independent of pods.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod client;
mod error;
pub mod port_forward;
pub mod remote;
pub mod spdy;
mod translate;
mod tunnel;
mod upgrade;
pub mod ws;

pub use client::{Forwarded, PortForwardClient, RemoteClient, RemoteClientOptions};
pub use error::{Error, Result};
pub use translate::Translation;
pub use upgrade::{UpgradeKind, accept_messages, is_upgrade};

/// Closes a connection whose input stays unread this long, since unread input hides a client disconnect. Source:
/// `streamingConnectionIdleTimeout` of the kubelet.
const READER_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(4 * 60 * 60);

/// A bidirectional byte stream.
pub trait Io: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static> Io for T {}
/// A connection in both directions, of any type.
pub type BoxIo = Box<dyn Io>;
