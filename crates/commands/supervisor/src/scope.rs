//! The tasks of a process's components: how they are started, fail and stop.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_network::Network;
use coracle_store::Embedded;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Components that take longer to stop are abandoned until the process exits.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Components that take longer than this to stop are logged.
const SLOW_STOP_THRESHOLD: Duration = Duration::from_secs(2);

/// Tracks the tasks of components and collects their fatal errors.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    pub stop: CancellationToken,
    pub tasks: TaskTracker,
    pub failed: watch::Sender<Option<String>>,
    pub opened: Arc<OpenedResources>,
}

/// Resources that an aborted start must close, set as soon as they are opened.
#[derive(Default)]
pub(crate) struct OpenedResources {
    pub store: OnceLock<Arc<Embedded>>,
    pub network: OnceLock<Arc<Network>>,
    pub shutdown: OnceLock<coracle_kubelet::Shutdown>,
    pub etcd: OnceLock<crate::ha::etcd::Process>,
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

    /// Stops this machine's etcd member. Call it last, because the components release their Leases as they stop.
    pub async fn stop_etcd(&self) {
        if let Some(etcd) = self.opened.etcd.get() {
            etcd.stop().await;
        }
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
