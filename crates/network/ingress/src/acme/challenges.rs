//! Brings the responses to HTTP-01 challenges to the proxies, in an annotation of the ledger's ConfigMap.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, Patch, PatchParams};
use coracle_json::{Value, json};
use coracle_plan_routes::Ledger;
use coracle_plan_routes::acme::CHALLENGE_PREFIX;
use coracle_well_known::names::LEDGER_CHALLENGES;
use http::{HeaderMap, Method};
use http_body_util::Empty;

use super::Error;
use crate::watched::state_api;

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Key authorizations by host.
pub(crate) type Challenges = BTreeMap<String, String>;

pub(crate) fn read(config_map: &Value) -> Challenges {
    let lines = config_map["metadata"]["annotations"][LEDGER_CHALLENGES].as_str().unwrap_or_default().lines();
    lines
        .filter_map(|line| line.split_once(' '))
        .map(|(host, response)| (host.to_owned(), response.to_owned()))
        .collect()
}

/// Replaces all challenges: a cluster has one order at a time.
pub(super) async fn publish(client: &Client, challenges: &Challenges) -> Result<(), Error> {
    let lines = Vec::from_iter(challenges.iter().map(|(host, response)| format!("{host} {response}")));
    let text = (!lines.is_empty()).then(|| lines.join("\n"));
    let patch = Patch::Merge(json!({"metadata": {"annotations": {(LEDGER_CHALLENGES): text}}}));
    state_api(client).patch(Ledger::NAME, "", &patch, &PatchParams::default()).await?;
    Ok(())
}

/// Waits until all nodes answer, because the CA asks only once. It may reach nodes that we cannot, so this never fails.
pub(super) async fn wait_until_served(challenges: &Challenges, addresses: &[String]) {
    let Some((host, response)) = challenges.first_key_value() else { return };
    let all = async {
        for address in addresses.iter().filter_map(|address| address.parse().ok()) {
            while is_served(address, host, response).await != Some(true) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        // No node is Ready yet.
        if addresses.is_empty() {
            std::future::pending::<()>().await;
        }
    };
    let _ = tokio::time::timeout(WAIT_MAX, all).await;
}

async fn is_served(address: IpAddr, host: &str, expected: &str) -> Option<bool> {
    let token = expected.split('.').next()?;
    let uri = format!("http://{}{CHALLENGE_PREFIX}{token}", SocketAddr::new(address, 80)).parse().ok()?;
    let headers = HeaderMap::from_iter([(http::header::HOST, host.parse().ok()?)]);
    let client = coracle_http_client::Client::new(Default::default(), Default::default());

    let response = client.send(&Method::GET, &uri, headers, Empty::<Bytes>::new()).await.ok()?;
    let body = coracle_http_client::next_chunk(&mut response.into_body()).await.ok()??;
    Some(body == expected.as_bytes())
}
