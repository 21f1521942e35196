//! Lists and watches several resources in one response, with only the fields that the page asks for.
//!
//! A browser opens at most six connections to a host, and cannot hold the whole objects of a large cluster.
//! Each line of the response is `[INDEX, TYPE, DATA]`. The types are `begin` and `end` around a list, `put` and `delete`
//! with an array of objects, and `error` with a message. Tables also send `columns`, and their objects have `cells`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle_api_meta::ObjectExt as _;
use coracle_client::{Body, Client, DynamicApi, ListParams, Transport, TransportError, WatchEvent};
use coracle_json::{Map, Value, json};
use http::{HeaderValue, Request, Response, header};

use crate::lines::Lines;

const WATCHES_MAX: usize = 16;
const PAGE_OBJECTS_MAX: u32 = 500;
const RETRY_DELAY: Duration = Duration::from_secs(5);
const REWATCH_DELAY: Duration = Duration::from_millis(500);
/// Cells such as `3 (5m ago)` go out of date without an event.
const TABLE_AGE_MAX: Duration = Duration::from_secs(60);
const FAILING_UNTIL: &str = "failingUntil";
const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

#[derive(serde::Deserialize)]
pub(crate) struct Subscription {
    group: String,
    version: String,
    plural: String,
    /// Empty for all namespaces.
    namespace: String,
    /// The fields to keep, as a tree whose leaves are `true`.
    fields: Value,
    /// Whether to ask for the columns that kubectl shows.
    #[serde(default)]
    table: bool,
}

/// Returns a body that follows the resources until it is dropped.
pub(crate) fn start(client: &Client, subscriptions: Vec<Subscription>) -> Result<Body> {
    ensure!(subscriptions.len() <= WATCHES_MAX, "at most {WATCHES_MAX} resources can be watched at once");
    let (lines, body) = Lines::open();
    let tables = Client::new(Arc::new(AsTable(client.transport().clone())), crate::USER_AGENT);
    for (index, Subscription { group, version, plural, namespace, fields, table }) in
        subscriptions.into_iter().enumerate()
    {
        let gvr = coracle_api_meta::Gvr::new(&group, &version, &plural);
        let api = DynamicApi::namespaced(if table { &tables } else { client }, &gvr, &namespace);
        let follower = Follower { index, api, fields, table, lines: lines.clone() };
        lines.spawn("dashboard watch", async move { follower.run().await });
    }
    Ok(body)
}

struct AsTable(Arc<dyn Transport>);

#[async_trait::async_trait]
impl Transport for AsTable {
    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(ACCEPT_TABLE));
        self.0.send(request).await
    }

    fn authority(&self) -> &str {
        self.0.authority()
    }

    fn fail_over(&self) {
        self.0.fail_over();
    }
}

struct Follower {
    index: usize,
    api: DynamicApi,
    fields: Value,
    table: bool,
    lines: Lines,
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

    /// Lists, then watches until an error, or until a table is too old.
    async fn follow(&self) -> coracle_client::Result<()> {
        let watch = self.watch(self.list().await?);
        if self.table { tokio::time::timeout(TABLE_AGE_MAX, watch).await.unwrap_or(Ok(())) } else { watch.await }
    }

    async fn watch(&self, resource_version: String) -> coracle_client::Result<()> {
        let mut params = ListParams { resource_version, ..ListParams::default() };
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
                    let objects = table_rows(&object, &self.fields).unwrap_or_else(|| json!([self.project(&object)]));
                    self.send(kind, objects).await;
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
            if page["columnDefinitions"].is_array() {
                self.send("columns", page["columnDefinitions"].clone()).await;
            }
            let objects =
                || Value::from(page["items"].items().iter().map(|it| self.project(it)).collect::<Vec<Value>>());
            self.send("put", table_rows(&page, &self.fields).unwrap_or_else(objects)).await;
            params.continue_token = metadata(&page, "continue");
            if params.continue_token.is_empty() {
                self.send("end", json!(null)).await;
                return Ok(metadata(&page, "resourceVersion"));
            }
        }
    }

    /// Returns the wanted fields of an object. `failingUntil` is not the API's: it is the verdict of `why` on a pod's restarts.
    fn project(&self, object: &Value) -> Value {
        let mut projected = select(object, &self.fields);
        if self.fields.get(FAILING_UNTIL).is_some()
            && let Some(until) = coracle_insight::failing_until(object)
        {
            projected[FAILING_UNTIL] = until.to_string().into();
        }
        projected
    }

    async fn send(&self, kind: &str, data: Value) {
        self.lines.send(Value::from(vec![json!(self.index), json!(kind), data])).await;
    }
}

/// Returns the objects of a Table, each with its cells.
fn table_rows(table: &Value, fields: &Value) -> Option<Value> {
    let row = |row: &Value| json!({"metadata": select(&row["object"]["metadata"], &fields["metadata"]), "cells": &row["cells"]});
    let is_table = table["kind"] == "Table" && table["apiVersion"] == "meta.k8s.io/v1";
    is_table.then(|| Value::from(table["rows"].items().iter().map(row).collect::<Vec<Value>>()))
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
