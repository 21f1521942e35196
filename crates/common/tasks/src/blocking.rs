//! Blocking calls in tasks. Their types are erased, so that tokio's code for them is compiled once and not for each call.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Runs a call that may wait for a disk. If this is a worker thread of the runtime, its other tasks move to another
/// thread meanwhile, so that a slow disk delays no API request.
pub fn blocking<T>(call: impl FnOnce() -> T) -> T {
    let mut call = Some(call);
    let mut output = None;
    run_in_place(&mut || output = call.take().map(|call| call()));
    output.expect("the call has run once")
}

/// Starts `work` at once on the runtime's pool of blocking threads. It runs to its end even if the future is dropped.
/// The future fails if `work` panics, or if the runtime shuts down before it starts.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    output_of(spawn_erased(Box::new(|| Box::new(work()))))
}

fn run_in_place(call: &mut dyn FnMut()) {
    let is_shared = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_shared { tokio::task::block_in_place(call) } else { call() }
}

fn spawn_erased(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

async fn output_of<T: 'static>(task: JoinHandle<Output>) -> Result<T, JoinError> {
    Ok(*task.await?.downcast().expect("the output has the type that the work returns"))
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

    #[tokio::test]
    async fn spawned_work_starts_at_once_and_reports_its_output_or_its_panic() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let work = super::spawn_blocking(move || sender.send(1).is_ok());
        assert_eq!(receiver.await, Ok(1));
        assert!(work.await.expect("no panic"));

        assert!(super::spawn_blocking::<()>(|| panic!()).await.expect_err("a panic").is_panic());
    }
}
