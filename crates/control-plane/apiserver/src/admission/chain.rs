//! The state of the admission layer.

use std::sync::{Arc, OnceLock};

use coracle_store::Store;

use super::built_ins::BuiltIns;
use super::event_rates::EventRates;
use super::image_policy::ImageReviews;
use super::manifests::Manifests;
use super::policies::Policies;
use super::quota::KeyedLocks;
use super::webhooks::Webhooks;
use crate::authz::Authorizer;
use crate::config::{Config, StartError};
use crate::metrics::Metrics;
use crate::storage::{Storage, version};

/// What admission plugins read, and what they keep between requests.
pub(crate) struct Chain {
    pub config: Arc<Config>,
    pub store: Arc<dyn Store>,
    pub metrics: Arc<Metrics>,
    pub storage: Arc<Storage>,
    pub authorizer: Arc<Authorizer>,
    pub built_ins: OnceLock<Arc<dyn BuiltIns>>,
    pub(super) manifests: Manifests,
    pub(super) policies: Policies,
    pub(super) webhooks: Webhooks,
    pub(super) event_rates: EventRates,
    pub(super) image_reviews: Option<ImageReviews>,
    /// Per-namespace locks, held from the quota check until the write is committed.
    pub(super) quotas: KeyedLocks,
}

impl Chain {
    /// Sets up the configured plugins. Fails if a manifest or the image policy's webhook is invalid.
    pub(crate) fn new(storage: Arc<Storage>, authorizer: Arc<Authorizer>) -> Result<Self, StartError> {
        let admission = &storage.config.access.admission;
        let image_reviews = admission.image_policy.as_ref().map(ImageReviews::new).transpose();
        let image_reviews = image_reviews.map_err(StartError::Access)?;

        let version = version::after_start(&*storage.store, storage.config.options.version);
        let manifests = Manifests::start(admission, version, &storage.stopping);
        let manifests = manifests.map_err(|error| StartError::Access(error.to_string()))?;

        Ok(Self {
            authorizer,
            built_ins: OnceLock::new(),
            manifests,
            policies: Policies::new(),
            webhooks: Webhooks::new(),
            event_rates: EventRates::new(&admission.event_limits),
            image_reviews,
            quotas: KeyedLocks::default(),
            config: Arc::clone(&storage.config),
            store: Arc::clone(&storage.store),
            metrics: Arc::clone(&storage.metrics),
            storage,
        })
    }

    /// Compiles the stored admission policies, so that the first requests do not have to.
    pub(crate) fn compile_policies(&self) {
        self.policies.compile_stored(&*self.store);
    }
}
