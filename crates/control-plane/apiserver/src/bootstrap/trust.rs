//! The ConfigMap by which aggregated servers know whom to believe.
//! Source: `pkg/controlplane/controller/clusterauthenticationtrust`.

use coracle_api_meta::{Status, Value};
use coracle_json::json;
use coracle_pki::unexpired_bundle;

use super::{ensure, options, target_of};
use crate::config::{Config, FRONT_PROXY_NAME, RequestHeader};
use crate::http::Ctx;
use crate::registry::resources::item_name_of;
use crate::registry::{storage, update};
use crate::time;

const CLIENTS: &str = "client-ca-file";
const PROXIES: &str = "requestheader-client-ca-file";

/// Brings the map up to date. What others wrote into it stays, but for authorities that expired.
pub(super) async fn keep(ctx: &Ctx) -> Result<(), Status> {
    let config = &ctx.server.config;
    let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"}});
    let target = target_of(&ctx.server, &map)?;
    let Some(entry) = ctx.server.store.local_get(&storage::key(&target.resource, &item_name_of(&map))) else {
        map["data"] = combined(config, &Value::Null);
        return ensure(ctx, map).await;
    };
    let known = storage::object(&target.resource, &entry)?;
    if known["data"] == combined(config, &known["data"]) {
        return Ok(());
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        next["data"] = combined(config, &current["data"]);
        Ok(next)
    };
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// What is `known`, with whom this server believes, and with the server itself, which is a proxy to others.
fn combined(config: &Config, known: &Value) -> Value {
    let theirs = config.access.request_header.as_ref();
    // No names stand for all names.
    let any = theirs.is_some_and(|proxy| proxy.allowed_names.is_empty());
    let names = if any { Vec::new() } else { vec![FRONT_PROXY_NAME.to_owned()] };
    let own = config.front_proxy.as_ref().map(|proxy| RequestHeader::new(proxy.ca_pem.clone(), names));
    let proxies: Vec<&RequestHeader> = own.iter().chain(theirs).collect();

    let (text, now) = (|key: &str| known[key].as_str().unwrap_or_default(), time::now());
    let mut data = json!({});
    let clients = unexpired_bundle(&[text(CLIENTS), &config.client_ca_pem], now);
    if !clients.is_empty() {
        data[CLIENTS] = clients.into();
    }
    let mut authorities = vec![text(PROXIES)];
    authorities.extend(proxies.iter().map(|proxy| proxy.client_ca_pem.as_str()));
    let authorities = unexpired_bundle(&authorities, now);
    if authorities.is_empty() {
        return data;
    }
    data[PROXIES] = authorities.into();
    let lists: [(&str, fn(&RequestHeader) -> &Vec<String>); 5] = [
        ("requestheader-allowed-names", |proxy| &proxy.allowed_names),
        ("requestheader-username-headers", |proxy| &proxy.username_headers),
        ("requestheader-uid-headers", |proxy| &proxy.uid_headers),
        ("requestheader-group-headers", |proxy| &proxy.group_headers),
        ("requestheader-extra-headers-prefix", |proxy| &proxy.extra_header_prefixes),
    ];
    for (key, list) in lists {
        let mut all: Vec<String> = coracle_json::from_str(text(key)).unwrap_or_default();
        for value in proxies.iter().flat_map(|proxy| list(proxy)) {
            if !all.contains(value) {
                all.push(value.clone());
            }
        }
        data[key] = json!(all).to_string().into();
    }
    data
}
