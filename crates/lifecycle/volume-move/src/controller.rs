//! Gives each PV that moves, or waits to be filled, a thread.

use std::time::Duration;

use anyhow::Result;
use coracle_api_meta::ObjectKey;
use coracle_api_types::Object as _;
use coracle_client::{Api, Client, EventRecorder, Informer, ListParams};
use coracle_driver::{Queue, enqueue_mapped};
use coracle_scheduler::Config as SchedulerConfig;
use coracle_well_known::names::{VOLUME_CLONE_FOR, VOLUME_MOVE};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::mover::Mover;
use crate::plan::{Phase, Record};

/// The name of the controller, and of its Lease.
pub const NAME: &str = "coracle-volume-mover";
/// The volumes of one pod wait for each other, so they must all have a worker.
pub(crate) const MOVES_MAX: usize = 32;
/// Tenants start these, so they have workers of their own, at which namespaces take turns.
const CLONES_MAX: usize = 2;

/// Returns once there is work, so that other clusters have no election.
pub async fn wait_until_needed(client: &Client) {
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    let volumes = Informer::<PersistentVolume>::start(Api::all(client), ListParams::default(), stop);
    let mut changes = volumes.subscribe();
    while !changes.next().await.into_iter().any(|change| change.new.as_deref().and_then(key_of).is_some()) {}
}

/// Moves and fills volumes until `stop` is cancelled. Two at once lose no data, but interrupt each other.
/// The extenders of `scheduler` are asked before a pod is stopped.
pub async fn run(client: Client, scheduler: SchedulerConfig, stop: CancellationToken) {
    let volumes = Informer::<PersistentVolume>::start(Api::all(&client), ListParams::default(), stop.clone());
    let tasks = TaskTracker::new();
    let work = |of_clones: bool, workers: usize| {
        let queue = Queue::new();
        enqueue_mapped(&tasks, &stop, &volumes, &queue, move |change| {
            // The mover's own writes must not cut its delays short.
            let [old, new] = [&change.old, &change.new].map(|it| it.as_deref().map(|it| (key_of(it), request_of(it))));
            let is_new = old != new;
            Vec::from_iter(new.and_then(|(key, _)| key).filter(|key| is_new && key.namespace.is_empty() != of_clones))
        });
        stop.run_until_cancelled(serve(&client, &scheduler, queue, workers, &stop))
    };

    tokio::join!(work(false, MOVES_MAX), work(true, CLONES_MAX));
    tasks.close();
    tasks.wait().await;
}

/// The key of a clone has the namespace of its PVC.
fn key_of(volume: &PersistentVolume) -> Option<ObjectKey> {
    let namespace = match volume.annotation(VOLUME_CLONE_FOR) {
        Some(_) => volume.spec.as_ref()?.claim_ref.as_ref()?.namespace.as_deref()?,
        None => volume.annotation(VOLUME_MOVE).map(|_| "")?,
    };
    Some(ObjectKey::new(namespace, volume.name()))
}

/// Returns what differs after a command has asked for a move or canceled one.
fn request_of(volume: &PersistentVolume) -> Option<(bool, bool, bool)> {
    let record: Record = coracle_json::from_str(volume.annotation(VOLUME_MOVE)?).ok()?;
    // A move that has turned back ends as failed without an attempt.
    Some((record.attempts == 0, record.is_canceled, record.phase == Phase::Failed))
}

/// The driver's own loop would report a copy that takes hours as stuck.
async fn serve(
    client: &Client,
    scheduler: &SchedulerConfig,
    queue: Queue<ObjectKey>,
    workers: usize,
    stop: &CancellationToken,
) {
    let recorder = EventRecorder::new(client, NAME, "");
    let mut running = futures::stream::FuturesUnordered::new();
    loop {
        tokio::select! {
            key = queue.next(), if running.len() < workers => {
                let mover = Mover::new(client.clone(), scheduler.clone(), recorder.clone());
                running.push(reconcile(mover, key, &queue, stop));
            }
            Some(()) = running.next() => {}
        }
    }
}

async fn reconcile(mover: Mover, key: ObjectKey, queue: &Queue<ObjectKey>, stop: &CancellationToken) {
    match on_thread(mover, key.clone(), stop.clone()).await {
        Ok(Some(delay)) => queue.add_after(key.clone(), delay),
        Ok(None) => queue.forget(&key),
        Err(error) => {
            coracle_tasks::warn_limited!(%error, object = %key.name, "failed to move a volume");
            queue.retry(key.clone());
        }
    }
    queue.done(&key);
}

/// Not a blocking task, which the process would wait for when it stops.
async fn on_thread(mover: Mover, key: ObjectKey, stop: CancellationToken) -> Result<Option<Duration>> {
    let runtime = Handle::current();
    let (sender, result) = tokio::sync::oneshot::channel();
    coracle_tasks::spawn_request_thread("volume move", move || {
        let _context = runtime.enter();
        sender.send(mover.run(&key.name, !key.namespace.is_empty(), &stop)).ok();
    })?;
    result.await?
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_new_move_is_noticed_after_one_that_has_turned_back() {
        let request = |record: &Record| {
            let annotations = json!({(VOLUME_MOVE): coracle_json::to_string(record).expect("JSON")});
            request_of(&PersistentVolume::from_value(&json!({"metadata": {"annotations": annotations}})).expect("a PV"))
        };
        let new = Record::new("b", Vec::new());

        let mut ended = new.clone();
        ended.begin("copy".to_owned());
        ended.turn_back("its pod does not start", true);
        ended.enter(Phase::Failed);
        assert_ne!(request(&ended), request(&new));
    }
}
