//! The tasks of a process's components: how they are started, fail and stop.

use std::pin::Pin;
use std::time::Duration;

use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Components that take longer to stop are abandoned until the process exits.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Components that take longer than this to stop are logged.
const SLOW_STOP_THRESHOLD: Duration = Duration::from_secs(2);

/// Tracks the tasks of components and collects their fatal errors.
#[derive(Clone, Default)]
pub struct Scope {
    /// Cancelled when the process stops.
    pub stop: CancellationToken,
    /// The tasks that a stop waits for.
    pub tasks: TaskTracker,
    /// The message of the component that has failed.
    pub failed: watch::Sender<Option<String>>,
}

impl Scope {
    /// Runs a component that watches [`Self::stop`] itself. An error from it, or a return before that, fails the process.
    pub fn run<E: std::fmt::Display>(
        &self,
        name: &'static str,
        component: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        self.supervise(name, Box::pin(async move { component.await.err().map(|error| format!("{error:#}")) }));
    }

    /// Runs a loop, which is dropped when the process stops. A return fails the process.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(boxed(task));
        self.supervise(name, Box::pin(async move { task.await.and(None) }));
    }

    /// Runs work that may finish, and is dropped when the process stops.
    pub fn spawn_once(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        Task::finite(name, self.stop.clone().run_until_cancelled_owned(boxed(task))).spawn_tracked(&self.tasks);
    }

    /// Serves one request until the process stops. A panic ends only the request.
    pub fn spawn_request(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        Task::request(name, self.stop.clone().run_until_cancelled_owned(boxed(task))).spawn_tracked(&self.tasks);
    }

    /// `component` returns its error. Unlike a panic, a return leaves the process fit for an orderly stop.
    fn supervise(&self, name: &'static str, mut component: Boxed<Option<String>>) {
        let stop = self.stop.clone();
        let failed = self.failed.clone();
        let task = async move {
            let slow_stop = async {
                stop.cancelled().await;
                tokio::time::sleep(SLOW_STOP_THRESHOLD).await;
                tracing::warn!("{name} is slow to stop");
                std::future::pending().await
            };
            let error = tokio::select! {
                error = &mut component => error,
                never = slow_stop => never,
            };
            drop(component);
            if let Some(error) = error {
                failed.send_replace(Some(format!("{name}: {error}")));
            } else if !stop.is_cancelled() && failed.borrow().is_none() {
                failed.send_replace(Some(format!("task \"{name}\" ended unexpectedly")));
            }
            stop.cancelled().await;
        };
        Task::graceful(name, &self.stop, task).spawn_tracked(&self.tasks);
    }

    /// Waits until a component fails, and returns its error message.
    pub async fn failure(&self) -> String {
        let message = self.failed.subscribe().wait_for(Option::is_some).await.ok().and_then(|message| message.clone());
        message.unwrap_or_default()
    }

    /// Stops all tasks and waits for them.
    pub async fn shut_down(&self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("some components did not stop in time");
        }
    }
}

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

fn boxed(task: impl Future<Output = ()> + Send + 'static) -> Boxed<()> {
    Box::pin(task)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_loop_that_returns_before_the_stop_is_a_failure() {
        let scope = Scope::default();
        let stop = scope.stop.clone();
        scope.spawn_once("once", async {});
        scope.spawn("loop", std::future::pending());
        scope.run("component", async move {
            stop.cancelled().await;
            Ok::<_, std::io::Error>(())
        });
        tokio::task::yield_now().await;
        scope.shut_down().await;
        assert_eq!(*scope.failed.borrow(), None);

        let with_loop = Scope::default();
        let with_component = Scope::default();
        with_loop.spawn("a", async {});
        with_component.run("a", async { Ok::<_, std::io::Error>(()) });
        for scope in [with_loop, with_component] {
            assert_eq!(scope.failure().await, "task \"a\" ended unexpectedly");
        }
    }
}
