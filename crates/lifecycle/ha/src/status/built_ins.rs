//! Asks each control plane which of its writes are refused.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use coracle_client::{Client, ClientConfig};

use super::Status;

const TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn ask(config: &ClientConfig, status: &mut Status) {
    let reads = status.api_servers.iter().filter(|server| server.ready).map(|server| async move {
        let direct =
            ClientConfig { server: server.url.clone(), fallback_servers: Default::default(), ..config.clone() };
        let client = Client::connect(direct, "coracle")?;
        let report = tokio::time::timeout(TIME_MAX, coracle_addons::report::read(&client)).await;
        anyhow::Ok(report.context("no response")??)
    });

    // All control planes try to write the same objects.
    let mut problems = BTreeSet::new();
    let mut warnings = BTreeSet::new();
    for result in futures::future::join_all(Vec::from_iter(reads)).await {
        match result {
            Ok(report) => {
                problems.extend(report.problems);
                warnings.extend(report.warnings);
            }
            Err(error) => _ = warnings.insert(format!("the built-in objects were not checked: {error:#}")),
        }
    }
    status.problems.extend(problems);
    status.warnings.extend(warnings);
}
