//! Named threads. They end when their owner closes a channel, so a return is not a failure.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

use crate::{failure, inject};

/// Starts a thread whose panic ends the process. Fails if the system has no thread left.
pub fn spawn_thread<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn(name, Box::new(work), failure::panicked)
}

/// Starts a thread for one request, whose panic is logged and reported by its handle.
pub fn spawn_request_thread<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn(name, Box::new(work), failure::request_panicked)
}

fn spawn<T: Send + 'static>(
    name: &'static str,
    work: Box<dyn FnOnce() -> T + Send>,
    on_panic: fn(&str, Box<dyn Any + Send>) -> !,
) -> io::Result<JoinHandle<T>> {
    Builder::new().name(name.to_owned()).spawn(move || {
        let result = catch_unwind(AssertUnwindSafe(|| {
            inject::panic_if_requested(name);
            work()
        }));
        result.unwrap_or_else(|panic| on_panic(name, panic))
    })
}
