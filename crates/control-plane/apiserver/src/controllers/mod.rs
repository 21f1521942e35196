//! The controllers that run in the API server itself and write through its registry.

mod crd_finalizer;
mod outage;
mod policy_status;
mod token_use;

use std::sync::Arc;

use coracle_tasks::Task;

use crate::registry::Registry;

/// Starts the controllers, which run until the server stops.
pub(crate) fn start(registry: &Arc<Registry>) {
    if let Some(receiver) = registry.authenticator.usage_receiver() {
        Task::finite("legacy token tracker", token_use::record_last_used(Arc::downgrade(registry), receiver)).spawn();
    }
    if registry.store.is_shared() {
        let outage = registry.stopping.clone().run_until_cancelled_owned(outage::run(Arc::downgrade(registry)));
        Task::finite("store outage", outage).spawn();
    }
    Task::finite("CRD finalizer", crd_finalizer::run(Arc::downgrade(registry), registry.stopping.clone())).spawn();
    Task::finite("policy status", policy_status::run(Arc::downgrade(registry), registry.stopping.clone())).spawn();
}
