//! Tasks, by what their end means.

use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{Watchdog, failure, inject};

/// A long-lived task that holds its thread for this long is deadlocked, spins or waits for a dead disk.
const POLL_TIME_MAX: Duration = Duration::from_secs(180);

type Name = Cow<'static, str>;

/// A named future, with what happens when it ends. Choose a constructor, then one of the `spawn` methods.
///
/// | Constructor | If it returns | If it panics |
/// | --- | --- | --- |
/// | [`until`](Self::until), [`graceful`](Self::graceful) | the process ends, unless `stop` is cancelled | the process ends |
/// | [`endless`](Self::endless) | the process ends | the process ends |
/// | [`finite`](Self::finite) | nothing | the process ends |
/// | [`request`](Self::request) | nothing | an error is logged |
///
/// Aborting a task is never a failure.
#[must_use = "a task does nothing until it is spawned"]
pub struct Task<T = ()> {
    name: Name,
    /// Boxed, so that tokio's task code is compiled once per output type instead of once per future.
    future: Pin<Box<dyn Future<Output = T> + Send>>,
    kind: Kind,
}

enum Kind {
    /// May return only once the token is cancelled.
    Loop(Option<CancellationToken>, Watchdog),
    Finite,
    Request,
}

impl Task {
    /// A loop that is dropped when `stop` is cancelled, and must not return before.
    pub fn until(
        name: impl Into<Name>,
        stop: &CancellationToken,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self::dropped_on_stop(name.into(), stop, Box::pin(future))
    }

    /// A loop that watches `stop` itself in order to finish its work, and must not return before.
    pub fn graceful(
        name: impl Into<Name>,
        stop: &CancellationToken,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self::looping(name.into(), Some(stop.clone()), Box::pin(future))
    }

    /// A loop that must never return. It ends when its handle or its `JoinSet` aborts it.
    pub fn endless(name: impl Into<Name>, future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::looping(name.into(), None, Box::pin(future))
    }

    fn dropped_on_stop(name: Name, stop: &CancellationToken, future: Pin<Box<dyn Future<Output = ()> + Send>>) -> Self {
        let token = stop.clone();
        let future = async move { token.run_until_cancelled(future).await.unwrap_or_default() };
        Self::looping(name, Some(stop.clone()), Box::pin(future))
    }

    fn looping(name: Name, stop: Option<CancellationToken>, future: Pin<Box<dyn Future<Output = ()> + Send>>) -> Self {
        let future = if inject::is_requested("return", &name) { Box::pin(async {}) } else { future };
        Self { kind: Kind::Loop(stop, Watchdog::new(name.clone(), POLL_TIME_MAX)), name, future }
    }
}

impl<T: Send + 'static> Task<T> {
    /// Work that a component depends on, and that returns when it is done or its owner is gone.
    pub fn finite(name: impl Into<Name>, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { name: name.into(), future: Box::pin(future), kind: Kind::Finite }
    }

    /// Work for one request, connection or stream. Its handle reports a panic as a `JoinError`.
    pub fn request(name: &'static str, future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { name: name.into(), future: Box::pin(future), kind: Kind::Request }
    }

    /// Starts the task on the current runtime.
    pub fn spawn(self) -> JoinHandle<T> {
        tokio::spawn(Running(self))
    }

    /// Starts the task on `runtime`.
    pub fn spawn_on(self, runtime: &Handle) -> JoinHandle<T> {
        runtime.spawn(Running(self))
    }

    /// Starts the task in `set`, which aborts it when dropped.
    pub fn spawn_in(self, set: &mut JoinSet<T>) -> AbortHandle {
        set.spawn(Running(self))
    }

    /// Starts the task so that `tracker` waits for it.
    pub fn spawn_tracked(self, tracker: &TaskTracker) -> JoinHandle<T> {
        tracker.spawn(Running(self))
    }
}

/// Apart from [`Task`], so that a task cannot be awaited or handed to tokio by mistake.
struct Running<T>(Task<T>);

impl<T> Future for Running<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Task { name, future, kind } = &mut self.get_mut().0;
        let _busy = if let Kind::Loop(_, watchdog) = &*kind { Some(watchdog.busy()) } else { None };
        let polled = catch_unwind(AssertUnwindSafe(|| {
            inject::panic_if_requested(name);
            future.as_mut().poll(cx)
        }));
        match (polled, &*kind) {
            (Err(panic), Kind::Request) => failure::request_panicked(name, panic),
            (Err(panic), _) => failure::panicked(name, panic),
            (Ok(Poll::Ready(_)), Kind::Loop(stop, _))
                if !stop.as_ref().is_some_and(CancellationToken::is_cancelled) =>
            {
                failure::returned(name)
            }
            (Ok(polled), _) => polled,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const CASE: &str = "CORACLE_TASKS_CASE";

    async fn panics() {
        panic!("out of {}", "luck");
    }

    async fn run_case(case: &str) {
        crate::supervise();
        let stop = CancellationToken::new();
        let task = match case {
            "until returns" => Task::until("a", &stop, async {}).spawn(),
            "until panics" => Task::until("a", &stop, panics()).spawn(),
            "graceful returns" => Task::graceful("a", &stop, async {}).spawn(),
            "endless returns" => Task::endless("a", async {}).spawn(),
            "finite panics" => Task::finite("a", panics()).spawn(),
            "finite returns" => Task::finite("a", async {}).spawn(),
            "request panics" => Task::request("a", panics()).spawn(),
            "thread panics" => return drop(crate::spawn_thread("a", || panic!("out of luck")).expect("thread").join()),
            "request thread panics" => {
                return drop(crate::spawn_request_thread("a", || panic!()).expect("thread").join());
            }
            "aborted" => {
                let task = Task::endless("a", pending()).spawn();
                task.abort();
                task
            }
            "stopped" => {
                let graceful = Task::graceful("b", &stop, stop.clone().cancelled_owned()).spawn();
                let task = Task::until("a", &stop, pending()).spawn();
                stop.cancel();
                graceful.await.expect("no failure");
                task
            }
            _ => panic!("no case {case}"),
        };
        drop(task.await);
    }

    /// Runs itself once per case, since a failure ends the process.
    #[tokio::test]
    async fn only_failures_end_the_process() {
        if let Ok(case) = std::env::var(CASE) {
            return run_case(&case).await;
        }
        let returned = Some("ended unexpectedly");
        let panicked = Some("panicked: out of luck");
        for (case, failure) in [
            ("until returns", returned),
            ("until panics", panicked),
            ("graceful returns", returned),
            ("endless returns", returned),
            ("finite panics", panicked),
            ("thread panics", panicked),
            ("finite returns", None),
            ("request panics", None),
            ("request thread panics", None),
            ("aborted", None),
            ("stopped", None),
        ] {
            let mut command = std::process::Command::new(std::env::current_exe().expect("path"));
            let output = command.arg("only_failures_end_the_process").env(CASE, case).output().expect("run");
            let expected = failure.map_or((0, String::new()), |what| {
                (crate::FAILURE_EXIT_CODE, format!("coracle: exiting, because task \"a\" {what}\n"))
            });
            let found = (output.status.code().expect("code"), String::from_utf8_lossy(&output.stderr).into_owned());
            assert_eq!(found, expected, "{case}");
        }
    }
}
