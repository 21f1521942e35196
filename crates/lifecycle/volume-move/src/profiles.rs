//! Reads the profiles of `--scheduler-config`, so that the checks of commands decide as the cluster's scheduler does.

use anyhow::{Context as _, Result};
use coracle_api_meta::ObjectExt as _;
use coracle_client::Client;
use coracle_json::{Value, json};
use coracle_plan_addons::{SCHEDULER_CONFIG_MAP as NAME, SCHEDULER_PROFILES_KEY as KEY};
use coracle_plan_scheduler::Config;

use crate::api;

const NAMESPACE: &str = "kube-system";

/// With the default profile there is no ConfigMap.
pub(crate) fn read(client: &Client) -> Result<Config> {
    let Some(map) = api::get(client, "configmaps", NAMESPACE, NAME)? else { return Ok(Config::default()) };
    let parse = |text| anyhow::Ok(Config::parse(&json!({"profiles": coracle_json::from_str::<Value>(text)?}))?);
    parse(map.str_at(&["data", KEY])).with_context(|| format!("read ConfigMap {NAMESPACE}/{NAME}"))
}
