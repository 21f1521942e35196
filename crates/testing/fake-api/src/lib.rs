//! Fake API servers: [`FakeApi`] has objects by path, lists and watches, and [`Script`] has prepared responses.

pub mod cases;
mod routes;
mod script;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use coracle_api_meta::ObjectExt as _;
use coracle_api_types::catalogue;
use coracle_client::{Body, BoxError, Client};
use coracle_json::{Value, json};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::mpsc;

pub use script::Script;

type Frame = Result<http_body::Frame<Bytes>, BoxError>;

#[derive(Default)]
struct State {
    version: u64,
    /// By collection path (`/api/v1/services`), then by `namespace/name`.
    objects: BTreeMap<String, BTreeMap<String, Value>>,
    watchers: Vec<(String, mpsc::UnboundedSender<Frame>)>,
    failures: Vec<(String, u16)>,
    failed_requests: usize,
}

/// Supports neither selectors nor conflicts, and takes every patch for a merge patch.
#[derive(Clone, Default)]
pub struct FakeApi {
    state: Arc<Mutex<State>>,
}

impl FakeApi {
    /// Returns a client whose requests go to this server.
    pub fn client(&self) -> Client {
        Client::new(Arc::new(self.clone()), "test")
    }

    /// Creates or updates an object of a collection such as `/api/v1/services`.
    pub fn put(&self, collection: &str, mut object: Value) {
        let mut state = self.state.lock().expect("no panic");
        state.version += 1;
        object["metadata"]["resourceVersion"] = json!(state.version.to_string());
        let objects = state.objects.entry(collection.to_owned()).or_default();
        let before = objects.insert(key(&object), object.clone());
        state.notify(collection, if before.is_some() { "MODIFIED" } else { "ADDED" }, &object);
    }

    /// Removes an object, if it exists.
    pub fn delete(&self, collection: &str, namespace: &str, name: &str) {
        let mut state = self.state.lock().expect("no panic");
        state.version += 1;
        let removed = state.objects.get_mut(collection).and_then(|of| of.remove(&format!("{namespace}/{name}")));
        if let Some(object) = removed {
            state.notify(collection, "DELETED", &object);
        }
    }

    /// Returns an object, if it exists.
    pub fn get(&self, collection: &str, namespace: &str, name: &str) -> Option<Value> {
        let state = self.state.lock().expect("no panic");
        state.objects.get(collection)?.get(&format!("{namespace}/{name}")).cloned()
    }

    /// Responds with `code` to each request whose method and path start with `start`, such as `PATCH /api/v1/nodes`.
    pub fn fail(&self, start: &str, code: u16) {
        self.state.lock().expect("no panic").failures.push((start.to_owned(), code));
    }

    /// Undoes all calls of [`Self::fail`].
    pub fn recover(&self) {
        self.state.lock().expect("no panic").failures.clear();
    }

    /// Returns how many requests have failed on purpose.
    pub fn failed_requests(&self) -> usize {
        self.state.lock().expect("no panic").failed_requests
    }

    /// Creates or updates an object of a built-in kind in its own collection.
    pub fn add(&self, object: Value) {
        let gvk = object.gvk().expect("a version and a kind");
        let resource = catalogue::find_kind(&gvk.group, &gvk.version, &gvk.kind).expect("a built-in kind");
        let root = if gvk.group.is_empty() { "api" } else { "apis" };
        self.put(&format!("/{root}/{}/{}", gvk.api_version(), resource.plural), object);
    }

    /// Returns the list of a collection in a namespace, or in all if that is empty.
    pub fn list(&self, collection: &str, namespace: &str) -> Value {
        let state = self.state.lock().expect("no panic");
        let all = state.objects.get(collection).into_iter().flat_map(BTreeMap::values);
        let items: Vec<Value> = all.filter(|it| ["", it.namespace()].contains(&namespace)).cloned().collect();
        let kind = format!("{}List", items.first().map_or("", |item| item.kind()));
        json!({"kind": kind, "apiVersion": "v1", "metadata": {"resourceVersion": state.version.to_string()}, "items": items})
    }

    fn watch(&self, collection: &str) -> Body {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        self.state.lock().expect("no panic").watchers.push((collection.to_owned(), sender));
        let frames = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        StreamBody::new(frames).boxed_unsync()
    }
}

impl State {
    fn notify(&mut self, collection: &str, kind: &str, object: &Value) {
        let line = format!("{}\n", json!({"type": kind, "object": object}));
        self.watchers.retain(|(of, watcher)| {
            of != collection || watcher.send(Ok(http_body::Frame::data(Bytes::from(line.clone())))).is_ok()
        });
    }
}

fn key(object: &Value) -> String {
    let part = |name: &str| object["metadata"][name].as_str().unwrap_or_default().to_owned();
    format!("{}/{}", part("namespace"), part("name"))
}
