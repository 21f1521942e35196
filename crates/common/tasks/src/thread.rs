//! Named threads, and blocking calls in tasks. Threads end when their owner closes a channel, so a return is not a failure.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

use tokio::runtime::{Handle, RuntimeFlavor};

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

/// Runs a call that may wait for a disk. If this is a worker thread of the runtime, its other tasks move to another
/// thread meanwhile, so that a slow disk delays no API request.
pub fn blocking<T>(call: impl FnOnce() -> T) -> T {
    let is_shared = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_shared { tokio::task::block_in_place(call) } else { call() }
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

#[cfg(test)]
mod tests {
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_blocking_call() {
        let task = tokio::spawn(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            super::blocking(|| receiver.recv_timeout(std::time::Duration::from_secs(60)))
        });
        assert_eq!(task.await.expect("no panic"), Ok(()));
    }
}
