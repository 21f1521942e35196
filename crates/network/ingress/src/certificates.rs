//! Watches TLS Secrets one by one, because a node may read only those that Ingresses name.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_tasks::Task;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::plan::{Certificate, Key};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("not found")]
    NotFound,
    #[error("{0} is missing or not valid PEM: {1}")]
    Pem(&'static str, pem::Error),
    #[error("tls.crt and tls.key are not a usable pair: {0}")]
    Pair(#[from] rustls::Error),
}

#[derive(Default)]
pub(crate) struct Certificates {
    watches: HashMap<Key, DropGuard>,
    pub loaded: watch::Sender<HashMap<Key, Certificate>>,
}

impl Certificates {
    /// Watches exactly these Secrets.
    pub fn watch(&mut self, client: &Client, secrets: &BTreeSet<Key>) {
        self.watches.retain(|key, _| secrets.contains(key));
        self.loaded.send_if_modified(|loaded| {
            loaded.retain(|key, _| secrets.contains(key));
            false
        });
        for key in secrets {
            self.watches.entry(key.clone()).or_insert_with(|| {
                let stop = CancellationToken::new();
                let params = ListParams::default().fields(&format!("metadata.name={}", key.1));
                let informer = Informer::start(Api::namespaced(client, &key.0), params, stop.clone());
                Task::until("Ingress certificate", &stop, load(informer, key.clone(), self.loaded.clone())).spawn();
                stop.drop_guard()
            });
        }
    }
}

async fn load(informer: Informer<Secret>, key: Key, loaded: watch::Sender<HashMap<Key, Certificate>>) {
    informer.wait_synced().await;
    let mut changes = informer.subscribe();
    loop {
        let parsed = informer.get(&key.0, &key.1).ok_or(Error::NotFound).and_then(|secret| {
            let field = |name: &str| secret.data.as_ref().and_then(|data| data.get(name)).map(|value| &value.0[..]);
            parse(field("tls.crt").unwrap_or_default(), field("tls.key").unwrap_or_default())
        });
        loaded.send_modify(|loaded| {
            let certificate = loaded.entry(key.clone()).or_default();
            certificate.error = parsed.as_ref().err().map(ToString::to_string);
            // An invalid update leaves the last valid certificate in use.
            if matches!(parsed, Ok(_) | Err(Error::NotFound)) {
                certificate.key = parsed.ok();
            }
        });
        changes.next().await;
    }
}

pub(crate) fn parse(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, Error> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
    let chain = chain.map_err(|error| Error::Pem("tls.crt", error))?;
    // The parser's own error can quote a line of the key.
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| Error::Pem("tls.key", pem::Error::NoItemsFound))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &rustls::crypto::aws_lc_rs::default_provider())?))
}
