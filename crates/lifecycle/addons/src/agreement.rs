//! Finds the settings on which control planes disagree. A request would then fare differently on each of them.
//!
//! Each control plane adds its settings to the record of its names. One of an earlier release has none, and is left out.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use coracle_api_access::admission::node_isolation::RECORDS_NAMESPACE;
use coracle_api_access::admission::node_isolation::addresses::SERVER_RECORD_LABEL;
use coracle_api_meta::Value;
use coracle_api_types::k8s_openapi::api::core::v1::ConfigMap;
use coracle_client::{Api, Client, ListParams};
use coracle_json::json;
use coracle_tasks::warn_limited;

use crate::Config;

/// The key in the record.
pub(crate) const KEY: &str = "settings";
/// The beginnings of the names of the flags that must agree.
const SHARED: [&str; 23] = [
    "admission-control",
    "anonymous-auth",
    "api-audiences",
    "audit-policy-file",
    "authentication-",
    "authorization-",
    "client-ca-file",
    "cloud-provider",
    "default-not-ready-",
    "default-unreachable-",
    "disable",
    "enable-admission-plugins",
    "encryption-provider-config",
    "event-ttl",
    "load-balancer-range",
    "node-monitor-grace-period",
    "oidc-",
    "requestheader-",
    "runtime-config",
    "scheduler-config",
    "service-account-",
    "service-node-port-range",
    "token-auth-file",
];
/// The lists whose order matters.
const ORDERED: [&str; 3] = ["authorization-mode", "runtime-config", "service-account-issuer"];

type Settings = BTreeMap<String, String>;

/// Returns one sentence for each setting on which the control planes disagree.
pub async fn disagreements(admin: &Client) -> Result<Vec<String>> {
    // A server can answer this without etcd's quorum.
    let params = ListParams { resource_version: "0".to_owned(), ..ListParams::default().labels(SERVER_RECORD_LABEL) };
    let records = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE).list(&params).await?.items;
    Ok(compare(&records.iter().filter_map(|record| parse(record.data.as_ref()?.get(KEY)?)).collect()))
}

/// Logs the disagreements that are not yet in `reported`.
pub(crate) async fn warn(admin: &Client, reported: &mut Vec<String>) {
    match disagreements(admin).await {
        Ok(found) => {
            found.iter().filter(|text| !reported.contains(text)).for_each(|text| tracing::warn!("{text}"));
            *reported = found;
        }
        Err(error) => warn_limited!("failed to compare the settings of the control planes: {error:#}"),
    }
}

/// Returns this control plane's entry. Files are read each time, because some are reloaded while it runs.
pub(crate) fn own(config: &Config, flags: &[(String, String)]) -> Result<String> {
    let digest = |path: &str| match std::fs::read(path) {
        Ok(content) => {
            Ok(format!("a file with digest {}", coracle_bootstrap::fingerprint(&config.data_dir, &content)?))
        }
        Err(_) => anyhow::Ok("an unreadable file".to_owned()),
    };
    let mut settings = shared(flags, &digest)?;
    settings.insert("cluster-domain".to_owned(), config.settings.cluster_domain.clone());
    settings.insert("network".to_owned(), config.settings.network.backend.as_deref().unwrap_or("vxlan").to_owned());
    Ok(json!({"node": config.settings.node_name, "settings": settings}).to_string())
}

fn shared(flags: &[(String, String)], digest: &dyn Fn(&str) -> Result<String>) -> Result<Settings> {
    let mut lists = BTreeMap::<&str, Vec<String>>::new();
    for (name, value) in flags.iter().filter(|(name, _)| SHARED.iter().any(|start| name.starts_with(start))) {
        let items = lists.entry(name).or_default();
        if name.ends_with("-webhook-config-file") {
            // Each machine may have its own client certificate in it.
            items.push("a file".to_owned());
        } else if name.ends_with("-file") || name.ends_with("-config") && name != "runtime-config" {
            items.push(digest(value)?);
        } else {
            items.extend(value.split(',').map(str::to_owned));
        }
    }
    lists.iter_mut().filter(|(name, _)| !ORDERED.contains(name)).for_each(|(_, items)| items.sort());
    Ok(lists.into_iter().map(|(name, items)| (name.to_owned(), items.join(","))).collect())
}

fn parse(entry: &str) -> Option<(String, Settings)> {
    let entry: Value = coracle_json::from_str(entry).ok()?;
    let settings = entry["settings"].as_object()?.iter();
    let settings = settings.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
    Some((entry["node"].as_str()?.to_owned(), settings.collect()))
}

fn compare(planes: &BTreeMap<String, Settings>) -> Vec<String> {
    let names: BTreeSet<&String> = planes.values().flat_map(Settings::keys).collect();
    let describe = |name: &String| {
        let mut nodes = BTreeMap::<&str, Vec<&str>>::new();
        for (node, settings) in planes {
            nodes.entry(settings.get(name).map_or("not set", String::as_str)).or_default().push(node);
        }
        let sides: Vec<String> =
            nodes.iter().map(|(value, nodes)| format!("{value} on {}", nodes.join(", "))).collect();
        (sides.len() > 1).then(|| format!("the control planes disagree on --{name}: {}", sides.join("; ")))
    };
    names.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_shared_flags_and_the_content_of_files() {
        let plane = |node: &str, line: &str| {
            let flags = line.split(' ').filter_map(|flag| flag.split_once('='));
            let flags: Vec<_> = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            let content = |path: &str| Ok(path.rsplit('/').next().unwrap_or_default().to_owned());
            (node.to_owned(), shared(&flags, &content).expect("digests"))
        };
        let planes = [
            plane("a", "node-ip=192.0.2.1 disable=dns,proxy token-auth-file=/a/one event-ttl=2h"),
            plane("b", "node-ip=192.0.2.2 disable=proxy disable=dns token-auth-file=/b/one"),
            plane("c", "disable=proxy,dns token-auth-file=/a/two"),
        ];
        let expected = [
            "the control planes disagree on --event-ttl: 2h on a; not set on b, c",
            "the control planes disagree on --token-auth-file: one on a, b; two on c",
        ];
        assert_eq!(compare(&planes.into()), expected);
    }
}
