//! The state of the storage layer.

use std::sync::{Arc, OnceLock};

use coracle_api_meta::KubeVersion;
use coracle_store::Store;
use tokio_util::sync::CancellationToken;

use super::api_services::{API_SERVICES, Services};
use super::conversion::OversizedCache;
use super::endpoints::resolve_service;
use super::history::History;
use super::resources::{CRDS, Resources};
use super::version;
use crate::config::{Config, StartError};
use crate::derived::Derived;
use crate::metrics::Metrics;
use crate::outgoing::{Dialers, Outgoing};

/// The store, what is derived from its objects, and the client that calls conversion webhooks.
pub(crate) struct Storage {
    pub config: Arc<Config>,
    pub store: Arc<dyn Store>,
    pub metrics: Arc<Metrics>,
    pub outgoing: Outgoing,
    /// Unset if the server keeps no history.
    pub history: OnceLock<Arc<History>>,
    /// Cancelled when the server stops.
    pub stopping: CancellationToken,
    pub(super) large: OversizedCache,
    version: Derived<KubeVersion>,
    resources: Derived<Resources>,
    api_services: Derived<Services>,
}

impl Storage {
    /// Fails if this server must not serve the cluster's Kubernetes version.
    pub(crate) fn new(config: Arc<Config>, store: Arc<dyn Store>) -> Result<Self, StartError> {
        let choice = config.options.version;
        version::check_start(&*store, choice)?;

        Ok(Self {
            metrics: Arc::new(Metrics::new()),
            outgoing: outgoing(&config, Arc::clone(&store)),
            history: OnceLock::new(),
            stopping: CancellationToken::new(),
            large: OversizedCache::default(),
            version: Derived::new(&[version::COLLECTION], move |store: &dyn Store| version::current(store, choice)),
            resources: served_resources(&config),
            api_services: Derived::new(&[API_SERVICES], Services::read),
            config,
            store,
        })
    }

    /// Returns the cluster's Kubernetes version. It can rise while the server runs.
    pub(crate) fn version(&self) -> KubeVersion {
        *self.version.get(&*self.store)
    }

    /// Returns the resources that this server serves itself.
    pub(crate) fn resources(&self) -> Arc<Resources> {
        let version = self.version();
        self.resources.get_if(&*self.store, &|resources| resources.version == version)
    }

    /// Frees the clients of idle webhooks, and the conversions of objects that are gone.
    pub(crate) fn drop_unused(&self) {
        self.outgoing.drop_idle();
        self.large.sweep();
    }

    /// Returns the stored APIServices.
    pub(crate) fn api_services(&self) -> Arc<Services> {
        self.api_services.get(&*self.store)
    }
}

fn outgoing(config: &Config, store: Arc<dyn Store>) -> Outgoing {
    Outgoing::new(Dialers {
        services: Arc::new(move |namespace, name, port| resolve_service(&*store, namespace, name, port)),
        pods: Arc::clone(&config.pods),
        egress: config.options.egress.clone(),
        front_proxy: config.front_proxy.as_ref().map(|proxy| tokio::sync::watch::Sender::new(proxy.client.clone())),
    })
}

fn served_resources(config: &Config) -> Derived<Resources> {
    let metrics = config.metrics.is_some();
    let runtime_config = config.options.runtime_config.clone();
    let choice = config.options.version;
    Derived::new(&[CRDS], move |store: &dyn Store| {
        Resources::with_custom(store, version::current(store, choice), &runtime_config, metrics)
    })
}
