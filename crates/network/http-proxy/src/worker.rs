//! The threads that serve connections. A request and its backend connection stay on one thread, which saves wake-ups.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use coracle_tasks::spawn_thread;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::pool::Pool;

const WORKERS_MAX: usize = 16;
/// How often idle connections to endpoints are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// A thread, which ends when this is dropped.
pub(crate) struct Worker {
    pub runtime: Handle,
    pub pool: Arc<Pool>,
    _stop: DropGuard,
}

impl Worker {
    /// Starts one worker per core.
    pub fn start_all() -> io::Result<Vec<Worker>> {
        let count = std::thread::available_parallelism().map_or(1, NonZero::get).min(WORKERS_MAX);
        (0..count).map(|_| Worker::start()).collect()
    }

    fn start() -> io::Result<Worker> {
        let pool = Arc::new(Pool::default());
        let stop = CancellationToken::new();
        let (sender, started) = std::sync::mpsc::sync_channel(1);
        let work = stop.clone().run_until_cancelled_owned(sweep(pool.clone()));
        // The runtime is built on its thread, because dropping one in a task panics.
        spawn_thread("ingress", move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                runtime.block_on(work);
            }
            Err(error) => drop(sender.send(Err(error))),
        })?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(Worker { runtime, pool, _stop: stop.drop_guard() })
    }
}

async fn sweep(pool: Arc<Pool>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        pool.sweep();
    }
}
