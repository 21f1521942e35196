//! Reads a peer's aggregated discovery, and adds to ours what only peers have.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{UserInfo, Value};
use coracle_client::full_body;
use coracle_json::json;
use http::{Request, header};
use http_body_util::{BodyExt as _, Limited};

use crate::aggregation;
use crate::config::runtime_config::version_rank;
use crate::http::server::Server;

const ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer";
const DOCUMENT_BYTES_MAX: usize = 16 << 20;
const FETCH_TIME_MAX: Duration = Duration::from_secs(3);

/// A built-in resource that a peer has and this server lacks.
#[derive(Clone)]
pub(crate) struct Extra {
    pub(super) peer: SocketAddr,
    group: String,
    version: String,
    /// Its APIResourceDiscovery.
    entry: Value,
}

impl Extra {
    /// Returns the group, version and resource.
    pub(super) fn path(&self) -> (&str, &str, &str) {
        (&self.group, &self.version, self.entry.str_at(&["resource"]))
    }
}

/// Adds the extras to the items of an APIGroupDiscoveryList.
pub(crate) fn merge(groups: &mut Vec<Value>, extras: &[Extra]) {
    for extra in extras {
        let group =
            find_or_add(groups, &["metadata", "name"], json!({"metadata": {"name": extra.group}, "versions": []}));
        let Some(versions) = group["versions"].as_array_mut() else { continue };

        let version = json!({"version": extra.version, "resources": [], "freshness": "Current"});
        if let Some(resources) = find_or_add(versions, &["version"], version)["resources"].as_array_mut() {
            find_or_add(resources, &["resource"], extra.entry.clone());
        }
        versions.sort_by_key(|version| Reverse(version_rank(version.str_at(&["version"]))));
    }
}

pub(super) async fn fetch(server: &Server, peer: SocketAddr) -> Result<Vec<Extra>, String> {
    let list = tokio::time::timeout(FETCH_TIME_MAX, get(server, peer)).await.map_err(|error| error.to_string())??;
    let resources = server.storage.resources();
    let services = server.storage.api_services();

    let mut extras = Vec::new();
    for item in list["items"].items() {
        let group = item.name();
        for served in item["versions"].items() {
            let version = served.str_at(&["version"]);
            for entry in served["resources"].items() {
                // All servers have the same CRDs and APIServices. Only a custom resource repeats its group here.
                let is_built_in =
                    entry.str_at(&["responseKind", "group"]).is_empty() && services.remote(group, version).is_none();
                if is_built_in && resources.find(group, version, entry.str_at(&["resource"])).is_none() {
                    extras.push(Extra {
                        peer,
                        group: group.to_owned(),
                        version: version.to_owned(),
                        entry: entry.clone(),
                    });
                }
            }
        }
    }
    Ok(extras)
}

async fn get(server: &Server, peer: SocketAddr) -> Result<Value, String> {
    let to = super::destination(server, peer);
    let request = Request::get(format!("https://{}/apis", to.authority())).header(header::ACCEPT, ACCEPT);
    let mut request = request.body(full_body("")).map_err(|error| error.to_string())?;
    // The group is exempt from flow control. Otherwise two busy servers could wait for each other.
    aggregation::set_user(request.headers_mut(), &UserInfo::authenticated("system:apiserver", &["system:masters"]))?;

    let response = server.storage.outgoing.send(&to, request).await?;
    if !response.status().is_success() {
        return Err(format!("the response was {}", response.status()));
    }
    let body = Limited::new(response.into_body(), DOCUMENT_BYTES_MAX).collect().await;
    coracle_json::from_slice(&body.map_err(|error| error.to_string())?.to_bytes()).map_err(|error| error.to_string())
}

/// Returns the item that agrees with `new` at the path `key`.
fn find_or_add<'a>(items: &'a mut Vec<Value>, key: &[&str], new: Value) -> &'a mut Value {
    let position = items.iter().position(|item| item.str_at(key) == new.str_at(key)).unwrap_or(items.len());
    if position == items.len() {
        items.push(new);
    }
    &mut items[position]
}
