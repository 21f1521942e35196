//! Calls a node's route `/upgrade` through the API server.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use coracle_client::Client;
use coracle_pki::Issued;
use http_body_util::{BodyExt as _, Limited};
use serde::de::DeserializeOwned;

use crate::protocol::{Report, Request, printable};
use crate::signature::Signed;

/// Enough for one chunk at 8 KiB/s, or for the digest of a binary on a busy machine.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The node has responded with an error, so the request has had no effect.
#[derive(Debug)]
pub(crate) struct Rejected(String);

impl std::fmt::Display for Rejected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

pub(crate) struct Remote<'a> {
    pub client: &'a Client,
    pub admin: &'a Issued,
    pub name: &'a str,
}

impl Remote<'_> {
    pub async fn report(&self) -> Result<Report> {
        self.post(Vec::new()).await
    }

    /// Sends a request to the process that has made `report`.
    pub async fn send(&self, report: &Report, request: &Request, payload: &[u8]) -> Result<()> {
        let mut body = coracle_json::to_vec(&Signed::new(request, self.admin, self.name, &report.nonce)?)?;
        body.push(b'\n');
        body.extend_from_slice(payload);
        self.post(body).await
    }

    async fn post<T: DeserializeOwned>(&self, body: Vec<u8>) -> Result<T> {
        let request = http::Request::post(format!("/api/v1/nodes/{}/proxy/upgrade", self.name)).body(body.into())?;
        let call = async {
            let response = self.client.send(request).await.map_err(|error| anyhow!(printable(&error.with_causes())))?;
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
                .collect()
                .await
                .map_err(|error| anyhow!(error))?;

            let result = coracle_json::from_slice::<Result<T, String>>(&body.to_bytes())
                .ok()
                .context("its response is invalid")?;
            result.map_err(|message| anyhow::Error::msg(Rejected(printable(&message))))
        };
        tokio::time::timeout(REQUEST_TIME_MAX, call).await.ok().context("it does not respond")?
    }
}
