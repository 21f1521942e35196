//! Caches the ConfigMaps and Secrets that this node's pods use.
//!
//! Each object has its own watch, so the node needs no access to objects that its pods do not use. Source: kubelet's
//! watch-based manager.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::source::Workers;
use crate::{Error, Result};

/// The timeout of an informer's initial sync.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(10);

pub(crate) struct ObjectCache<K> {
    client: Client,
    workers: Workers,
    stop: CancellationToken,
    is_immutable: fn(&K) -> bool,
    entries: Mutex<HashMap<ObjectKey, Entry<K>>>,
}

/// The UIDs of the pods that use an object, each with the immutable version that it has read.
type Users<K> = BTreeMap<String, Option<Arc<K>>>;

struct Entry<K> {
    informer: Informer<K>,
    users: Arc<Mutex<Users<K>>>,
    stop: CancellationToken,
}

impl<K: Object> ObjectCache<K> {
    pub(crate) fn new(
        client: &Client,
        workers: &Workers,
        stop: &CancellationToken,
        is_immutable: fn(&K) -> bool,
    ) -> Self {
        let entries = Mutex::new(HashMap::new());
        Self { client: client.clone(), workers: workers.clone(), stop: stop.clone(), is_immutable, entries }
    }

    /// Sets the objects that a pod uses. Its worker is woken when one of them changes.
    pub(crate) fn follow(&self, pod_uid: &str, namespace: &str, names: &BTreeSet<String>) {
        let mut entries = locked(&self.entries);
        for name in names {
            let key = ObjectKey::new(namespace, name);
            let entry = entries.entry(key).or_insert_with(|| self.start(namespace, name));
            locked(&entry.users).entry(pod_uid.to_owned()).or_default();
        }
        let is_referenced = |key: &ObjectKey| key.namespace == namespace && names.contains(&key.name);
        entries.retain(|key, entry| is_referenced(key) || !entry.remove_user(pod_uid));
    }

    /// Drops a pod's references.
    pub(crate) fn release(&self, pod_uid: &str) {
        locked(&self.entries).retain(|_, entry| !entry.remove_user(pod_uid));
    }

    fn start(&self, namespace: &str, name: &str) -> Entry<K> {
        let stop = self.stop.child_token();
        let params = ListParams::default().fields(&format!("metadata.name={name}"));
        let informer = Informer::start(Api::<K>::namespaced(&self.client, namespace), params, stop.clone());
        let users: Arc<Mutex<Users<K>>> = Arc::default();
        let mut changes = informer.subscribe();
        let subscribers = users.clone();
        let workers = self.workers.clone();
        coracle_tasks::Task::finite(
            "watch of a pod's object",
            stop.clone().run_until_cancelled_owned(async move {
                loop {
                    changes.next().await;
                    for uid in locked(&subscribers).clone().into_keys() {
                        workers.wake(&uid);
                    }
                }
            }),
        )
        .spawn();
        Entry { informer, users, stop }
    }

    /// Returns an object, or `None` if it does not exist. A pod keeps an immutable one even if that is deleted or replaced.
    pub(crate) async fn get(&self, pod: &Pod, name: &str) -> Result<Option<Arc<K>>> {
        let namespace = pod.namespace();
        let entry = {
            let entries = locked(&self.entries);
            entries.get(&ObjectKey::new(namespace, name)).map(|entry| (entry.informer.clone(), entry.users.clone()))
        };
        let Some((informer, users)) = entry else {
            return Ok(Api::<K>::namespaced(&self.client, namespace).get_opt(name).await?.map(Arc::new));
        };
        if tokio::time::timeout(SYNC_WAIT_MAX, informer.wait_synced()).await.is_err() {
            let kind = K::KIND.to_lowercase();
            return Err(Error::message(format!("failed to sync {kind} cache: timed out waiting for the condition")));
        }

        let current = informer.get(namespace, name);
        let mut users = locked(&users);
        let Some(kept) = users.get_mut(pod.uid()) else { return Ok(current) };
        if kept.is_none() {
            *kept = current.clone().filter(|object| (self.is_immutable)(object));
        }
        Ok(kept.clone().or(current))
    }
}

impl<K> Entry<K> {
    /// Removes a pod's reference. If it was the last, stops the watch and returns true.
    fn remove_user(&self, pod_uid: &str) -> bool {
        let mut users = locked(&self.users);
        users.remove(pod_uid);
        let empty = users.is_empty();
        if empty {
            self.stop.cancel();
        }
        empty
    }
}
