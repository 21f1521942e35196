//! Watches Secrets and ConfigMaps one by one, because a node may read only those that routes need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::Gvr;
use coracle_backoff::Backoff;
use coracle_client::{Client, DynamicApi, ListParams, Result, WatchEvent};
use coracle_json::Value;
use coracle_plan_routes::{Certificate, Content, Input, Known, Reference};
use coracle_tasks::{Task, locked, warn_limited};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::kept::Kept;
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
    kept: Arc<Mutex<Kept>>,
}

struct Loader {
    api: DynamicApi,
    reference: Reference,
    slot: Slot,
    kept: Arc<Mutex<Kept>>,
    wake: Arc<Wake>,
}

impl Contents {
    pub fn new(kept: Kept) -> Self {
        Contents { kept: Arc::new(Mutex::new(kept)), ..Contents::default() }
    }

    /// Starts or stops watching each of these objects.
    pub fn watch(&mut self, client: &Client, wanted: &BTreeMap<Reference, bool>, wake: &Arc<Wake>) {
        for (reference, is_wanted) in wanted {
            if !is_wanted {
                self.watches.remove(reference);
                self.unread.remove(reference);
                locked(&self.kept).note(reference, None);
            }
            if !is_wanted || self.watches.contains_key(reference) {
                continue;
            }
            let slot = Arc::new(Mutex::new(Known::Unknown));
            let stop = CancellationToken::new();
            let api = DynamicApi::namespaced(client, &Gvr::new("", "v1", reference.resource), &reference.namespace);
            let kept = self.kept.clone();
            let loader = Loader { api, reference: reference.clone(), slot: slot.clone(), kept, wake: wake.clone() };
            Task::until("Ingress Secret", &stop, loader.run(self.hint.subscribe())).spawn();
            self.watches.insert(reference.clone(), (slot, stop.drop_guard()));
            self.unread.insert(reference.clone());
        }
    }

    /// Stores the certificates that stay in use. It waits for all first results, or it would delete one that is needed.
    pub fn save(&self) {
        if self.unread.is_empty() {
            locked(&self.kept).save();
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
        let content = object.map(|object| {
            let content = Content::of(self.reference.resource, object);
            let previous = match &old {
                Known::Found(old) if old.uid == content.uid => old.certificate.clone(),
                _ => locked(&self.kept).take_earlier(&content.uid),
            };
            checked(content, previous)
        });
        locked(&self.kept).note(&self.reference, content.as_ref());

        let new = content.map_or(Known::Missing, |content| Known::Found(Arc::new(content)));
        if new != old {
            *locked(&self.slot) = new;
            self.wake.add(|pending| _ = pending.inputs.insert(Input::Content(self.reference.clone())));
        }
    }
}

/// An invalid change leaves the last valid certificate in use.
fn checked(mut content: Content, previous: Option<Arc<Certificate>>) -> Content {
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
