//! Tells commands the profiles of `--scheduler-config`, so that their checks decide as the cluster's scheduler does.

use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_meta::ObjectExt as _;
use coracle_backoff::Backoff;
use coracle_client::{Client, DeleteParams, WriteParams};
use coracle_json::{Value, json};
use coracle_plan_scheduler::Config;

use crate::api;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "coracle-scheduler";
/// The version is that of the KubeSchedulerConfiguration.
const KEY: &str = "profiles.v1.json";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Moves that are under way must continue even if a webhook refuses the ConfigMap.
const ATTEMPTS_MAX: usize = 5;

/// Writes the scheduler's profiles, in JSON, to a ConfigMap. With the default profile there is none.
#[coracle_tasks::boxed]
pub async fn publish_profiles(client: &Client, profiles: Option<String>) {
    let mut delays = BACKOFF.delays();
    for _ in 0..ATTEMPTS_MAX {
        let Err(error) = write(client, profiles.as_deref()).await else { return };
        coracle_tasks::warn_limited!(%error, "failed to publish the scheduler's profiles");
        tokio::time::sleep(delays.failed()).await;
    }
}

pub(crate) fn read(client: &Client) -> Result<Config> {
    let Some(map) = api::get(client, "configmaps", NAMESPACE, NAME)? else { return Ok(Config::default()) };
    let parse = |text| anyhow::Ok(Config::parse(&json!({"profiles": coracle_json::from_str::<Value>(text)?}))?);
    parse(map.str_at(&["data", KEY])).with_context(|| format!("read ConfigMap {NAMESPACE}/{NAME}"))
}

async fn write(client: &Client, profiles: Option<&str>) -> coracle_client::Result<()> {
    let maps = api::of(client, "configmaps", NAMESPACE);
    let exists = match maps.get(NAME).await {
        Err(error) if error.is_not_found() => false,
        found => found.map(|_| true)?,
    };

    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": {KEY: profiles}});
    let body = map.to_string().into_bytes();
    match (profiles, exists) {
        (None, false) => Ok(()),
        (None, true) => maps.delete(NAME, &DeleteParams::default()).await.map(drop),
        (Some(_), false) => maps.create(body, &WriteParams::default()).await.map(drop),
        (Some(_), true) => maps.update(NAME, "", body, &WriteParams::default()).await.map(drop),
    }
}
