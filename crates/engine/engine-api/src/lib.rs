//! The Docker Engine API on a Unix socket.
//!
//! [`Socket`] creates the socket or takes it from systemd, and [`serve`] answers on it. [`serve_on_demand`] and
//! [`serve_beside`] do so from a child process, for `up` and `compose`. The binary must call [`run_internal_command`] first
//! thing in `main`.
//!
//! Each request runs on a thread of its own and calls the blocking engine, as a command would. The service stores nothing:
//! only execs, and clients that wait for a container to start, are in its memory. So it can be stopped or killed at any time.
//!
//! Source: the Docker Engine API reference, version 1.47.

mod build;
mod buildkit;
mod child;
mod containers;
mod error;
mod exec;
mod helper;
mod http;
mod images;
#[doc(hidden)]
pub mod internals;
mod networks;
mod relay;
mod routes;
mod server;
mod socket;
mod system;
mod version;
mod volumes;
mod watch;

use std::path::PathBuf;

pub use child::{serve_beside, serve_on_demand};
pub use coracle_engine::DEFAULT_SOCKET;
use coracle_engine::{Container, Engine};
pub use error::ServeError;
pub use server::{IDLE_TIME_DEFAULT, serve};
pub use socket::Socket;

/// What the requests of one process share.
struct Service {
    engine: Engine,
    data_dir: PathBuf,
    execs: exec::Execs,
    sessions: coracle_buildkit::Sessions,
    watches: watch::Watches,
}

impl Service {
    fn container(&self, reference: &str) -> error::Result<Container> {
        Ok(self.engine.container(reference)?)
    }
}

/// Runs the internal subcommand that `arguments` (starting with the program name) select, and returns its exit code.
/// Returns `None` for any other command line. Must be called before any thread is started.
#[must_use]
pub fn run_internal_command(arguments: &[String]) -> Option<i32> {
    match arguments {
        [_, command, data_dir] if command == helper::COMMAND => Some(helper::main(data_dir.as_ref())),
        [_, command, data_dir] if command == coracle_engine::API_SERVICE_COMMAND => {
            Some(child::main_for_containers(data_dir.as_ref()))
        }
        [_, command, data_dir, parent, mode] if command == child::COMMAND => {
            Some(child::main(data_dir.as_ref(), parent, mode))
        }
        _ => None,
    }
}

/// Formats nanoseconds since the epoch as RFC 3339.
fn format_time(nanos: i64) -> String {
    (jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_nanos(nanos)).to_string()
}

/// Sets the fields of `changes` in `object`. Both are JSON objects.
fn set_fields(object: &mut coracle_json::Value, changes: &coracle_json::Value) {
    for (name, value) in changes.as_object().into_iter().flatten() {
        object[name.as_str()] = value.clone();
    }
}
