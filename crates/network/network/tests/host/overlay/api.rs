//! A fake API server that lists, watches and stores Nodes, ConfigMaps and Events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_client::{Body, BoxError, Client, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::mpsc;

type Watcher = mpsc::UnboundedSender<Result<http_body::Frame<Bytes>, BoxError>>;

#[derive(Default)]
struct State {
    /// By resource and name.
    objects: BTreeMap<(String, String), Value>,
    /// The resource and line of every watch event. The resource version is the length.
    history: Vec<(String, Bytes)>,
    watchers: Vec<(String, Watcher)>,
}

#[derive(Clone, Default)]
pub struct FakeApi(Arc<Mutex<State>>);

impl FakeApi {
    pub fn client(&self) -> Client {
        Client::new(Arc::new(self.clone()), "test")
    }

    /// Applies a merge patch to an object, creating it if needed.
    pub fn merge(&self, resource: &str, name: &str, patch: &Value) -> Value {
        let mut state = self.state();
        let key = (resource.to_owned(), name.to_owned());
        let mut object = state.objects.remove(&key).unwrap_or_else(|| json!({"metadata": {"name": name}}));
        merge(&mut object, patch);
        state.notify(resource, "MODIFIED", &mut object);
        state.objects.insert(key, object.clone());
        object
    }

    pub fn delete(&self, resource: &str, name: &str) {
        let mut state = self.state();
        let mut object = state.objects.remove(&(resource.to_owned(), name.to_owned())).expect("the object exists");
        state.notify(resource, "DELETED", &mut object);
    }

    pub fn list(&self, resource: &str) -> Vec<Value> {
        self.state().list(resource)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic")
    }
}

impl State {
    fn list(&self, resource: &str) -> Vec<Value> {
        self.objects.iter().filter(|((of, _), _)| of == resource).map(|(_, object)| object.clone()).collect()
    }

    fn notify(&mut self, resource: &str, kind: &str, object: &mut Value) {
        object["metadata"]["resourceVersion"] = json!((self.history.len() + 1).to_string());
        let line = Bytes::from(format!("{}\n", json!({"type": kind, "object": object.clone()})));
        self.watchers.retain(|(of, watcher)| of != resource || send(watcher, &line));
        self.history.push((resource.to_owned(), line));
    }

    fn watch(&mut self, resource: &str, version: usize) -> Body {
        let (watcher, mut frames) = mpsc::unbounded_channel();
        for (_, line) in self.history[version..].iter().filter(|(of, _)| of == resource) {
            send(&watcher, line);
        }
        self.watchers.push((resource.to_owned(), watcher));
        StreamBody::new(futures::stream::poll_fn(move |context| frames.poll_recv(context))).boxed_unsync()
    }
}

fn send(watcher: &Watcher, line: &Bytes) -> bool {
    watcher.send(Ok(http_body::Frame::data(line.clone()))).is_ok()
}

fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else { return *target = patch.clone() };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in fields.iter() {
        merge(&mut target[&key[..]], value);
    }
    target.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
}

#[async_trait]
impl Transport for FakeApi {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let mut segments = request.uri().path().split('/').skip(3).collect::<Vec<_>>();
        if segments[0] == "namespaces" {
            segments.drain(..2);
        }
        let resource = segments[0];
        let query = request.uri().query().unwrap_or_default();
        let response = if request.method() != Method::GET {
            let body: Value = coracle_json::from_slice(request.body()).expect("JSON");
            self.merge(resource, segments.get(1).copied().or(body["metadata"]["name"].as_str()).expect("a name"), &body)
        } else if query.contains("watch=true") {
            let version = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse().ok());
            return Ok(Response::new(self.state().watch(resource, version.unwrap_or(0))));
        } else {
            let state = self.state();
            json!({"metadata": {"resourceVersion": state.history.len().to_string()}, "items": state.list(resource)})
        };
        Ok(Response::new(full_body(response.to_string())))
    }
}
