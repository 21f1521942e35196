//! Lists and watches several resources in one response, with only the fields that the page asks for.
//!
//! A browser opens at most six connections to a host, and cannot hold the whole objects of a large cluster.
//! Each line of the response is `[INDEX, TYPE, DATA]`. The types are `begin` and `end` around a list, `put` and `delete`
//! with an array of objects, and `error` with a message.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle_client::{Body, BoxError, Client, DynamicApi, ListParams, WatchEvent};
use coracle_json::{Map, Value, json};
use coracle_tasks::Task;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

const WATCHES_MAX: usize = 16;
const QUEUED_LINES_MAX: usize = 16;
const PAGE_OBJECTS_MAX: u32 = 500;
const RETRY_DELAY: Duration = Duration::from_secs(5);
const REWATCH_DELAY: Duration = Duration::from_millis(500);

#[derive(serde::Deserialize)]
pub(crate) struct Subscription {
    group: String,
    version: String,
    plural: String,
    /// Empty for all namespaces.
    namespace: String,
    /// The fields to keep, as a tree whose leaves are `true`.
    fields: Value,
}

/// Returns a body that follows the resources until it is dropped.
pub(crate) fn start(client: &Client, subscriptions: Vec<Subscription>) -> Result<Body> {
    ensure!(subscriptions.len() <= WATCHES_MAX, "at most {WATCHES_MAX} resources can be watched at once");
    let (lines, mut receiver) = mpsc::channel::<Bytes>(QUEUED_LINES_MAX);
    for (index, Subscription { group, version, plural, namespace, fields }) in subscriptions.into_iter().enumerate() {
        let gvr = coracle_api_meta::Gvr::new(&group, &version, &plural);
        let api = if namespace.is_empty() {
            DynamicApi::all(client, &gvr)
        } else {
            DynamicApi::namespaced(client, &gvr, &namespace)
        };
        let follower = Follower { index, api, fields, lines: lines.clone() };
        Task::request("dashboard watch", async move {
            tokio::select! {
                () = follower.lines.closed() => {}
                () = follower.run() => {}
            }
        })
        .spawn();
    }
    let lines = futures::stream::poll_fn(move |ctx| receiver.poll_recv(ctx));
    Ok(StreamBody::new(futures::StreamExt::map(lines, |line| Ok::<_, BoxError>(Frame::data(line)))).boxed_unsync())
}

struct Follower {
    index: usize,
    api: DynamicApi,
    fields: Value,
    lines: mpsc::Sender<Bytes>,
}

impl Follower {
    async fn run(&self) {
        loop {
            match self.follow().await {
                Err(error) if !error.is_expired() => {
                    self.send("error", json!(error.with_causes())).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                _ => tokio::time::sleep(REWATCH_DELAY).await,
            }
        }
    }

    /// Lists, then watches until an error.
    async fn follow(&self) -> coracle_client::Result<()> {
        let mut params = ListParams { resource_version: self.list().await?, ..ListParams::default() };
        loop {
            let mut events = self.api.watch(&params).await?;
            while let Some(event) = events.next().await? {
                let (kind, bytes) = match event {
                    WatchEvent::Added(bytes) | WatchEvent::Modified(bytes) => (Some("put"), bytes),
                    WatchEvent::Deleted(bytes) => (Some("delete"), bytes),
                    WatchEvent::Bookmark(bytes) => (None, bytes),
                };
                let object: Value = coracle_json::from_slice(&bytes)?;
                params.resource_version = metadata(&object, "resourceVersion");
                if let Some(kind) = kind {
                    self.send(kind, json!([select(&object, &self.fields)])).await;
                }
            }
            tokio::time::sleep(REWATCH_DELAY).await;
        }
    }

    /// Sends all objects, and returns the list's resource version.
    async fn list(&self) -> coracle_client::Result<String> {
        let mut params = ListParams { limit: PAGE_OBJECTS_MAX, ..ListParams::default() };
        self.send("begin", json!(null)).await;
        loop {
            let page: Value = coracle_json::from_slice(&self.api.list_page(&params).await?)?;
            self.send("put", select(&page["items"], &self.fields)).await;
            params.continue_token = metadata(&page, "continue");
            if params.continue_token.is_empty() {
                self.send("end", json!(null)).await;
                return Ok(metadata(&page, "resourceVersion"));
            }
        }
    }

    async fn send(&self, kind: &str, data: Value) {
        // If the page has gone, the task is about to be cancelled.
        let _ = self.lines.send(Bytes::from(format!("[{},\"{kind}\",{data}]\n", self.index))).await;
    }
}

fn metadata(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

/// Returns the parts of a value that `fields` names. Of an array, it returns those parts of each item.
fn select(value: &Value, fields: &Value) -> Value {
    let Some(wanted) = fields.as_object() else { return value.clone() };
    if let Some(items) = value.as_array() {
        return Value::from(items.iter().map(|item| select(item, fields)).collect::<Vec<Value>>());
    }
    if value.as_object().is_none() {
        return value.clone();
    }
    let mut kept = Map::new();
    for (name, inner) in wanted.iter() {
        let name: &str = name;
        if let Some(field) = value.get(name) {
            kept.insert(name.to_owned(), select(field, inner));
        }
    }
    Value::from(kept)
}
