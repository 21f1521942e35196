//! Watches Secrets and ConfigMaps one by one, because a node may read only those that routes need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::Gvr;
use coracle_backoff::Backoff;
use coracle_client::{Client, DynamicApi, ListParams, Result, WatchEvent};
use coracle_json::Value;
use coracle_plan_routes::{Content, Input, Known, Reference};
use coracle_tasks::{Task, locked, warn_limited};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::watched::Wake;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

type Slot = Arc<Mutex<Known<Arc<Content>>>>;

#[derive(Default)]
pub(crate) struct Contents {
    watches: BTreeMap<Reference, (Slot, DropGuard)>,
    /// Those whose first result has not been passed to the compiler.
    pub unread: BTreeSet<Reference>,
    /// A node may not watch an object before it exists. It asks again when the control plane changes this.
    pub hint: watch::Sender<String>,
}

struct Loader {
    api: DynamicApi,
    reference: Reference,
    slot: Slot,
    wake: Arc<Wake>,
}

impl Contents {
    /// Starts or stops watching each of these objects.
    pub fn watch(&mut self, client: &Client, wanted: &BTreeMap<Reference, bool>, wake: &Arc<Wake>) {
        for (reference, is_wanted) in wanted {
            if !is_wanted {
                self.watches.remove(reference);
                self.unread.remove(reference);
            }
            if !is_wanted || self.watches.contains_key(reference) {
                continue;
            }
            let (slot, stop) = (Arc::new(Mutex::new(Known::Unknown)), CancellationToken::new());
            let api = DynamicApi::namespaced(client, &Gvr::new("", "v1", reference.resource), &reference.namespace);
            let loader = Loader { api, reference: reference.clone(), slot: slot.clone(), wake: wake.clone() };
            Task::until("Ingress Secret", &stop, loader.run(self.hint.subscribe())).spawn();
            self.watches.insert(reference.clone(), (slot, stop.drop_guard()));
            self.unread.insert(reference.clone());
        }
    }

    pub fn get(&self, reference: &Reference) -> Known<Arc<Content>> {
        self.watches.get(reference).map_or(Known::Unknown, |(slot, _)| locked(slot).clone())
    }
}

impl Loader {
    async fn run(self, mut hint: watch::Receiver<String>) {
        let mut delays = BACKOFF.delays();
        loop {
            hint.mark_unchanged();
            match self.follow().await {
                Ok(()) => delays.reset(),
                Err(error) if error.status().is_some_and(|status| status.code == 403) => self.set(None),
                Err(error) => {
                    warn_limited!(%error, resource = self.reference.resource, "failed to watch what a route needs")
                }
            }
            tokio::select! {
                () = tokio::time::sleep(delays.failed()) => {}
                Ok(()) = hint.changed() => {}
            }
        }
    }

    /// Returns when the watch ends.
    async fn follow(&self) -> Result<()> {
        let params = ListParams::default().fields(&format!("metadata.name={}", self.reference.name));
        let list = Value::read(&self.api.list_page(&params).await?)?;
        self.set(list["items"].get(0));
        let resource_version = list["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
        drop(list);
        let mut events = self.api.watch(&ListParams { resource_version, ..params }).await?;
        while let Some(event) = events.next().await? {
            match event {
                WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => self.set(Some(&Value::read(&bytes)?)),
                WatchEvent::Deleted(_) => self.set(None),
                WatchEvent::Bookmark(_) => {}
            }
        }
        Ok(())
    }

    fn set(&self, object: Option<&Value>) {
        let old = locked(&self.slot).clone();
        let new = object.map_or(Known::Missing, |object| {
            Known::Found(Arc::new(checked(Content::of(self.reference.resource, object), &old)))
        });
        if new != old {
            *locked(&self.slot) = new;
            self.wake.add(|pending| _ = pending.inputs.insert(Input::Content(self.reference.clone())));
        }
    }
}

/// An invalid change leaves the last valid certificate in use.
fn checked(mut content: Content, old: &Known<Arc<Content>>) -> Content {
    let previous = match old {
        Known::Found(old) if old.uid == content.uid => old.certificate.clone(),
        _ => None,
    };
    let error = match &content.certificate {
        Some(pair) => coracle_tls::identity(pair.chain.as_bytes(), pair.key.as_bytes())
            .err()
            .map(|error| format!("tls.crt or tls.key is missing or not valid: {error}")),
        None => previous.is_some().then(|| "tls.crt or tls.key is missing".to_owned()),
    };
    if error.is_some() {
        (content.certificate, content.certificate_error) = (previous, error);
    }
    content
}
