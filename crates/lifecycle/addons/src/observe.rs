//! Reads what the planner looks up, and watches it for changes.
//!
//! Nothing is cached. An informer would drop the managed fields, and the API server is in this process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, DynamicApi, ListParams, WatchEvent};
use coracle_plan_addons::{Cluster, Key, Memory, Plan, Snapshot};
use coracle_tasks::Task;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Observer {
    client: Client,
    /// The reads of the last plan that have succeeded.
    readable: BTreeSet<Key>,
    watches: BTreeMap<Key, DropGuard>,
    wake: Arc<Notify>,
}

impl Observer {
    pub fn new(client: Client) -> Self {
        Self { client, readable: BTreeSet::new(), watches: BTreeMap::new(), wake: Arc::default() }
    }

    /// Plans with the current objects. Adds a sentence to `failures` for each read that fails.
    pub async fn plan(&mut self, cluster: &Cluster, memory: &Memory, failures: &mut Vec<String>) -> Plan {
        let mut snapshot = Snapshot::new();
        let mut tried = BTreeSet::new();
        self.readable.clear();
        loop {
            let plan = coracle_plan_addons::plan(cluster, &snapshot, memory);
            if plan.reads.is_subset(&tried) {
                return plan;
            }

            for key in plan.reads {
                if !tried.insert(key.clone()) {
                    continue;
                }
                match api_of(&self.client, &key).list(&selector_of(&key)).await {
                    Ok(objects) => {
                        self.readable.insert(key.clone());
                        snapshot.insert(key, objects);
                    }
                    // The resource is not served.
                    Err(error) if error.is_not_found() => drop(snapshot.insert(key, Vec::new())),
                    Err(error) => failures.push(format!("cannot read {key}: {}", error.with_causes())),
                }
            }
        }
    }

    /// Watches what the last plan has read, and nothing else.
    pub fn watch(&mut self) {
        self.watches.retain(|key, _| self.readable.contains(key));
        for key in &self.readable {
            self.watches.entry(key.clone()).or_insert_with(|| {
                let stop = CancellationToken::new();
                let watch = wake_on_changes(api_of(&self.client, key), selector_of(key), self.wake.clone());
                Task::until("watch of built-in objects", &stop, watch).spawn();
                stop.drop_guard()
            });
        }
    }

    /// Waits until a watched object may have changed. Cancel safe.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }
}

pub(crate) fn api_of(client: &Client, key: &Key) -> DynamicApi {
    DynamicApi::namespaced(client, &key.resource.gvr(), &key.namespace)
}

fn selector_of(key: &Key) -> ListParams {
    match key.name.as_str() {
        "" => ListParams::default(),
        name => ListParams::default().fields(&format!("metadata.name={name}")),
    }
}

async fn wake_on_changes(api: DynamicApi, selector: ListParams, wake: Arc<Notify>) {
    loop {
        let opened = Box::pin(api.watch(&selector)).await;
        // An object may have been deleted before the watch began. If the API fails, the round reports that.
        wake.notify_one();

        if let Ok(mut events) = opened {
            while let Ok(Some(event)) = events.next().await {
                if !matches!(event, WatchEvent::Bookmark(_)) {
                    wake.notify_one();
                }
            }
        }
        tokio::time::sleep(WATCH_RETRY_DELAY).await;
    }
}
