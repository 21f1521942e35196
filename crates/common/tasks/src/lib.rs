//! Starts every task and thread, so that none fails unnoticed. Clippy forbids the functions of tokio and `std` that
//! this crate wraps.
//!
//! ```text
//! Task::until("node lease", &stop, renew(ctx)).spawn();        // a panic or a return ends the process
//! Task::request("kubelet connection", serve(stream)).spawn();  // a panic ends only this task
//! ```
//!
//! The process ends at once, as after `kill -9`, which every component is built to survive: containers keep running,
//! and the service manager starts it again. A loop that hangs instead is reported by [`stuck_loops`], and one that
//! keeps failing logs through a [`Warning`]. [`Clock`] separates wall-clock deadlines from timers.

#![allow(clippy::disallowed_methods)]

mod blocking;
pub mod broadcast;
mod clock;
mod failure;
mod inject;
mod output;
mod shortage;
mod task;
mod thread;
mod warning;
mod watchdog;

/// Makes an `async fn` return a boxed future, so that its body is compiled once, in its own crate. Otherwise each crate
/// that awaits it compiles it again, with all that it awaits.
///
/// The body becomes an `async move` block, which keeps only the arguments and fields that it names. So a guard that is
/// passed by value must be named.
pub use async_recursion::async_recursion as boxed;
pub use blocking::{blocking, spawn_blocking};
pub use clock::Clock;
pub use failure::{FAILURE_EXIT_CODE, stop_supervising, supervise};
pub use shortage::{report_lack_of_threads, start_runtime};
pub use task::Task;
pub use thread::{spawn_request_thread, spawn_thread};
#[doc(hidden)]
pub use tracing;
pub use warning::Warning;
pub use watchdog::{Busy, Watchdog, stuck_loops};

/// Locks a mutex, even if a holder has panicked: such a panic has ended the process, or only one request.
pub fn locked<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
