//! The gRPC interfaces between a kubelet and the plugins on its node.
//!
//! [`call`] and [`Service`] are the two ends of gRPC on Unix sockets. [`Watcher`] finds the plugins in
//! `plugins_registry` and passes each to the [`Handler`] of its type. Each interface has a module with its messages.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod authority;
pub mod csi;
pub mod device;
pub mod dra;
pub mod pod_resources;
pub mod registration;
mod server;
mod socket;
mod watcher;

pub use coracle_grpc::{Code, Connection, Status, Streaming, describe};
pub use server::Service;
pub use socket::{call, call_on, call_stream, connect, listen};
pub use watcher::{Handler, Plugin, Refused, Watcher};
