//! Finds the settings on which control planes disagree. A request would then fare differently on each of them.
//!
//! Each control plane adds its settings to the record of its names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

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
const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);

/// A setting on which all control planes must agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shared {
    /// The flag's name.
    pub name: String,
    /// This control plane's value.
    pub value: SharedValue,
}

/// What of a setting is compared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedValue {
    /// The value itself.
    Plain {
        /// As the user wrote it. Messages show this.
        written: String,
        /// The same for every spelling of the value; `None` for the default.
        canonical: Option<String>,
    },
    /// The content of these files.
    Files(Vec<PathBuf>),
    /// Only that there is a file, because each machine may have its own client certificate in it.
    OwnFile,
}

type Texts = BTreeMap<String, String>;

/// The settings of one control plane.
struct Record {
    written: Texts,
    canonical: Texts,
}

/// Returns one sentence for each setting on which the control planes disagree.
pub async fn disagreements(admin: &Client) -> Result<Vec<String>> {
    // A server can answer this without etcd's quorum.
    let params = ListParams { resource_version: "0".to_owned(), ..ListParams::default().labels(SERVER_RECORD_LABEL) };
    let records = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE).list(&params).await?.items;
    Ok(compare(&records.iter().filter_map(|record| parse(record.data.as_ref()?.get(KEY)?)).collect()))
}

/// Logs each disagreement once. Returns only if the cluster cannot have another control plane.
pub(crate) async fn warn(admin: &Client, config: &Config) {
    if config.shared_settings.is_none() {
        return;
    }

    let mut reported = Vec::new();
    loop {
        match disagreements(admin).await {
            Ok(found) => {
                found.iter().filter(|text| !reported.contains(*text)).for_each(|text| tracing::warn!("{text}"));
                reported = found;
            }
            Err(error) => warn_limited!("failed to compare the settings of the control planes: {error:#}"),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns this control plane's entry. Files are read each time, because some are reloaded while it runs.
pub(crate) fn own(config: &Config, shared: &[Shared]) -> Result<String> {
    let digest = |path: &Path| match std::fs::read(path) {
        Ok(content) => {
            Ok(format!("a file with digest {}", coracle_bootstrap::fingerprint(&config.data_dir, &content)?))
        }
        Err(_) => anyhow::Ok("an unreadable file".to_owned()),
    };
    let kept = [
        plain("cluster-domain", &config.settings.cluster_domain),
        plain("network", config.settings.network.backend.as_deref().unwrap_or("vxlan")),
    ];
    encode(&config.settings.node_name, &[shared, &kept].concat(), &digest)
}

fn plain(name: &str, text: &str) -> Shared {
    let value = SharedValue::Plain { written: text.to_owned(), canonical: Some(text.to_owned()) };
    Shared { name: name.to_owned(), value }
}

fn encode(node: &str, shared: &[Shared], digest: &dyn Fn(&Path) -> Result<String>) -> Result<String> {
    let mut all_written = Texts::new();
    let mut all_canonical = Texts::new();
    for Shared { name, value } in shared {
        let both = |text: String| (text.clone(), Some(text));
        let (written, canonical) = match value {
            SharedValue::Plain { written, canonical } => (written.clone(), canonical.clone()),
            SharedValue::OwnFile => both("a file".to_owned()),
            SharedValue::Files(paths) => {
                let mut digests = paths.iter().map(|path| digest(path)).collect::<Result<Vec<_>>>()?;
                digests.sort();
                both(digests.join(","))
            }
        };
        all_written.insert(name.clone(), written);
        all_canonical.extend(canonical.map(|text| (name.clone(), text)));
    }
    Ok(json!({"node": node, "settings": all_written, "canonical": all_canonical}).to_string())
}

fn parse(entry: &str) -> Option<(String, Record)> {
    let entry: Value = coracle_json::from_str(entry).ok()?;
    let texts = |field: &str| -> Option<Texts> {
        let settings = entry[field].as_object()?.iter();
        Some(settings.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect())
    };
    Some((entry["node"].as_str()?.to_owned(), Record { written: texts("settings")?, canonical: texts("canonical")? }))
}

fn compare(planes: &BTreeMap<String, Record>) -> Vec<String> {
    let names: BTreeSet<&String> = planes.values().flat_map(|record| record.written.keys()).collect();
    let is_one_value = |name: &String| BTreeSet::from_iter(planes.values().map(|it| it.canonical.get(name))).len() == 1;
    let describe = |name: &String| {
        let mut nodes = BTreeMap::<&str, Vec<&str>>::new();
        for (node, record) in planes {
            nodes.entry(record.written.get(name).map_or("not set", String::as_str)).or_default().push(node);
        }
        let sides: Vec<String> =
            nodes.iter().map(|(value, nodes)| format!("{value} on {}", nodes.join(", "))).collect();
        (sides.len() > 1).then(|| format!("the control planes disagree on --{name}: {}", sides.join("; ")))
    };
    names.into_iter().filter(|name| !is_one_value(name)).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plane(node: &str, shared: &[Shared]) -> (String, Record) {
        let content = |path: &Path| Ok(path.file_name().unwrap_or_default().display().to_string());
        parse(&encode(node, shared, &content).expect("digests")).expect("a record")
    }

    fn ttl(written: &str, canonical: Option<&str>) -> Shared {
        let value = SharedValue::Plain { written: written.to_owned(), canonical: canonical.map(str::to_owned) };
        Shared { name: "event-ttl".to_owned(), value }
    }

    #[test]
    fn compares_values_and_the_content_of_files() {
        let file = |path: &str| Shared { name: "token-auth-file".into(), value: SharedValue::Files(vec![path.into()]) };
        let planes = [
            plane("a", &[file("/a/one"), ttl("2h", Some("7200s"))]),
            plane("b", &[file("/b/one")]),
            plane("c", &[file("/a/two")]),
        ];
        let expected = [
            "the control planes disagree on --event-ttl: 2h on a; not set on b, c",
            "the control planes disagree on --token-auth-file: one on a, b; two on c",
        ];
        assert_eq!(compare(&planes.into()), expected);
    }

    #[test]
    fn another_spelling_is_no_disagreement() {
        let two_hours = || plane("a", &[ttl("2h", Some("7200s"))]);
        for planes in [
            [two_hours(), plane("b", &[ttl("120m", Some("7200s"))])],
            [plane("a", &[ttl("1h", None)]), plane("b", &[])],
        ] {
            assert_eq!(compare(&planes.into()), [""; 0]);
        }
    }
}
