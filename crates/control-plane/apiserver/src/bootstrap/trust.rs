//! The `extension-apiserver-authentication` ConfigMap, from which aggregated servers learn how to authenticate clients.
//! Source: `pkg/controlplane/controller/clusterauthenticationtrust`.

use coracle_api_meta::{Status, Value};
use coracle_json::json;
use coracle_pki::{split_bundle, unexpired_bundle};

use crate::config::current::Authorities;
use crate::config::{Config, FRONT_PROXY_NAME, RequestHeader};
use crate::registry::internal::{ensure, options, target_of};
use crate::registry::{Ctx, update};
use crate::storage::resources::object_key_of;
use crate::{storage, time};

const CLIENTS: &str = "client-ca-file";
const PROXIES: &str = "requestheader-client-ca-file";

/// Updates the ConfigMap. Entries added by others are kept, except for expired and retired CAs.
pub(super) async fn reconcile(ctx: &Ctx) -> Result<(), Status> {
    let config = &ctx.registry.config;
    let authorities = &ctx.registry.authorities.borrow().clone();
    let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"}});
    let target = target_of(&ctx.registry, &map)?;
    let Some(entry) = ctx.registry.store.local_get(&storage::key(&target.resource, &object_key_of(&map))) else {
        map["data"] = merged_data(config, authorities, &Value::Null);
        return ensure(ctx, map).await;
    };
    let existing = storage::object(&target.resource, &entry)?;
    if existing["data"] == merged_data(config, authorities, &existing["data"]) {
        return Ok(());
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        next["data"] = merged_data(config, authorities, &current["data"]);
        Ok(next)
    };
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// Merges `existing` with this server's client CAs, its configured front proxy and its own front proxy identity.
fn merged_data(config: &Config, own: &Authorities, existing: &Value) -> Value {
    let configured = config.access.request_header.as_ref();
    // An empty list allows any name.
    let any = configured.is_some_and(|proxy| proxy.allowed_names.is_empty());
    let names = if any { Vec::new() } else { vec![FRONT_PROXY_NAME.to_owned()] };
    // The aggregator always sets this header itself.
    let uid_headers = vec!["X-Remote-Uid".to_owned()];
    let aggregator = config
        .front_proxy
        .as_ref()
        .map(|proxy| RequestHeader { uid_headers, ..RequestHeader::new(proxy.ca_pem.clone(), names) });
    let proxies: Vec<&RequestHeader> = aggregator.iter().chain(configured).collect();

    let text = |key: &str| existing[key].as_str().unwrap_or_default();
    let now = time::now();
    let mut data = json!({});
    let retired = split_bundle(&own.retired_pem);
    let kept: String = split_bundle(text(CLIENTS)).into_iter().filter(|ca| !retired.contains(ca)).collect();
    let clients = unexpired_bundle(&[&kept, &own.clients_pem], now);
    if !clients.is_empty() {
        data[CLIENTS] = clients.into();
    }
    let mut authorities = vec![text(PROXIES)];
    authorities.extend(proxies.iter().map(|proxy| own.proxies_pem.as_ref().unwrap_or(&proxy.client_ca_pem).as_str()));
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
