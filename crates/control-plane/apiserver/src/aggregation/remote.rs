//! Caches the discovery and OpenAPI documents of aggregated servers for merging with the local ones.
//! Source: `kube-aggregator/pkg/apiserver/handler_discovery.go`, `pkg/controllers/openapi`,
//! `pkg/controllers/openapiv3`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_client::full_body;
use coracle_json::json;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};

use super::{proxy, swagger};
use crate::registry::Registry;
use crate::storage::api_services::ApiService;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// OpenAPI documents are slow to generate.
const DOCUMENT_TIME_MAX: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Limit on the JSON values in a document.
const VALUES_MAX: usize = 4_000_000;
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
const JSON: &str = "application/json";

/// The documents of one APIService.
#[derive(Debug, Clone, Default)]
pub(crate) struct Document {
    /// The version's `resources`, in aggregated discovery format.
    pub resources: Value,
    /// Whether the last fetch failed.
    pub stale: bool,
    /// The part of the server's `/openapi/v2` that describes this version.
    pub swagger: Option<Arc<Value>>,
    /// The URL of the OpenAPI v3 document.
    pub v3_url: String,
    discovery_etag: String,
    swagger_etag: String,
}

/// Documents by APIService name.
#[derive(Debug, Default)]
pub(crate) struct Documents {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    documents: HashMap<String, Arc<Document>>,
    /// Incremented on every change.
    generation: u64,
}

struct Fetched {
    status: StatusCode,
    content_type: String,
    etag: String,
    body: Bytes,
}

impl Documents {
    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns `None` until the first fetch.
    pub(crate) fn of(&self, name: &str) -> Option<Arc<Document>> {
        self.with(|state| state.documents.get(name).cloned())
    }

    /// Returns a counter that changes whenever a document does.
    pub(crate) fn generation(&self) -> u64 {
        self.with(|state| state.generation)
    }

    fn put(&self, name: &str, document: Document) {
        self.with(|state| {
            state.generation += 1;
            state.documents.insert(name.to_owned(), Arc::new(document));
        });
    }

    /// Drops the documents of removed APIServices.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.with(|state| {
            let before = state.documents.len();
            state.documents.retain(|name, _| keep(name));
            state.generation += u64::from(state.documents.len() != before);
        });
    }

    pub(super) fn set_stale(&self, name: &str) {
        let document = self.of(name).map(|item| Document::clone(&item)).unwrap_or_default();
        if !document.stale {
            self.put(name, Document { stale: true, ..document });
        }
    }

    /// Refetches the documents that changed. An unavailable server is not asked for OpenAPI, which has a long timeout.
    pub(super) async fn refresh(&self, registry: &Arc<Registry>, service: &ApiService, is_available: bool) {
        let before = self.of(&service.name).map(|item| Document::clone(&item)).unwrap_or_default();
        let mut document = before.clone();
        document.stale = match discover(registry, service, &mut document).await {
            Ok(()) => false,
            Err(error) => {
                tracing::debug!(name = service.name, error, "failed to fetch aggregated discovery");
                true
            }
        };
        // Serving OpenAPI is optional.
        if is_available && let Err(error) = read_swagger(registry, service, &mut document).await {
            tracing::debug!(name = service.name, error, "failed to fetch aggregated OpenAPI v2 document");
        }
        if is_available && let Ok(url) = v3_url(registry, service).await {
            document.v3_url = url;
        }
        let same = document.resources == before.resources
            && document.stale == before.stale
            && document.swagger_etag == before.swagger_etag
            && document.v3_url == before.v3_url;
        if !same || self.of(&service.name).is_none() {
            self.put(&service.name, document);
        }
    }
}

async fn get(
    registry: &Arc<Registry>,
    service: &ApiService,
    path: &str,
    accept: &'static str,
    etag: &str,
    limit: Duration,
) -> Result<Fetched, String> {
    let to = service.destination.as_ref().ok_or("the APIService is local")?;
    let url = format!("https://{}{path}", to.authority());
    let mut request = Request::get(url).body(full_body("")).map_err(|error| error.to_string())?;
    proxy::set_user(request.headers_mut(), &super::aggregator_user())?;
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(accept));
    if let Ok(etag) = HeaderValue::from_str(etag)
        && !etag.is_empty()
    {
        request.headers_mut().insert(header::IF_NONE_MATCH, etag);
    }
    let exchange = async {
        let response = registry.storage.outgoing.send(to, request).await?;
        let text = |name: header::HeaderName| {
            response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
        };
        let status = response.status();
        let content_type = text(header::CONTENT_TYPE);
        let etag = text(header::ETAG);
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(Fetched { status, content_type, etag, body: body.map_err(|error| error.to_string())?.to_bytes() })
    };
    tokio::time::timeout(limit, exchange).await.map_err(|_| "request timed out".to_owned())?
}

fn parse(body: &[u8]) -> Result<Value, String> {
    // Small values take far more memory parsed than as text.
    if body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > VALUES_MAX {
        return Err("the document has too many values".to_owned());
    }
    coracle_json::from_slice(body).map_err(|error| error.to_string())
}

async fn discover(registry: &Arc<Registry>, service: &ApiService, document: &mut Document) -> Result<(), String> {
    let response = get(registry, service, "/apis", AGGREGATED, &document.discovery_etag, REQUEST_TIMEOUT).await?;
    match response.status {
        StatusCode::NOT_MODIFIED => return Ok(()),
        StatusCode::SERVICE_UNAVAILABLE => return Err("service unavailable".to_owned()),
        StatusCode::OK if response.content_type.contains("as=APIGroupDiscoveryList") => {
            let list = parse(&response.body)?;
            document.resources = resources_in_list(&list, &service.group, &service.version);
            document.discovery_etag = response.etag;
            return Ok(());
        }
        _ => {}
    }
    let response = get(registry, service, &service.path(), JSON, "", REQUEST_TIMEOUT).await?;
    if response.status != StatusCode::OK {
        return Err(format!("status {}", response.status));
    }
    document.resources = from_legacy_discovery(&parse(&response.body)?, service);
    document.discovery_etag.clear();
    Ok(())
}

/// Returns the resources of one version in an `APIGroupDiscoveryList`.
fn resources_in_list(list: &Value, group: &str, version: &str) -> Value {
    let items = |value: &Value, field: &str| value.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
    let groups = items(list, "items").into_iter().filter(|item| item.name() == group);
    let mut versions = groups.flat_map(|item| items(&item, "versions"));
    let found = versions.find(|item| item.str_at(&["version"]) == version);
    let mut resources = found.map(|item| items(&item, "resources")).unwrap_or_default();
    for resource in &mut resources {
        fill_kind(resource);
        for sub in resource.get_mut("subresources").and_then(Value::as_array_mut).into_iter().flatten() {
            fill_kind(sub);
        }
    }
    resources.into()
}

/// Adds an empty `responseKind` if it is missing, because old clients fail without one.
fn fill_kind(item: &mut Value) {
    if !item["responseKind"].is_object() {
        item["responseKind"] = json!({"group": "", "version": "", "kind": ""});
    }
}

/// Converts an `APIResourceList` to aggregated discovery format. Source: `convertToDiscoveryAPIResources`.
fn from_legacy_discovery(list: &Value, service: &ApiService) -> Value {
    let all = list.get("resources").and_then(Value::as_array).into_iter().flatten();
    let or = |text: &str, other: &str| if text.is_empty() { other.to_owned() } else { text.to_owned() };
    let kind = |item: &Value| {
        json!({"group": or(item.str_at(&["group"]), &service.group), "version": or(item.str_at(&["version"]), &service.version),
            "kind": item.str_at(&["kind"])})
    };
    let mut found: Vec<Value> = Vec::new();
    let mut indexes: HashMap<&str, usize> = HashMap::new();
    let (inner, outer): (Vec<_>, Vec<_>) = all.partition(|item| item.str_at(&["name"]).contains('/'));
    for entry in outer.into_iter().chain(inner) {
        let name = entry.str_at(&["name"]);
        let verbs = entry.get("verbs").cloned().unwrap_or_else(|| json!([]));
        let scope = if entry.get("namespaced") == Some(&Value::Bool(true)) { "Namespaced" } else { "Cluster" };
        let Some((parent, sub)) = name.split_once('/') else {
            let mut item = json!({"resource": name, "responseKind": kind(entry), "scope": scope,
                "singularResource": entry.str_at(&["singularName"]), "verbs": verbs});
            for field in ["shortNames", "categories"] {
                if let Some(list) = entry.get(field).filter(|list| list.is_array()) {
                    item[field] = list.clone();
                }
            }
            indexes.entry(name).or_insert(found.len());
            found.push(item);
            continue;
        };
        let item = json!({"subresource": sub, "responseKind": kind(entry), "verbs": verbs});
        // Custom metrics servers list only subresources.
        let index = *indexes.entry(parent).or_insert_with(|| {
            let mut parent = json!({"resource": parent, "scope": scope, "singularResource": "", "verbs": null});
            fill_kind(&mut parent);
            found.push(parent);
            found.len() - 1
        });
        let Some(parent) = found.get_mut(index) else { continue };
        match parent.get_mut("subresources").and_then(Value::as_array_mut) {
            Some(list) => list.push(item),
            None => parent["subresources"] = json!([item]),
        }
    }
    found.into()
}

async fn read_swagger(registry: &Arc<Registry>, service: &ApiService, document: &mut Document) -> Result<(), String> {
    let response = get(registry, service, "/openapi/v2", JSON, &document.swagger_etag, DOCUMENT_TIME_MAX).await?;
    match response.status {
        StatusCode::NOT_MODIFIED => Ok(()),
        StatusCode::OK => {
            let whole = parse(&response.body)?;
            document.swagger = Some(Arc::new(swagger::filter_by_prefix(&whole, &format!("{}/", service.path()))));
            document.swagger_etag = response.etag;
            Ok(())
        }
        StatusCode::NOT_FOUND => {
            document.swagger = None;
            document.swagger_etag.clear();
            Ok(())
        }
        other => Err(format!("status {other}")),
    }
}

/// Fetches the URL of the server's OpenAPI v3 document.
async fn v3_url(registry: &Arc<Registry>, service: &ApiService) -> Result<String, String> {
    let response = get(registry, service, "/openapi/v3", JSON, "", REQUEST_TIMEOUT).await?;
    if response.status != StatusCode::OK {
        return Ok(String::new());
    }
    let index = parse(&response.body)?;
    let path = service.path();
    Ok(index.str_at(&["paths", path.trim_start_matches('/'), "serverRelativeURL"]).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_large_discovery_documents() {
        let names = (0..100_000).flat_map(|number| [format!("r{number}"), format!("r{number}/status")]);
        let resources: Vec<Value> = names.map(|name| json!({"name": name})).collect();
        let read = from_legacy_discovery(&json!({"resources": resources}), &ApiService::read(&json!({})));
        assert_eq!(read.as_array().map(Vec::len), Some(100_000));
        assert!(parse(format!("[0{}]", ",0".repeat(VALUES_MAX)).as_bytes()).is_err());
    }

    #[test]
    fn accepts_subresources_before_or_without_their_parent() {
        let list = json!({"resources": [{"name": "pods/load"}, {"name": "a/status"}, {"name": "a", "kind": "A"}]});
        let read = from_legacy_discovery(&list, &ApiService::read(&json!({})));
        let summary = |item: &Value| {
            json!([item["resource"], item["responseKind"]["kind"], item["subresources"][0]["subresource"]])
        };
        assert_eq!(
            read.as_array().into_iter().flatten().map(summary).collect::<Value>(),
            json!([["a", "A", "status"], ["pods", "", "load"]])
        );
    }

    #[test]
    fn converts_legacy_discovery() {
        let list = json!({"resources": [
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get"], "shortNames": ["fl"]},
            {"name": "flunders/status", "singularName": "", "namespaced": true, "kind": "Flunder", "verbs": ["get", "update"]},
            {"name": "fischers", "singularName": "fischer", "namespaced": false, "kind": "Fischer", "verbs": ["list"]},
        ]});
        let spec = json!({"metadata": {"name": "v1.w"}, "spec": {"group": "w", "version": "v1"}});
        assert_eq!(
            from_legacy_discovery(&list, &ApiService::read(&spec)),
            json!([
                {"resource": "flunders", "responseKind": {"group": "w", "version": "v1", "kind": "Flunder"}, "scope": "Namespaced",
                    "singularResource": "flunder", "verbs": ["get"], "shortNames": ["fl"],
                    "subresources": [{"subresource": "status", "responseKind": {"group": "w", "version": "v1", "kind": "Flunder"}, "verbs": ["get", "update"]}]},
                {"resource": "fischers", "responseKind": {"group": "w", "version": "v1", "kind": "Fischer"}, "scope": "Cluster",
                    "singularResource": "fischer", "verbs": ["list"]},
            ])
        );
    }
}
