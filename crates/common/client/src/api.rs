//! Typed and dynamic API calls for a single resource.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Value, names};
use coracle_api_types::{Object, ObjectList};
use http::Method;
use serde::de::Error as _;

use crate::client::build;
use crate::params::{Query, push_escaped};
use crate::{Client, DeleteParams, Error, ListParams, Patch, PatchParams, Result, WatchStream, WriteParams};

const JSON: &str = "application/json";
/// Page size used when listing all objects.
pub(crate) const CHUNK_OBJECTS: u32 = 500;

/// Untyped access to any resource, as JSON values.
#[derive(Clone)]
pub struct DynamicApi {
    client: Client,
    gvr: Gvr,
    /// `None` for cluster scope and for all namespaces.
    namespace: Option<String>,
}

impl DynamicApi {
    /// Cluster-scoped objects, or those of all namespaces.
    #[must_use]
    pub fn all(client: &Client, gvr: &Gvr) -> Self {
        Self { client: client.clone(), gvr: gvr.clone(), namespace: None }
    }

    /// An empty namespace means all namespaces.
    #[must_use]
    pub fn namespaced(client: &Client, gvr: &Gvr, namespace: &str) -> Self {
        let namespace = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
        Self { client: client.clone(), gvr: gvr.clone(), namespace }
    }

    /// Returns the resource that requests go to.
    #[must_use]
    pub fn gvr(&self) -> &Gvr {
        &self.gvr
    }

    /// Returns the client that sends the requests.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Path of the collection, of an object, or of its subresource.
    #[must_use]
    pub fn path(&self, name: &str, subresource: &str) -> String {
        let mut path = self.gvr.root_path();
        if let Some(namespace) = &self.namespace {
            path.push_str("/namespaces/");
            path.push_str(namespace);
        }
        path.push('/');
        path.push_str(&self.gvr.resource);
        if !name.is_empty() {
            path.push('/');
            // Names need escaping: a Role may be named `a?b`.
            push_escaped(&mut path, name);
        }
        if !subresource.is_empty() {
            path.push('/');
            path.push_str(subresource);
        }
        path
    }

    /// Rejects an empty name, which would address the whole collection. Source: `Request.Name` of client-go.
    fn object_path(&self, name: &str, subresource: &str) -> Result<String> {
        if name.is_empty() {
            return Err(Error::Config("resource name may not be empty".to_owned()));
        }
        match names::is_path_segment(name).join(" ") {
            problems if problems.is_empty() => Ok(self.path(name, subresource)),
            problems => Err(Error::Config(format!("invalid resource name {name:?}: [{problems}]"))),
        }
    }

    #[coracle_tasks::boxed]
    async fn call(
        &self,
        method: Method,
        path: &str,
        query: &Query,
        content_type: &str,
        body: Vec<u8>,
    ) -> Result<Bytes> {
        self.client.call(method, &format!("{path}{}", query.as_str()), content_type, body).await
    }

    /// Reads an object as JSON. A missing one is an error for which [`crate::Error::is_not_found`] holds.
    pub async fn get(&self, name: &str) -> Result<Bytes> {
        self.get_subresource(name, "").await
    }

    /// Reads a subresource, such as `scale`. An empty `subresource` reads the object.
    pub async fn get_subresource(&self, name: &str, subresource: &str) -> Result<Bytes> {
        self.call(Method::GET, &self.object_path(name, subresource)?, &Query::default(), "", Vec::new()).await
    }

    /// Fetches a single page.
    pub async fn list_page(&self, params: &ListParams) -> Result<Bytes> {
        self.call(Method::GET, &self.path("", ""), &params.query(), "", Vec::new()).await
    }

    /// Lists all objects page by page and fills in their `kind`.
    #[coracle_tasks::boxed]
    pub async fn list(&self, params: &ListParams) -> Result<Vec<Value>> {
        let mut params = ListParams { limit: CHUNK_OBJECTS, ..params.clone() };
        let mut items = Vec::new();
        loop {
            let mut page: Value = coracle_json::from_slice(&self.list_page(&params).await?)?;
            let found = page.get_mut("items").map(Value::take);
            items.extend(with_kind(found, page.kind(), page.api_version()));
            let token = page.pointer("/metadata/continue").and_then(Value::as_str).unwrap_or_default();
            if token.is_empty() {
                return Ok(items);
            }
            token.clone_into(&mut params.continue_token);
            params.resource_version.clear();
            params.resource_version_match.clear();
        }
    }

    /// Posts an object in JSON, and returns it as the server stored it.
    pub async fn create(&self, object: Vec<u8>, params: &WriteParams) -> Result<Bytes> {
        self.call(Method::POST, &self.path("", ""), &params.query(), JSON, object).await
    }

    /// Posts JSON to a subresource, such as `binding` or `token`, and returns the response.
    pub async fn create_subresource(&self, name: &str, subresource: &str, object: Vec<u8>) -> Result<Bytes> {
        self.call(Method::POST, &self.object_path(name, subresource)?, &Query::default(), JSON, object).await
    }

    /// Replaces an object, or its `subresource` unless that is empty. Returns the result as JSON.
    pub async fn update(&self, name: &str, subresource: &str, object: Vec<u8>, params: &WriteParams) -> Result<Bytes> {
        self.call(Method::PUT, &self.object_path(name, subresource)?, &params.query(), JSON, object).await
    }

    /// Patches an object, or its `subresource` unless that is empty. Returns the result as JSON.
    pub async fn patch(&self, name: &str, subresource: &str, patch: &Patch, params: &PatchParams) -> Result<Bytes> {
        let path = self.object_path(name, subresource)?;
        self.call(Method::PATCH, &path, &params.query(), patch.content_type(), patch.body()).await
    }

    /// Requests a deletion. The response is the object or a `Status`, and finalizers may keep the object for longer.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<Bytes> {
        self.call(Method::DELETE, &self.object_path(name, "")?, &Query::default(), JSON, params.body()).await
    }

    /// Requests the deletion of all objects that `list` selects.
    pub async fn delete_collection(&self, params: &DeleteParams, list: &ListParams) -> Result<Bytes> {
        self.call(Method::DELETE, &self.path("", ""), &list.query(), JSON, params.body()).await
    }

    /// Watches from `params.resource_version`, with bookmarks.
    pub async fn watch(&self, params: &ListParams) -> Result<WatchStream> {
        let mut query = params.query();
        query.add("watch", "true");
        query.add("allowWatchBookmarks", "true");
        let path = format!("{}{}", self.path("", ""), query.as_str());
        let response = self.client.send(build(Method::GET, &path, "", Vec::new())?).await?;
        Ok(WatchStream::new(response.into_body()))
    }
}

/// Returns the items of a list with their `kind` set; items of built-in lists omit it.
fn with_kind(items: Option<Value>, list_kind: &str, api_version: &str) -> Vec<Value> {
    let Some(Value::Array(mut items)) = items else { return Vec::new() };
    let kind = list_kind.strip_suffix("List").unwrap_or(list_kind);
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("kind").or_insert_with(|| kind.into());
        item.entry("apiVersion").or_insert_with(|| api_version.into());
    }
    items
}

/// Typed access to a built-in resource.
pub struct Api<K> {
    dynamic: DynamicApi,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Self { dynamic: self.dynamic.clone(), kind: PhantomData }
    }
}

/// For a type that can hold the objects of several resources.
impl<K> From<DynamicApi> for Api<K> {
    fn from(dynamic: DynamicApi) -> Self {
        Self { dynamic, kind: PhantomData }
    }
}

impl<K: Object> Api<K> {
    /// Cluster-scoped objects, or those of all namespaces.
    #[must_use]
    pub fn all(client: &Client) -> Self {
        Self { dynamic: DynamicApi::all(client, &gvr::<K>()), kind: PhantomData }
    }

    /// An empty namespace means all namespaces.
    #[must_use]
    pub fn namespaced(client: &Client, namespace: &str) -> Self {
        Self { dynamic: DynamicApi::namespaced(client, &gvr::<K>(), namespace), kind: PhantomData }
    }

    /// Returns the untyped API for the same resource.
    #[must_use]
    pub fn dynamic(&self) -> &DynamicApi {
        &self.dynamic
    }

    /// Reads an object from the server. A missing one is an error for which [`crate::Error::is_not_found`] holds.
    pub async fn get(&self, name: &str) -> Result<K> {
        Ok(K::from_slice(&self.dynamic.get(name).await?)?)
    }

    /// `None` when there is no such object.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        match self.get(name).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fetches a single page.
    pub async fn list_page(&self, params: &ListParams) -> Result<ObjectList<K>> {
        Ok(ObjectList::from_slice(&self.dynamic.list_page(params).await?)?)
    }

    /// Lists all objects page by page; the resource version is that of the first page. Fails if any object cannot be
    /// decoded.
    pub async fn list(&self, params: &ListParams) -> Result<ObjectList<K>> {
        let mut params = ListParams { limit: CHUNK_OBJECTS, ..params.clone() };
        let mut list = self.list_page(&params).await?;
        params.resource_version.clear();
        params.resource_version_match.clear();
        while !list.continue_token.is_empty() {
            params.continue_token = std::mem::take(&mut list.continue_token);
            let mut page = self.list_page(&params).await?;
            list.items.append(&mut page.items);
            list.undecoded.append(&mut page.undecoded);
            list.continue_token = page.continue_token;
        }
        match list.undecoded.first() {
            Some(undecodable) => Err(coracle_json::Error::custom(&undecodable.error).into()),
            None => Ok(list),
        }
    }

    /// Creates an object and returns it as stored, with its defaults, UID and resource version.
    pub async fn create(&self, object: &K) -> Result<K> {
        self.create_with(object, &WriteParams::default()).await
    }

    /// Like [`Self::create`], with options such as a dry run.
    pub async fn create_with(&self, object: &K, params: &WriteParams) -> Result<K> {
        Ok(K::from_slice(&self.dynamic.create(object.to_vec(), params).await?)?)
    }

    /// Replaces an object. Fails with a conflict if its resource version is set and outdated.
    pub async fn update(&self, object: &K) -> Result<K> {
        self.put(object, "").await
    }

    /// Like [`Self::update`], through the `status` subresource.
    pub async fn update_status(&self, object: &K) -> Result<K> {
        self.put(object, "status").await
    }

    async fn put(&self, object: &K, subresource: &str) -> Result<K> {
        let params = WriteParams::default();
        Ok(K::from_slice(&self.dynamic.update(object.name(), subresource, object.to_vec(), &params).await?)?)
    }

    /// Patches an object and returns the result.
    pub async fn patch(&self, name: &str, patch: &Patch, params: &PatchParams) -> Result<K> {
        Ok(K::from_slice(&self.dynamic.patch(name, "", patch, params).await?)?)
    }

    /// Like [`Self::patch`], through the `status` subresource.
    pub async fn patch_status(&self, name: &str, patch: &Patch, params: &PatchParams) -> Result<K> {
        Ok(K::from_slice(&self.dynamic.patch(name, "status", patch, params).await?)?)
    }

    /// Also succeeds if finalizers or a grace period delay the removal.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<()> {
        self.dynamic.delete(name, params).await.map(drop)
    }

    /// Requests the deletion of all objects that `list` selects. Finalizers may keep them for longer.
    pub async fn delete_collection(&self, params: &DeleteParams, list: &ListParams) -> Result<()> {
        self.dynamic.delete_collection(params, list).await.map(drop)
    }
}

fn gvr<K: Object>() -> Gvr {
    Gvr::new(K::GROUP, K::VERSION, K::PLURAL)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{Request, Response};

    use super::*;
    use crate::{Body, Transport, TransportError};

    struct Unused;

    #[async_trait::async_trait]
    impl Transport for Unused {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            panic!("{} {} is sent", request.method(), request.uri())
        }
    }

    #[tokio::test]
    async fn rejects_names_that_are_not_path_segments() {
        let client = Client::new(Arc::new(Unused), "test");
        let pods = DynamicApi::namespaced(&client, &Gvr::new("", "v1", "pods"), "default");
        for name in ["", ".", "..", "a/b", "a%2Fb"] {
            assert!(pods.delete(name, &DeleteParams::default()).await.is_err(), "{name:?}");
            assert!(pods.get(name).await.is_err(), "{name:?}");
        }
    }

    #[test]
    fn escapes_names() {
        let client = Client::new(Arc::new(Unused), "test");
        let roles = DynamicApi::namespaced(&client, &Gvr::new("", "v1", "roles"), "x");
        assert_eq!(roles.path("system:a", ""), "/api/v1/namespaces/x/roles/system:a");
        assert_eq!(roles.path("a?b#c d", "status"), "/api/v1/namespaces/x/roles/a%3Fb%23c%20d/status");
    }
}
