//! The names in the certificates of all API servers, which no node may claim.
//!
//! Each control plane records its own in a ConfigMap, which lasts as long as its Node. So the others know them while it
//! is stopped.

use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_access::admission::node_isolation::RECORDS_NAMESPACE;
use coracle_api_access::admission::node_isolation::addresses::{SERVER_NAMES_KEY, SERVER_RECORD_LABEL, server_record};
use coracle_api_meta::Value;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_json::json;
use coracle_tasks::warn_limited;

use crate::Config;

/// The certificate changes with the host's address.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval until the record is stored and has its owner.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the names of this API server and of all recorded ones.
pub(crate) async fn all(admin: &Client, data_dir: &DataDir) -> Result<Vec<String>> {
    let api = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE);
    let records = api.list(&ListParams::default().labels(SERVER_RECORD_LABEL)).await?.items;
    let recorded = records.iter().filter_map(|record| record.data.as_ref()?.get(SERVER_NAMES_KEY));
    let mut names = own(data_dir).await?;
    names.extend(recorded.flat_map(|names| names.split(',')).map(str::to_owned));
    Ok(names)
}

/// Keeps this control plane's record current. Never returns.
pub(crate) async fn publish(admin: &Client, config: &Config, nodes: &Informer<Node>) {
    let mut stored = Value::Null;
    let mut reported = Vec::new();
    loop {
        let node = nodes.get("", &config.settings.node_name).filter(|_| config.node);
        let result = store(admin, config, node.as_deref(), &mut stored).await;
        if let Err(error) = &result {
            warn_limited!("failed to record the names of the API server: {error:#}");
        }
        if result.is_ok() && config.shared_settings.is_some() {
            crate::agreement::warn(admin, &mut reported).await;
        }
        let is_settled = result.is_ok() && node.is_some() == config.node;
        tokio::time::sleep(if is_settled { CHECK_INTERVAL } else { RETRY_DELAY }).await;
    }
}

async fn store(admin: &Client, config: &Config, node: Option<&Node>, stored: &mut Value) -> Result<()> {
    let mut record = server_record(&config.settings.node_name, &own(&config.data_dir).await?);
    if let Some(shared) = &config.shared_settings {
        record["data"][crate::agreement::KEY] =
            coracle_tasks::blocking(|| crate::agreement::own(config, shared))?.into();
    }
    if let Some(node) = node {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node.name(), "uid": node.uid()});
        record["metadata"]["ownerReferences"] = json!([owner]);
    }
    if record != *stored {
        crate::apply(admin, record.clone()).await?;
        *stored = record;
    }
    Ok(())
}

async fn own(data_dir: &DataDir) -> Result<Vec<String>> {
    let pem =
        tokio::fs::read_to_string(data_dir.pki("apiserver.crt")).await.context("read the API server's certificate")?;
    let info = coracle_pki::certificate_info(&pem)?;
    Ok(info.dns_names.into_iter().chain(info.ip_addresses.iter().map(ToString::to_string)).collect())
}
