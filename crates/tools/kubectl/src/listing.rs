//! Lists in pages, and watches.

use std::time::Duration;

use anyhow::Result;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{DynamicApi, Error, ListParams, WatchEvent};

use crate::fields::items_mut;

/// Source: `DefaultChunkSize` of kubectl.
pub const CHUNK_OBJECTS: u32 = 500;
/// The pause before a watch that has ended is started again.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone)]
pub struct Listing {
    pub labels: String,
    pub fields: String,
    /// Objects in a page; 0 for all.
    pub chunk: u32,
}

impl Default for Listing {
    fn default() -> Self {
        Self::new("", "")
    }
}

impl Listing {
    pub fn new(labels: &str, fields: &str) -> Self {
        Self { labels: labels.to_owned(), fields: fields.to_owned(), chunk: CHUNK_OBJECTS }
    }

    pub fn of_name(name: &str) -> Self {
        Self::new("", &format!("metadata.name={}", name.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=")))
    }

    /// Returns one list or table with the contents of all pages. The items of a list get their kind.
    pub async fn fetch(&self, api: &DynamicApi) -> Result<Value> {
        let limit = if self.chunk > 0 { self.chunk.to_string() } else { String::new() };
        let mut token = String::new();
        let mut all = Vec::new();
        loop {
            let query = query(&[
                ("continue", &token),
                ("fieldSelector", &self.fields),
                ("labelSelector", &self.labels),
                ("limit", &limit),
            ]);
            let mut page = api.client().get_json(&format!("{}{query}", api.path("", ""))).await?;
            anyhow::ensure!(page.is_object(), "the server's response is not a list");

            let field = if page.kind() == "Table" { "rows" } else { "items" };
            let kind = page.kind().strip_suffix("List").map(str::to_owned);
            let version = page.api_version().to_owned();
            for item in items_mut(&mut page, field) {
                if let (Some(fields), Some(kind)) = (item.as_object_mut(), &kind) {
                    fields.entry("apiVersion").or_insert_with(|| version.as_str().into());
                    fields.entry("kind").or_insert_with(|| kind.as_str().into());
                }
                all.push(item.take());
            }

            token = page.meta_str("continue").to_owned();
            if token.is_empty() {
                page[field] = all.into();
                return Ok(page);
            }
        }
    }

    pub async fn objects(&self, api: &DynamicApi) -> Result<Vec<Value>> {
        Ok(items_mut(&mut self.fetch(api).await?, "items").iter_mut().map(Value::take).collect())
    }

    /// Passes on the type and the object of each change after `version`, until `is_done` or the end of the connection.
    /// Returns whether it was done.
    pub async fn watch(
        &self,
        api: &DynamicApi,
        version: &str,
        is_done: &mut dyn FnMut(&str, Value) -> Result<bool>,
    ) -> Result<bool> {
        let params = ListParams { resource_version: version.to_owned(), ..ListParams::default() };
        let mut stream = api.watch(&params.labels(&self.labels).fields(&self.fields)).await?;
        loop {
            let (kind, object) = match stream.next().await {
                Ok(Some(WatchEvent::Added(object))) => ("ADDED", object),
                Ok(Some(WatchEvent::Modified(object))) => ("MODIFIED", object),
                Ok(Some(WatchEvent::Deleted(object))) => ("DELETED", object),
                Ok(Some(WatchEvent::Bookmark(_))) => continue,
                Ok(None) | Err(Error::Transport(_)) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            if is_done(kind, coracle_json::from_slice(&object)?)? {
                return Ok(true);
            }
        }
    }
}

/// Is shown each state of an object, or `None` while it is absent, and says whether the wait is over.
pub type Check<'a> = &'a mut dyn FnMut(Option<&Value>) -> Result<bool>;

/// Returns whether `check` was satisfied within `limit`. It checks at least once, and outlasts a restart of the server.
pub async fn wait_for(api: &DynamicApi, name: &str, limit: Duration, check: Check<'_>) -> Result<bool> {
    if check(find(api, name).await?.as_ref())? {
        return Ok(true);
    }

    let is_passing = |error: &anyhow::Error| {
        error
            .downcast_ref::<Error>()
            .is_some_and(|error| error.status().is_none_or(|status| matches!(status.code, 410 | 429 | 500..)))
    };
    let waiting = async {
        loop {
            let outcome = match follow(api, name, check).await {
                // Who may only get the object has to poll.
                Err(error) if crate::errors::status(&error).is_some_and(|status| matches!(status.code, 403..=405)) => {
                    find(api, name).await.and_then(|object| check(object.as_ref()))
                }
                outcome => outcome,
            };
            match outcome {
                Ok(true) => return Ok(true),
                Err(error) if !is_passing(&error) => return Err(error),
                _ => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    };
    tokio::time::timeout(limit, waiting).await.unwrap_or(Ok(false))
}

async fn follow(api: &DynamicApi, name: &str, check: Check<'_>) -> Result<bool> {
    let listing = Listing::of_name(name);
    let list = listing.fetch(api).await?;
    if check(list["items"].items().first())? {
        return Ok(true);
    }
    listing.watch(api, list.resource_version(), &mut |kind, object| check((kind != "DELETED").then_some(&object))).await
}

pub async fn get(api: &DynamicApi, name: &str) -> Result<Value> {
    Ok(coracle_json::from_slice(&api.get(name).await?)?)
}

/// Like [`get`], but an absent object is no error.
pub async fn find(api: &DynamicApi, name: &str) -> Result<Option<Value>> {
    match get(api, name).await {
        Err(error) if crate::errors::is_not_found(&error) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns `?` and the parameters that have a value, or nothing if none has.
pub fn query(parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<String> = given.map(|(name, value)| format!("{name}={}", escape(value))).collect();
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

pub fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
