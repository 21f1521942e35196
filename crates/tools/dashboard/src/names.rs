//! Lists the names of objects of all kinds, for the search.

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_client::{Client, DynamicApi};
use coracle_json::{Value, json};
use coracle_kubectl::{Discovery, Resource};

const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
/// Of each resource.
const NAMES_MAX: usize = 2000;
const PARALLEL_MAX: usize = 8;

/// Returns the objects of the namespace in `query` or of all, and the resources that were not listed completely.
pub(crate) async fn list(client: &Client, query: &str) -> Result<Value> {
    let namespace = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "namespace").unwrap_or_default().1;
    let discovery = Discovery::load(client).await?;
    let mut resources = discovery.preferred();
    resources.retain(|resource| resource.kind != "Event" && resource.verbs.iter().any(|verb| verb == "watch"));

    let mut objects = Vec::new();
    let mut incomplete = Vec::new();
    for batch in resources.chunks(PARALLEL_MAX) {
        let requests: Vec<_> = batch.iter().map(|resource| first_page(client, resource, &namespace)).collect();
        for (resource, page) in batch.iter().zip(futures::future::join_all(requests).await) {
            let key = format!("{}.{}", resource.gvr.resource, resource.gvr.group).trim_end_matches('.').to_owned();
            let named = |it: &Value| json!({"resource": &key, "namespace": it.namespace(), "name": it.name()});
            objects.extend(page.iter().flat_map(|page| page["items"].items()).map(named));
            if !page.is_ok_and(|page| page.str_at(&["metadata", "continue"]).is_empty()) {
                incomplete.push(key);
            }
        }
    }
    Ok(json!({"objects": objects, "incomplete": incomplete}))
}

async fn first_page(client: &Client, resource: &Resource, namespace: &str) -> Result<Value> {
    let api =
        if namespace.is_empty() { DynamicApi::all(client, &resource.gvr) } else { resource.api(client, namespace) };
    let request = http::Request::get(format!("{}?limit={NAMES_MAX}", api.path("", ""))).header("accept", METADATA);
    Ok(coracle_json::from_slice(&client.request(request.body(bytes::Bytes::new())?).await?)?)
}
