//! Discovery of groups, versions and resources, in legacy and aggregated (KEP-3352) formats.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use base64::Engine;
use bytes::Bytes;
use coracle_api_meta::{Gate, Status, Value};
use coracle_json::json;
use http::StatusCode;

use super::documents;
use crate::aggregation::{self, Group, Source};
use crate::http::Ctx;
use crate::http::peer_proxy::{self, Extra};
use crate::identity::sha256;
use crate::request::negotiate::{Encoding, accept_text, media_types};
use crate::request::{Reply, reply};
use crate::storage::api_services::Services;
use crate::storage::resources::{Resource, Resources, Subresource};

/// Returns whether the group is served, locally or by an aggregated server.
pub(super) fn is_known(ctx: &Ctx, group: &str) -> bool {
    aggregation::groups(&ctx.registry).iter().any(|served| served.name == group && !group.is_empty())
}

/// Responds with a document in the negotiated encoding. Tables are not offered.
fn respond(ctx: &Ctx, document: &Value) -> Result<Reply, Status> {
    let accept = ctx.accept_without_table()?;
    if accept.encoding == Encoding::Yaml {
        return reply::encoded(StatusCode::OK, &accept, document.to_string().into());
    }
    reply::json_for(accept.pretty, document)
}

fn aggregated_version(ctx: &Ctx) -> Option<&'static str> {
    media_types(accept_text(&ctx.headers)).iter().find_map(|media| {
        let is_discovery =
            media.parameter("as") == "APIGroupDiscoveryList" && media.parameter("g") == "apidiscovery.k8s.io";
        match media.parameter("v") {
            "v2" if is_discovery => Some("v2"),
            "v2beta1" if is_discovery => Some("v2beta1"),
            _ => None,
        }
    })
}

/// Cached aggregated discovery documents, by format version and whether they describe the core group.
#[derive(Default)]
pub(super) struct ListCache(Mutex<HashMap<(&'static str, bool), (Inputs, Arc<List>)>>);

struct List {
    body: Bytes,
    tag: String,
}

impl List {
    fn of(body: String) -> Arc<Self> {
        let tag = documents::etag_of(&sha256(body.as_bytes()));
        Arc::new(Self { body: body.into(), tag })
    }
}

/// What a document was built from: resources, APIServices and the generation of the aggregated servers' documents.
struct Inputs(Weak<Resources>, Weak<Services>, u64);

impl Inputs {
    fn is(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) && self.1.ptr_eq(&other.1) && self.2 == other.2
    }
}

impl ListCache {
    pub(super) fn drop_outdated(&self) {
        coracle_tasks::locked(&self.0)
            .retain(|_, (inputs, _)| inputs.0.strong_count() > 0 && inputs.1.strong_count() > 0);
    }

    fn get(&self, key: (&'static str, bool), inputs: Inputs, make: impl FnOnce() -> String) -> Arc<List> {
        let cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached =
            cache().get(&key).filter(|(cached_inputs, _)| cached_inputs.is(&inputs)).map(|(_, list)| Arc::clone(list));
        cached.unwrap_or_else(|| {
            let list = List::of(make());
            cache().insert(key, (inputs, Arc::clone(&list)));
            list
        })
    }
}

fn list(ctx: &Ctx, resources: &Resources, version: &str, core: bool, extras: &[Extra]) -> String {
    let groups = aggregation::groups(&ctx.registry);
    let mut items: Vec<Value> = groups
        .iter()
        .filter(|group| group.name.is_empty() == core)
        .map(|group| {
            let versions: Vec<Value> = group
                .versions
                .iter()
                .map(|(version, source)| version_discovery(ctx, resources, &group.name, version, source))
                .collect();
            let metadata = if core { json!({}) } else { json!({"name": group.name}) };
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    peer_proxy::merge(&mut items, extras);
    let list = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{version}"), "metadata": {}, "items": items,
    });
    list.to_string()
}

fn aggregated(ctx: &Ctx, version: &'static str, core: bool, extras: &[Extra]) -> Result<Reply, Status> {
    let server = &ctx.server;
    let resources = server.storage.resources();
    let services = server.storage.api_services();
    let inputs = Inputs(Arc::downgrade(&resources), Arc::downgrade(&services), server.remote_documents.generation());
    let make = || list(ctx, &resources, version, core, extras);
    let list =
        if extras.is_empty() { server.documents.lists.get((version, core), inputs, make) } else { List::of(make()) };
    let content_type = if version == "v2" {
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    } else {
        "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
    };
    let mut reply = if documents::matches_etag(ctx, &list.tag) {
        documents::not_modified(&list.tag)
    } else {
        let body = if ctx.is_pretty() { reply::indent(&list.body)? } else { list.body.clone() };
        let mut reply = reply::bytes(StatusCode::OK, content_type, body);
        documents::set_etag(&mut reply, &list.tag);
        reply
    };
    reply.headers_mut().insert(http::header::VARY, http::HeaderValue::from_static("Accept"));
    reply.headers_mut().insert(http::header::CACHE_CONTROL, http::HeaderValue::from_static("public"));
    Ok(reply)
}

fn version_discovery(ctx: &Ctx, resources: &Resources, group: &str, version: &str, source: &Source) -> Value {
    let Source::Remote(service) = source else {
        let served = resources.all().iter().filter(|resource| resource.group == group && resource.version == version);
        let list: Vec<Value> = served.map(|resource| discovery_entry(resource)).collect();
        return json!({"version": version, "resources": list, "freshness": "Current"});
    };
    let cached = ctx.server.remote_documents.of(&service.name);
    let (list, stale) = cached.map_or((Value::Null, true), |cached| (cached.resources.clone(), cached.stale));
    let mut value = json!({"version": version});
    if list.as_array().is_some_and(|list| !list.is_empty()) {
        value["resources"] = list;
    }
    value["freshness"] = if stale { "Stale" } else { "Current" }.into();
    value
}

/// Returns a `responseKind`. For built-in kinds, group and version are empty if they equal the resource's.
fn kind_of(resource: &Resource, kind: &str, kind_group_version: &str) -> Value {
    let (group, version) = match kind_group_version {
        "" if resource.custom.is_some() => (resource.group.as_str(), resource.version.as_str()),
        "" => ("", ""),
        other => other.split_once('/').unwrap_or(("", other)),
    };
    json!({"group": group, "version": version, "kind": kind})
}

/// Returns the hash by which clients detect a change of storage version. Source: `discovery.StorageVersionHash`.
fn storage_version_hash(resource: &Resource) -> Option<String> {
    if !resource.stored {
        return None;
    }
    let stored = &resource.storage;
    let digest = sha256(format!("{}/{}/{}", stored.group, stored.version, stored.kind));
    Some(base64::engine::general_purpose::STANDARD.encode(digest.get(..8)?))
}

fn discovery_entry(resource: &Resource) -> Value {
    let mut item = json!({
        "resource": resource.plural, "responseKind": kind_of(resource, &resource.kind, ""),
        "scope": if resource.namespaced { "Namespaced" } else { "Cluster" }, "singularResource": resource.singular, "verbs": resource.verbs,
    });
    if !resource.short_names.is_empty() {
        item["shortNames"] = json!(resource.short_names);
    }
    if !resource.categories.is_empty() {
        item["categories"] = json!(resource.categories);
    }
    if !resource.subresources.is_empty() {
        let subresources = resource.subresources.iter().map(|sub| {
            json!({"subresource": sub.name, "responseKind": kind_of(resource, &sub.kind, &sub.kind_group_version), "verbs": sub.verbs})
        });
        item["subresources"] = subresources.collect();
    }
    item
}

pub(super) fn core(ctx: &Ctx) -> Result<Reply, Status> {
    if let Some(version) = aggregated_version(ctx) {
        return aggregated(ctx, version, true, &[]);
    }
    let address = ctx.registry.addresses.advertised().to_string();
    let document = json!({
        "kind": "APIVersions", "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}],
    });
    respond(ctx, &document)
}

pub(super) async fn all(ctx: &Ctx) -> Result<Reply, Status> {
    if let Some(version) = aggregated_version(ctx) {
        let is_local =
            media_types(accept_text(&ctx.headers)).iter().any(|media| media.parameter("profile") == "nopeer");
        let extras = if is_local { Arc::default() } else { peer_proxy::extras(&ctx.server).await };
        return aggregated(ctx, version, false, &extras);
    }
    let groups: Vec<Value> =
        aggregation::groups(&ctx.registry).iter().filter(|group| !group.name.is_empty()).map(api_group).collect();
    respond(ctx, &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
}

fn api_group(group: &Group) -> Value {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|(version, _)| json!({"groupVersion": format!("{}/{version}", group.name), "version": version}))
        .collect();
    json!({"name": group.name, "versions": versions, "preferredVersion": versions.first()})
}

pub(super) fn group(ctx: &Ctx, name: &str) -> Result<Reply, Status> {
    let groups = aggregation::groups(&ctx.registry);
    let group = groups.iter().find(|group| group.name == name && !name.is_empty()).ok_or_else(Status::no_such_path)?;
    let mut value = json!({"kind": "APIGroup", "apiVersion": "v1"});
    if let (Some(fields), Value::Object(more)) = (value.as_object_mut(), api_group(group)) {
        fields.extend(more);
    }
    respond(ctx, &value)
}

pub(super) fn resources(ctx: &Ctx, group: &str, version: &str) -> Result<Reply, Status> {
    let resources = ctx.server.storage.resources();
    let mut list = Vec::new();
    for resource in resources.all().iter().filter(|resource| resource.group == group && resource.version == version) {
        list.push(api_resource(resource));
        list.extend(resource.subresources.iter().map(|sub| api_subresource(resource, sub)));
    }
    if list.is_empty() {
        return Err(Status::no_such_path());
    }
    let group_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    let mut value = json!({"kind": "APIResourceList", "groupVersion": group_version, "resources": list});
    if !group.is_empty() {
        value["apiVersion"] = "v1".into();
    }
    respond(ctx, &value)
}

fn api_resource(resource: &Resource) -> Value {
    let mut item = json!({
        "name": resource.plural, "singularName": resource.singular, "namespaced": resource.namespaced, "kind": resource.kind, "verbs": resource.verbs,
    });
    if !resource.short_names.is_empty() {
        item["shortNames"] = json!(resource.short_names);
    }
    if !resource.categories.is_empty() {
        item["categories"] = json!(resource.categories);
    }
    if let Some(hash) = storage_version_hash(resource) {
        item["storageVersionHash"] = hash.into();
    }
    item
}

fn api_subresource(resource: &Resource, sub: &Subresource) -> Value {
    let mut item = json!({
        "name": format!("{}/{}", resource.plural, sub.name), "singularName": "", "namespaced": resource.namespaced, "kind": sub.kind,
        "verbs": sub.verbs,
    });
    if !sub.kind_group_version.is_empty() {
        let (group, version) = sub.kind_group_version.split_once('/').unwrap_or(("", &sub.kind_group_version));
        item["group"] = group.into();
        item["version"] = version.into();
    }
    item
}

/// Returns the paths listed at `/`.
pub(super) fn paths(ctx: &Ctx) -> Vec<String> {
    let mut paths = vec![
        "/.well-known/openid-configuration".to_owned(),
        "/api".to_owned(),
        "/api/v1".to_owned(),
        "/apis".to_owned(),
    ];
    for group in aggregation::groups(&ctx.registry).iter().filter(|group| !group.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(group.versions.iter().map(|(version, _)| format!("/apis/{}/{version}", group.name)));
    }
    let rest = [
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ];
    paths.extend(rest.map(str::to_owned));
    let gated = [("/flagz", Gate::ComponentFlagz), ("/statusz", Gate::ComponentStatusz)];
    paths.extend(
        gated.into_iter().filter(|(_, gate)| ctx.server.storage.version().has(*gate)).map(|(path, _)| path.to_owned()),
    );
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuilds_lists_only_when_inputs_change() {
        let lists = ListCache::default();
        let resources = Arc::default();
        let services = Arc::default();
        let cached_body = |resources: &Arc<Resources>, generation: u64, body: &str| {
            let inputs = Inputs(Arc::downgrade(resources), Arc::downgrade(&services), generation);
            lists.get(("v2", true), inputs, || body.to_owned()).body.clone()
        };
        let bodies = [
            cached_body(&resources, 1, "a"),
            cached_body(&resources, 1, "b"),
            cached_body(&resources, 2, "c"),
            cached_body(&Arc::default(), 2, "d"),
        ];
        assert_eq!(bodies, ["a", "a", "c", "d"]);
    }
}
