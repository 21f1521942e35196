//! Watches the metadata of every resource, and the CRDs and APIServices that add resources.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectKey};
use coracle_backoff::Backoff;
use coracle_client::{Client, DynamicApi, Error, ListParams, Result, WatchEvent, WatchFailures};
use coracle_json::value::RawValue;
use coracle_plan_controllers::gc::Item;
use coracle_tasks::{Task, Warning, locked, warn_failing};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::Deserialize;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Shared;
use super::coverage::SYNC_MAX;
use crate::Context;
use crate::discovery::{self, Resource};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
/// Discovery may fail for this long without a warning, as while the API server restarts.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Delay before rediscovery after a definition changes, to batch changes.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// For groups whose discovery fails. Upstream repeats discovery every 30 s.
const REDISCOVERY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const CHUNK_OBJECTS: u32 = 500;

#[derive(Deserialize, Default)]
#[serde(default)]
struct Object {
    metadata: Meta,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Meta {
    name: String,
    namespace: String,
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct List<'a> {
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct ListMeta {
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: String,
}

fn item_of(gvr: &Gvr, kind: &str, meta: Meta) -> Item {
    Item {
        gvr: gvr.clone(),
        kind: kind.to_owned(),
        key: ObjectKey::new(meta.namespace, meta.name),
        uid: meta.uid,
        resource_version: meta.resource_version,
        deleting: meta.deletion_timestamp.is_some(),
        finalizers: meta.finalizers.unwrap_or_default(),
        owners: meta.owner_references.unwrap_or_default(),
    }
}

/// Parses an object's metadata. Returns `None` if it has no UID.
pub fn read_item(gvr: &Gvr, kind: &str, bytes: &[u8]) -> Option<Item> {
    let object: Object = coracle_json::from_slice(bytes).ok()?;
    let item = item_of(gvr, kind, object.metadata);
    (!item.uid.is_empty()).then_some(item)
}

/// A monitor per resource.
pub struct Monitors {
    client: Client,
    shared: Shared,
    stop: CancellationToken,
    tasks: TaskTracker,
    running: BTreeMap<Gvr, Running>,
    changed: mpsc::Sender<()>,
    changes: mpsc::Receiver<()>,
    warning: Warning,
}

struct Running {
    stop: CancellationToken,
    synced: watch::Receiver<bool>,
}

/// Events are skipped: they change often and their ownership does not matter.
fn is_ignored(gvr: &Gvr) -> bool {
    gvr.resource == "events" && (gvr.group.is_empty() || gvr.group == "events.k8s.io")
}

/// Returns whether objects of this resource add resources to the server.
fn defines_resources(gvr: &Gvr) -> bool {
    matches!(
        (gvr.group.as_str(), gvr.resource.as_str()),
        ("apiextensions.k8s.io", "customresourcedefinitions") | ("apiregistration.k8s.io", "apiservices")
    )
}

impl Monitors {
    pub fn new(context: &Context, shared: Shared) -> Self {
        let (changed, changes) = mpsc::channel(1);
        Self {
            client: context.clients.manager.clone(),
            shared,
            stop: context.stop.clone(),
            tasks: context.tasks.clone(),
            running: BTreeMap::new(),
            changed,
            changes,
            warning: Warning::after(QUIET_PERIOD),
        }
    }

    /// Starts a monitor for every resource and waits until all have their first list.
    pub async fn sync(&mut self) {
        let mut delays = BACKOFF.delays();
        while !self.refresh().await {
            tokio::time::sleep(delays.failed()).await;
        }
        for (gvr, running) in &self.running {
            let mut synced = running.synced.clone();
            let wait = synced.wait_for(|synced| *synced);
            if tokio::time::timeout(SYNC_MAX, wait).await.is_err() {
                tracing::warn!(
                    resource = gvr.group_resource(),
                    "a resource cannot be listed; its objects are not collected yet"
                );
            }
        }
        let work = locked(&self.shared.graph).all_work();
        self.shared.add(work);
    }

    /// Starts and stops monitors as resources are added and removed.
    pub async fn run(&mut self) {
        let mut failures: u32 = 0;
        loop {
            // No event announces that a group can be discovered again.
            let is_due = locked(&self.shared.coverage).undiscovered_since.is_some();
            failures = if is_due { failures.saturating_add(1) } else { 0 };
            tokio::select! {
                _ = self.changes.recv() => tokio::time::sleep(DEBOUNCE).await,
                () = tokio::time::sleep(REDISCOVERY.delay(failures.max(1))), if is_due => {}
            }

            while self.changes.try_recv().is_ok() {}
            self.refresh().await;
        }
    }

    /// Reruns discovery and updates the monitors. Returns whether discovery succeeded.
    async fn refresh(&mut self) -> bool {
        let (resources, failed) = match discovery::preferred(&self.client).await {
            Ok(found) => found,
            Err(error) => {
                warn_failing!(self.warning, %error, "the garbage collector failed to discover resources");
                return false;
            }
        };
        self.warning.succeeded();
        let monitored: Vec<&Resource> = resources
            .iter()
            .filter(|resource| resource.has_verbs(&["delete", "list", "watch"]) && !is_ignored(&resource.gvr))
            .collect();
        if failed.is_empty() {
            let gone: Vec<Gvr> = self
                .running
                .keys()
                .filter(|gvr| !monitored.iter().any(|resource| resource.gvr == **gvr))
                .cloned()
                .collect();
            gone.iter().for_each(|gvr| self.drop_monitor(gvr));
        }
        let by_kind =
            resources.iter().map(|resource| ((resource.gvr.group.clone(), resource.kind.clone()), resource.clone()));
        *locked(&self.shared.resources) = by_kind.collect();
        for resource in monitored {
            if !self.running.contains_key(&resource.gvr) {
                let running = self.start(resource);
                self.running.insert(resource.gvr.clone(), running);
            }
        }

        let mut coverage = locked(&self.shared.coverage);
        if failed.is_empty() && self.changes.is_empty() {
            coverage.undiscovered_since = None;
        }
        true
    }

    fn drop_monitor(&mut self, gvr: &Gvr) {
        let Some(running) = self.running.remove(gvr) else { return };
        running.stop.cancel();
        locked(&self.shared.coverage).unlisted.remove(gvr);
        let gone = locked(&self.shared.graph).of_resource(gvr);
        gone.iter().for_each(|uid| self.shared.remove(uid));
    }

    fn start(&self, resource: &Resource) -> Running {
        let gvr = resource.gvr.clone();
        locked(&self.shared.coverage).unlisted.insert(gvr.clone(), Instant::now());
        let stop = self.stop.child_token();
        let (sender, synced) = watch::channel(false);
        let definitions = defines_resources(&gvr).then(|| self.changed.clone());
        let monitor = Monitor {
            api: DynamicApi::all(&self.client, &gvr),
            gvr,
            kind: resource.kind.clone(),
            shared: self.shared.clone(),
            synced: sender,
            definitions,
        };
        Task::until("garbage collector monitor", &stop, monitor.run()).spawn_tracked(&self.tasks);
        Running { stop, synced }
    }
}

struct Monitor {
    api: DynamicApi,
    gvr: Gvr,
    kind: String,
    shared: Shared,
    synced: watch::Sender<bool>,
    definitions: Option<mpsc::Sender<()>>,
}

impl Monitor {
    async fn run(self) {
        let mut failures = WatchFailures::default();
        loop {
            let Err(error) = self.list_and_watch(&mut failures).await;
            tokio::time::sleep(failures.failed(&self.kind, &error)).await;
        }
    }

    async fn list_and_watch(&self, failures: &mut WatchFailures) -> Result<Infallible> {
        let mut version = self.list().await?;
        // The list may hold definitions that came after the last discovery.
        self.request_discovery();
        locked(&self.shared.coverage).unlisted.remove(&self.gvr);
        self.synced.send_replace(true);
        loop {
            let params = ListParams { resource_version: version.clone(), ..ListParams::default() };
            let mut stream = self.api.watch(&params).await?;
            let mut seen = false;
            loop {
                match stream.next().await {
                    Ok(Some(event)) => {
                        self.handle(&event, &mut version);
                        seen = true;
                        failures.succeeded(&self.kind);
                    }
                    Ok(None) | Err(Error::Transport(_)) => break,
                    // An error before the first event does not reset the backoff.
                    Err(error) => return Err(error),
                }
            }
            failures.succeeded(&self.kind);
            if !seen {
                tokio::time::sleep(BACKOFF.first).await;
            }
        }
    }

    /// Lists all objects into the graph and returns the list's resourceVersion.
    async fn list(&self) -> Result<String> {
        let mut params = ListParams { limit: CHUNK_OBJECTS, ..ListParams::default() };
        let mut version = String::new();
        let mut present = std::collections::BTreeSet::new();
        loop {
            let bytes = self.api.list_page(&params).await?;
            let page: List<'_> = coracle_json::from_slice(&bytes)?;
            if version.is_empty() {
                version = page.metadata.resource_version;
            }
            for raw in page.items.unwrap_or_default() {
                if let Some(item) = read_item(&self.gvr, &self.kind, raw.get().as_bytes()) {
                    present.insert(item.uid.clone());
                    self.shared.set(item);
                }
            }
            if page.metadata.continue_token.is_empty() {
                break;
            }
            params.continue_token = page.metadata.continue_token;
        }
        let known = locked(&self.shared.graph).of_resource(&self.gvr);
        known.iter().filter(|uid| !present.contains(*uid)).for_each(|uid| self.shared.remove(uid));
        Ok(version)
    }

    fn handle(&self, event: &WatchEvent, version: &mut String) {
        let (WatchEvent::Added(bytes)
        | WatchEvent::Modified(bytes)
        | WatchEvent::Deleted(bytes)
        | WatchEvent::Bookmark(bytes)) = event;
        let Ok(object) = coracle_json::from_slice::<Object>(bytes) else { return };
        object.metadata.resource_version.clone_into(version);
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => {
                self.shared.set(item_of(&self.gvr, &self.kind, object.metadata));
            }
            WatchEvent::Deleted(_) => {
                let uid = object.metadata.uid.clone();
                locked(&self.shared.graph).record_deletion(item_of(&self.gvr, &self.kind, object.metadata));
                self.shared.remove(&uid);
            }
            WatchEvent::Bookmark(_) => return,
        }
        self.request_discovery();
    }

    /// Does nothing unless the objects of this monitor add resources.
    fn request_discovery(&self) {
        if let Some(definitions) = &self.definitions {
            // Held while sending, so that a discovery which ends now cannot count as current.
            let mut coverage = locked(&self.shared.coverage);
            coverage.undiscovered_since.get_or_insert_with(Instant::now);
            // A full channel means that a refresh is already pending.
            let _ = definitions.try_send(());
        }
    }
}
