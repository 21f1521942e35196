//! The tasks of a process's components: how they are started, fail and stop.

use std::time::Duration;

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
    /// Runs a component that watches [`Self::stop`] itself. An error from it fails the process.
    pub fn run<E: std::fmt::Display>(
        &self,
        name: &'static str,
        component: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let failed = self.failed.clone();
        let component = async move {
            if let Err(error) = component.await {
                failed.send_replace(Some(format!("{name}: {error:#}")));
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let mut component = std::pin::pin!(component);
            let slow_stop = async {
                stop.cancelled().await;
                tokio::time::sleep(SLOW_STOP_THRESHOLD).await;
            };
            tokio::select! {
                () = &mut component => return,
                () = slow_stop => tracing::warn!("{name} is slow to stop"),
            }
            component.await;
        });
    }

    /// Runs a background task, which is dropped when the process stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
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
