//! The names in the certificates of all API servers, which no node may claim.
//!
//! Each control plane records its own in a ConfigMap, which lasts as long as its Node. So the others know them while it
//! is stopped.

use anyhow::{Context as _, Result};
use coracle_api_access::admission::node_isolation::RECORDS_NAMESPACE;
use coracle_api_access::admission::node_isolation::addresses::{SERVER_NAMES_KEY, SERVER_RECORD_LABEL, server_record};
use coracle_api_meta::Value;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, ListParams};
use coracle_json::json;

use crate::Config;

/// Returns the names of this API server and of all recorded ones.
pub(crate) async fn all(admin: &Client, data_dir: &DataDir) -> Result<Vec<String>> {
    let api = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE);
    let records = api.list(&ListParams::default().labels(SERVER_RECORD_LABEL)).await?.items;
    let recorded = records.iter().filter_map(|record| record.data.as_ref()?.get(SERVER_NAMES_KEY));
    let mut names = own(data_dir).await?;
    names.extend(recorded.flat_map(|names| names.split(',')).map(str::to_owned));
    Ok(names)
}

/// Returns this control plane's record. `node` is its Node.
pub(crate) async fn record(config: &Config, node: Option<&Node>) -> Result<Value> {
    let mut record = server_record(&config.settings.node_name, &own(&config.data_dir).await?);
    record["data"][crate::agreement::KEY] = match &config.shared_settings {
        Some(shared) => coracle_tasks::blocking(|| crate::agreement::own(config, shared))?.into(),
        None => Value::Null,
    };

    if let Some(node) = node {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node.name(), "uid": node.uid()});
        record["metadata"]["ownerReferences"] = json!([owner]);
    }
    Ok(record)
}

async fn own(data_dir: &DataDir) -> Result<Vec<String>> {
    let pem =
        tokio::fs::read_to_string(data_dir.pki("apiserver.crt")).await.context("read the API server's certificate")?;
    let info = coracle_pki::certificate_info(&pem)?;
    Ok(info.dns_names.into_iter().chain(info.ip_addresses.iter().map(ToString::to_string)).collect())
}
