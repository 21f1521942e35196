//! ResourceQuota: usage is charged in the same transaction that stores the object.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/resourcequota`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use coracle_api_access::admission::{Plugin, quota as decide};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_store::{Condition, Expectation, Write};
use tokio::sync::OwnedMutexGuard;

use super::{Attempt, View, is_on, settings, timed, with_request};
use crate::storage;
use crate::storage::objects::within_budget;
use crate::storage::resources::object_key;

/// One async mutex per key, such as a namespace for quotas or an API group for CRD names, so that a slow holder blocks
/// only its own key.
#[derive(Default)]
pub(crate) struct KeyedLocks(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedLocks {
    pub(crate) async fn lock(&self, namespace: &str) -> OwnedMutexGuard<()> {
        self.mutex(namespace).lock_owned().await
    }

    fn mutex(&self, namespace: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut mutexes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = mutexes.get(namespace).and_then(Weak::upgrade) {
            return existing;
        }
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = Arc::default();
        mutexes.insert(namespace.to_owned(), Arc::downgrade(&mutex));
        mutex
    }
}

/// Quota updates to commit with the object. Other writes that use the namespace's quota wait until this is dropped.
#[derive(Default)]
pub(crate) struct Charge {
    _guard: Option<OwnedMutexGuard<()>>,
    pub expect: Vec<Expectation>,
    pub writes: Vec<Write>,
}

/// Charges the object to its namespace's quotas. Fails if one would be exceeded.
pub(crate) async fn charge(attempt: &Attempt<'_>, object: &Value) -> Result<Charge, Status> {
    let has_none = settings(attempt).limited.is_empty() && attempt.chain.store.local_count("resourcequotas") == 0;
    if has_none || !is_on(attempt, Plugin::ResourceQuota) {
        return Ok(Charge::default());
    }
    timed(attempt, Plugin::ResourceQuota, charge_quotas(attempt, object)).await
}

async fn charge_quotas(attempt: &Attempt<'_>, object: &Value) -> Result<Charge, Status> {
    if !with_request(attempt, |request| decide::may_consume(request, object)) {
        return Ok(Charge::default());
    }
    let mutex = attempt.chain.quotas.mutex(&attempt.target.namespace);
    let guard = Arc::clone(&mutex).try_lock_owned().ok();
    let charge = plan_charge(attempt, object)?;
    // Which quotas match does not depend on their usage, so a write that changes none waits for no other.
    if charge.writes.is_empty() {
        return Ok(charge);
    }
    if guard.is_some() {
        return Ok(Charge { _guard: guard, ..charge });
    }
    let guard = mutex.lock_owned().await;
    Ok(Charge { _guard: Some(guard), ..plan_charge(attempt, object)? })
}

/// Returns the updates of the quotas as they are stored now.
fn plan_charge(attempt: &Attempt<'_>, object: &Value) -> Result<Charge, Status> {
    let chain = &attempt.chain;
    let namespace = &attempt.target.namespace;
    let limited = &settings(attempt).limited;
    let mut charge = Charge::default();
    let Some(resource) = chain.storage.resources().find("", "v1", "resourcequotas") else { return Ok(charge) };
    let entries = chain.store.local_range("resourcequotas", &format!("{namespace}/"));
    let quotas = entries.iter().map(|entry| storage::object(&resource, entry)).collect::<Result<Vec<_>, _>>()?;
    let view = View(attempt.chain);
    let changed =
        within_budget(|| with_request(attempt, |request| decide::check(request, object, &view, &quotas, limited)))??;
    if attempt.dry_run {
        return Ok(charge);
    }
    for quota in changed {
        let item = object_key(namespace, quota.name());
        let Some(entry) = entries.iter().find(|entry| entry.name() == item) else { continue };
        let key = storage::key(&resource, &item);
        charge.expect.push(Expectation { key, condition: Condition::Modified(entry.modified) });
        charge.writes.push(storage::put(&chain.storage, &resource, &item, &quota));
    }
    Ok(charge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_do_not_wait_for_each_other() {
        let locks = KeyedLocks::default();
        let guard = locks.mutex("a").try_lock_owned().expect("free");
        assert!(locks.mutex("a").try_lock_owned().is_err() && locks.mutex("b").try_lock_owned().is_ok());
        drop(guard);
        assert!(locks.mutex("a").try_lock_owned().is_ok());
    }
}
