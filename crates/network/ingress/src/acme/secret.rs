//! The Secret of a certificate.

use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::ByteString;
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, WriteParams};
use coracle_plan_routes::Reference;
use coracle_plan_routes::acme::{Wanted, is_for_cert_manager};
use coracle_well_known::names::ACME_ISSUER;

use super::Error;
use super::held::Held;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));
const RETRIES_MAX: usize = 5;

pub(super) struct Target<'a> {
    pub client: &'a Client,
    pub reference: &'a Reference,
    pub wanted: &'a Wanted,
    pub server: &'a str,
}

pub(super) enum Need {
    /// The Secret is not ours.
    Foreign,
    /// It is missing, or has no certificate of this CA.
    First,
    /// It has this certificate.
    Renewal(Held),
}

impl Target<'_> {
    pub async fn need(&self) -> Result<Need, Error> {
        Ok(match self.api().get_opt(&self.reference.name).await? {
            Some(secret) if !is_ours(&secret) => Need::Foreign,
            secret => secret.and_then(|secret| self.held(&secret)).map_or(Need::First, Need::Renewal),
        })
    }

    /// Tries for a while, because the certificate is lost otherwise.
    pub async fn store(&self, chain: &str, key: &str) -> Result<(), Error> {
        let mut delays = BACKOFF.delays();
        for _ in 0..RETRIES_MAX {
            match self.write(chain, key, false).await {
                Err(Error::Api(_)) => tokio::time::sleep(delays.failed()).await,
                result => return result,
            }
        }
        self.write(chain, key, false).await
    }

    /// Keeps whatever else the Secret has.
    pub async fn write(&self, chain: &str, key: &str, dry_run: bool) -> Result<(), Error> {
        let mut secret = match self.api().get_opt(&self.reference.name).await? {
            Some(secret) if is_ours(&secret) => secret,
            Some(_) => return Err(Error::Foreign),
            None => Secret { type_: Some("kubernetes.io/tls".to_owned()), ..Secret::default() },
        };
        secret.metadata.name = Some(self.reference.name.clone());
        secret.metadata.annotations.get_or_insert_default().insert(ACME_ISSUER.to_owned(), self.server.to_owned());
        for (name, pem) in [("tls.crt", chain), ("tls.key", key)] {
            secret.data.get_or_insert_default().insert(name.to_owned(), ByteString(pem.into()));
        }
        put(&self.api(), &secret, &WriteParams { dry_run, ..WriteParams::default() }).await.map(drop)
    }

    fn held(&self, secret: &Secret) -> Option<Held> {
        let text = |name: &str| str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok();
        let chain = text("tls.crt").filter(|_| secret.annotation(ACME_ISSUER) == Some(self.server))?;
        Held::read(chain, text("tls.key").unwrap_or_default(), &self.wanted.hosts)
    }

    fn api(&self) -> Api<Secret> {
        Api::namespaced(self.client, &self.reference.namespace)
    }
}

/// Creates a Secret, or replaces the version that was read.
pub(super) async fn put(api: &Api<Secret>, secret: &Secret, params: &WriteParams) -> Result<Secret, Error> {
    let api = api.dynamic();
    let written = match secret.metadata.resource_version {
        Some(_) => api.update(secret.name(), "", secret.to_vec(), params).await?,
        None => api.create(secret.to_vec(), params).await?,
    };
    Ok(Secret::from_slice(&written).map_err(coracle_client::Error::from)?)
}

fn is_ours(secret: &Secret) -> bool {
    secret.annotation(ACME_ISSUER).is_some() && !is_for_cert_manager(&secret.to_value())
}
