//! Groups, versions and resources, in the old form and aggregated (KEP-3352).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use base64::Engine;
use bytes::Bytes;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use http::StatusCode;
use sha2::{Digest, Sha256};

use super::documents;
use crate::aggregation::{self, Group, Services, Source};
use crate::http::negotiate::{Accept, Encoding, accept_text, media_types};
use crate::http::{Ctx, Reply, reply};
use crate::registry::resources::{Resource, Resources, Subresource};

/// Whether anything answers for the group.
pub(super) fn is_known(ctx: &Ctx, group: &str) -> bool {
    aggregation::groups(&ctx.server).iter().any(|known| known.name == group && !group.is_empty())
}

/// A document in the encoding that the client reads; there is no form but the document itself.
fn answer(ctx: &Ctx, document: &Value) -> Result<Reply, Status> {
    let accept = Accept::read_without_table(&ctx.headers, false)?;
    if accept.encoding == Encoding::Yaml {
        return reply::encoded(StatusCode::OK, &accept, document.to_string().into());
    }
    Ok(reply::json(document))
}

fn aggregated_version(ctx: &Ctx) -> Option<&'static str> {
    media_types(accept_text(&ctx.headers)).iter().find_map(|media| {
        let wanted = media.parameter("as") == "APIGroupDiscoveryList" && media.parameter("g") == "apidiscovery.k8s.io";
        match media.parameter("v") {
            "v2" if wanted => Some("v2"),
            "v2beta1" if wanted => Some("v2beta1"),
            _ => None,
        }
    })
}

/// Aggregated discovery as it was last made, by its version and whether it is about the core group.
#[derive(Default)]
pub(super) struct Lists(Mutex<HashMap<(&'static str, bool), (Basis, Arc<List>)>>);

struct List {
    body: Bytes,
    tag: String,
}

/// What such a document is made from: resources, APIServices, and what aggregated servers said at this generation.
struct Basis(Weak<Resources>, Weak<Services>, u64);

impl Basis {
    fn is(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) && self.1.ptr_eq(&other.1) && self.2 == other.2
    }
}

impl Lists {
    fn get(&self, of: (&'static str, bool), basis: Basis, make: impl FnOnce() -> String) -> Arc<List> {
        let kept = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = kept().get(&of).filter(|(made_from, _)| made_from.is(&basis)).map(|(_, list)| Arc::clone(list));
        known.unwrap_or_else(|| {
            let body = make();
            let tag = documents::tag_of(&Sha256::digest(body.as_bytes()));
            let list = Arc::new(List { body: body.into(), tag });
            kept().insert(of, (basis, Arc::clone(&list)));
            list
        })
    }
}

fn list(ctx: &Ctx, resources: &Resources, version: &str, core: bool) -> String {
    let groups = aggregation::groups(&ctx.server);
    let items: Vec<Value> = groups
        .iter()
        .filter(|group| group.name.is_empty() == core)
        .map(|group| {
            let versions: Vec<Value> = group
                .versions
                .iter()
                .map(|(version, source)| of_version(ctx, resources, &group.name, version, source))
                .collect();
            let metadata = if core { json!({}) } else { json!({"name": group.name}) };
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    let list = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{version}"), "metadata": {}, "items": items,
    });
    list.to_string()
}

fn aggregated(ctx: &Ctx, version: &'static str, core: bool) -> Reply {
    let server = &ctx.server;
    let (resources, services) = (server.resources(), server.aggregation.services(&*server.store));
    let basis = Basis(Arc::downgrade(&resources), Arc::downgrade(&services), server.aggregation.remote.generation());
    let list = server.documents.lists.get((version, core), basis, || list(ctx, &resources, version, core));
    let content_type = if version == "v2" {
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    } else {
        "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
    };
    let mut reply = if documents::is_known(ctx, &list.tag) {
        documents::unchanged(&list.tag)
    } else {
        let mut reply = reply::bytes(StatusCode::OK, content_type, list.body.clone());
        documents::tag(&mut reply, &list.tag);
        reply
    };
    reply.headers_mut().insert(http::header::VARY, http::HeaderValue::from_static("Accept"));
    reply.headers_mut().insert(http::header::CACHE_CONTROL, http::HeaderValue::from_static("public"));
    reply
}

fn of_version(ctx: &Ctx, resources: &Resources, group: &str, version: &str, source: &Source) -> Value {
    let Source::Remote(service) = source else {
        let rows = resources.all().iter().filter(|row| row.group == group && row.version == version);
        let list: Vec<Value> = rows.map(|row| discovered(row)).collect();
        return json!({"version": version, "resources": list, "freshness": "Current"});
    };
    let known = ctx.server.aggregation.remote.of(&service.name);
    let (list, stale) = known.map_or((Value::Null, true), |known| (known.resources.clone(), known.stale));
    let mut value = json!({"version": version});
    if list.as_array().is_some_and(|list| !list.is_empty()) {
        value["resources"] = list;
    }
    value["freshness"] = if stale { "Stale" } else { "Current" }.into();
    value
}

/// Group and version are left empty where they are those of the resource.
fn kind_of(row: &Resource, kind: &str, kind_group_version: &str) -> Value {
    let (group, version) = match kind_group_version {
        "" if row.custom.is_some() => (row.group.as_str(), row.version.as_str()),
        "" => ("", ""),
        other => other.split_once('/').unwrap_or(("", other)),
    };
    json!({"group": group, "version": version, "kind": kind})
}

/// Tells clients when the form changes in which objects are stored. Source: `discovery.StorageVersionHash`.
fn storage_version_hash(row: &Resource) -> Option<String> {
    if !row.stored {
        return None;
    }
    let stored = &row.storage;
    let digest = Sha256::digest(format!("{}/{}/{}", stored.group, stored.version, stored.kind));
    Some(base64::engine::general_purpose::STANDARD.encode(digest.get(..8)?))
}

fn discovered(row: &Resource) -> Value {
    let mut item = json!({
        "resource": row.plural, "responseKind": kind_of(row, &row.kind, ""),
        "scope": if row.namespaced { "Namespaced" } else { "Cluster" }, "singularResource": row.singular, "verbs": row.verbs,
    });
    if !row.short_names.is_empty() {
        item["shortNames"] = json!(row.short_names);
    }
    if !row.categories.is_empty() {
        item["categories"] = json!(row.categories);
    }
    if !row.subresources.is_empty() {
        let subresources = row.subresources.iter().map(|sub| {
            json!({"subresource": sub.name, "responseKind": kind_of(row, &sub.kind, &sub.kind_group_version), "verbs": sub.verbs})
        });
        item["subresources"] = subresources.collect();
    }
    item
}

pub(super) fn core(ctx: &Ctx) -> Result<Reply, Status> {
    if let Some(version) = aggregated_version(ctx) {
        return Ok(aggregated(ctx, version, true));
    }
    let address = ctx.server.addresses.advertised().to_string();
    let document = json!({
        "kind": "APIVersions", "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}],
    });
    answer(ctx, &document)
}

pub(super) fn all(ctx: &Ctx) -> Result<Reply, Status> {
    if let Some(version) = aggregated_version(ctx) {
        return Ok(aggregated(ctx, version, false));
    }
    let groups: Vec<Value> =
        aggregation::groups(&ctx.server).iter().filter(|group| !group.name.is_empty()).map(described).collect();
    answer(ctx, &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
}

fn described(group: &Group) -> Value {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|(version, _)| json!({"groupVersion": format!("{}/{version}", group.name), "version": version}))
        .collect();
    json!({"name": group.name, "versions": versions, "preferredVersion": versions.first()})
}

pub(super) fn one(ctx: &Ctx, name: &str) -> Result<Reply, Status> {
    let groups = aggregation::groups(&ctx.server);
    let group = groups.iter().find(|group| group.name == name && !name.is_empty()).ok_or_else(Status::no_such_path)?;
    let mut value = json!({"kind": "APIGroup", "apiVersion": "v1"});
    if let (Some(fields), Value::Object(more)) = (value.as_object_mut(), described(group)) {
        fields.extend(more);
    }
    answer(ctx, &value)
}

pub(super) fn resources(ctx: &Ctx, group: &str, version: &str) -> Result<Reply, Status> {
    let resources = ctx.server.resources();
    let mut list = Vec::new();
    for row in resources.all().iter().filter(|row| row.group == group && row.version == version) {
        list.push(listed(row));
        list.extend(row.subresources.iter().map(|sub| listed_subresource(row, sub)));
    }
    if list.is_empty() {
        return Err(Status::no_such_path());
    }
    let group_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    let mut value = json!({"kind": "APIResourceList", "groupVersion": group_version, "resources": list});
    if !group.is_empty() {
        value["apiVersion"] = "v1".into();
    }
    answer(ctx, &value)
}

fn listed(row: &Resource) -> Value {
    let mut item = json!({
        "name": row.plural, "singularName": row.singular, "namespaced": row.namespaced, "kind": row.kind, "verbs": row.verbs,
    });
    if !row.short_names.is_empty() {
        item["shortNames"] = json!(row.short_names);
    }
    if !row.categories.is_empty() {
        item["categories"] = json!(row.categories);
    }
    if let Some(hash) = storage_version_hash(row) {
        item["storageVersionHash"] = hash.into();
    }
    item
}

fn listed_subresource(row: &Resource, sub: &Subresource) -> Value {
    let mut item = json!({
        "name": format!("{}/{}", row.plural, sub.name), "singularName": "", "namespaced": row.namespaced, "kind": sub.kind,
        "verbs": sub.verbs,
    });
    if !sub.kind_group_version.is_empty() {
        let (group, version) = sub.kind_group_version.split_once('/').unwrap_or(("", &sub.kind_group_version));
        item["group"] = group.into();
        item["version"] = version.into();
    }
    item
}

/// What `/` lists.
pub(super) fn paths(ctx: &Ctx) -> Vec<String> {
    let mut paths = vec![
        "/.well-known/openid-configuration".to_owned(),
        "/api".to_owned(),
        "/api/v1".to_owned(),
        "/apis".to_owned(),
    ];
    for group in aggregation::groups(&ctx.server).iter().filter(|group| !group.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(group.versions.iter().map(|(version, _)| format!("/apis/{}/{version}", group.name)));
    }
    let rest = [
        "/flagz",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/statusz",
        "/version",
    ];
    paths.extend(rest.map(str::to_owned));
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_made_again_only_when_something_changed() {
        let (lists, resources, services) = (Lists::default(), Arc::default(), Arc::default());
        let made = |resources: &Arc<Resources>, generation: u64, body: &str| {
            let basis = Basis(Arc::downgrade(resources), Arc::downgrade(&services), generation);
            lists.get(("v2", true), basis, || body.to_owned()).body.clone()
        };
        let bodies = [
            made(&resources, 1, "a"),
            made(&resources, 1, "b"),
            made(&resources, 2, "c"),
            made(&Arc::default(), 2, "d"),
        ];
        assert_eq!(bodies, ["a", "a", "c", "d"]);
    }
}
