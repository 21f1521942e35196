//! The API servers of a cluster: learned from the endpoints of the `kubernetes` Service, and remembered in the data
//! directory for the next start.

use std::net::SocketAddr;
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams, Servers};
use tokio_util::sync::CancellationToken;

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIME_MAX: Duration = Duration::from_secs(4);
const AUTHORITY_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the URLs that [`follow`] has stored.
pub fn remembered(data_dir: &DataDir) -> Vec<String> {
    std::fs::read_to_string(data_dir.api_servers()).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Returns the remembered servers as a client's fallbacks.
pub fn fallbacks(data_dir: &DataDir) -> Servers {
    let servers = Servers::default();
    if let Err(error) = servers.set(&remembered(data_dir)) {
        tracing::warn!(%error, path = %data_dir.api_servers().display(), "ignoring the remembered API servers");
    }
    servers
}

/// Returns the collection and the selector of the Service's endpoints.
pub fn slices(client: &Client) -> (Api<EndpointSlice>, ListParams) {
    (Api::namespaced(client, "default"), ListParams::default().fields("metadata.name=kubernetes"))
}

/// Returns the URL of each endpoint.
pub fn urls(slice: &EndpointSlice) -> Vec<String> {
    let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|ip| Some(format!("https://{}", SocketAddr::new(ip.parse().ok()?, port?)))).collect()
}

/// Keeps `servers` and the data directory current.
pub async fn follow(client: Client, servers: Servers, data_dir: DataDir, stop: CancellationToken) {
    let (api, params) = slices(&client);
    let slices = Informer::start(api, params, stop);
    let mut changes = slices.subscribe();
    let mut known = remembered(&data_dir);
    loop {
        changes.next().await;
        let current: Vec<String> = slices.list().iter().flat_map(|slice| urls(slice)).collect();
        // The only server that a cluster ever had is the one that the node has joined.
        if current.is_empty() || current == known || (known.is_empty() && current.len() == 1) {
            continue;
        }
        let text = current.join("\n") + "\n";
        let stored = servers
            .set(&current)
            .map_err(anyhow::Error::from)
            .and_then(|()| Ok(coracle_bootstrap::write_private(&data_dir.api_servers(), text.as_bytes())?));
        if let Err(error) = stored {
            tracing::warn!("failed to store the addresses of the API servers: {error:#}");
        }
        known = current;
    }
}

/// Moves the client to another server when its own is not ready. The transport notices a dead connection only after 25
/// seconds, and a server without etcd never.
pub async fn fail_over_when_unready(client: Client, data_dir: DataDir) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if data_dir.api_servers().exists() && !is_ready(&client).await {
            client.transport().fail_over();
        }
    }
}

/// Waits for a periodic check to find that no CA of the client has issued the server's certificate.
pub async fn wait_for_other_ca(client: &Client) {
    loop {
        tokio::time::sleep(AUTHORITY_INTERVAL).await;
        let Ok(request) = http::Request::get("/livez").body(Default::default()) else { continue };
        let response = tokio::time::timeout(PROBE_TIME_MAX, client.transport().send(request)).await;
        if matches!(response, Ok(Err(error)) if error.is_unknown_authority()) {
            return;
        }
    }
}

/// Sends one request to `/readyz`, without retries.
pub async fn is_ready(client: &Client) -> bool {
    let Ok(request) = http::Request::get("/readyz").body(Default::default()) else { return false };
    let response = tokio::time::timeout(PROBE_TIME_MAX, client.transport().send(request)).await;
    matches!(response, Ok(Ok(response)) if response.status().is_success())
}

#[cfg(test)]
mod tests {
    use coracle_client::{Body, Transport, TransportError};
    use rustls::CertificateError;

    use super::*;

    struct Rejected(CertificateError);

    #[async_trait::async_trait]
    impl Transport for Rejected {
        async fn send(&self, _: http::Request<bytes::Bytes>) -> Result<http::Response<Body>, TransportError> {
            Err(TransportError::new("connect", std::io::Error::other(rustls::Error::from(self.0.clone()))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unknown_issuer_is_another_ca() {
        for (error, is_other) in [(CertificateError::UnknownIssuer, true), (CertificateError::Expired, false)] {
            let client = Client::new(std::sync::Arc::new(Rejected(error)), "test");
            let found = tokio::time::timeout(AUTHORITY_INTERVAL * 3, wait_for_other_ca(&client)).await;
            assert_eq!(found.is_ok(), is_other);
        }
    }
}
