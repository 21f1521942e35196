//! The Container Runtime Interface (CRI v1) over gRPC on a Unix socket, in both directions.
//!
//! [`serve`] offers a runtime behind the traits of `coracle-cri` to `crictl` and to any kubelet. [`RemoteRuntime`]
//! implements those traits on a runtime such as containerd. The traits return streams for exec, attach and port-forward,
//! and gRPC returns URLs, so the server has an HTTP server for them and the client follows them.
//!
//! With `--container-runtime-endpoint`, the traits are a gRPC client that derives events from lists and follows
//! streaming URLs, and the kubelet creates the pods' cgroups. `Error::Unavailable` means that the runtime's state is
//! unknown: a worker then plans nothing, tears nothing down, and retries.

mod client;
mod convert;
mod messages;
mod server;

pub use client::{RemoteConfig, RemoteRuntime};
pub use server::serve;

use std::time::{SystemTime, UNIX_EPOCH};

fn now_nanos() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}
