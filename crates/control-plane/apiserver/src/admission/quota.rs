//! ResourceQuota: what a write uses is charged in the same transaction that stores it.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/resourcequota`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use coracle_api_access::admission::{Plugin, quota as decide};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_store::{Condition, Expectation, Write};
use tokio::sync::OwnedMutexGuard;

use super::{View, is_on, settings, timed, with_request};
use crate::registry::admit::Attempt;
use crate::registry::resources::item_name;
use crate::registry::storage;

/// Namespaces that are remembered before those are forgotten where nobody writes.
const NAMESPACES_USUAL: usize = 64;

/// Whose turn it is to use the quotas of each namespace, or the names of each group: however long that takes, others do not
/// wait.
#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    pub(crate) async fn take(&self, namespace: &str) -> OwnedMutexGuard<()> {
        self.of(namespace).lock_owned().await
    }

    fn of(&self, namespace: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(namespace).and_then(Weak::upgrade) {
            return known;
        }
        if all.len() >= NAMESPACES_USUAL {
            all.retain(|_, turn| turn.strong_count() > 0);
        }
        let turn = Arc::default();
        all.insert(namespace.to_owned(), Arc::downgrade(&turn));
        turn
    }
}

/// What goes with the write of the object. Other writes that use quota of the namespace wait while it is held.
#[derive(Default)]
pub(crate) struct Charge {
    _turn: Option<OwnedMutexGuard<()>>,
    pub expect: Vec<Expectation>,
    pub writes: Vec<Write>,
}

/// Refused when a quota of the namespace would be exceeded.
pub(crate) async fn charge(attempt: &Attempt<'_>, object: &Value) -> Result<Charge, Status> {
    let has_none = settings(attempt).limited.is_empty() && attempt.ctx.server.store.local_count("resourcequotas") == 0;
    if has_none || !is_on(attempt, Plugin::ResourceQuota) {
        return Ok(Charge::default());
    }
    timed(attempt, Plugin::ResourceQuota, charge_quotas(attempt, object)).await
}

async fn charge_quotas(attempt: &Attempt<'_>, object: &Value) -> Result<Charge, Status> {
    let server = &attempt.ctx.server;
    let namespace = &attempt.target.namespace;
    let limited = &settings(attempt).limited;
    if !with_request(attempt, |request| decide::counts(request, object)) {
        return Ok(Charge::default());
    }
    let turn = server.state.quotas.take(namespace).await;
    let Some(resource) = server.resources().find("", "v1", "resourcequotas") else { return Ok(Charge::default()) };
    let entries = server.store.local_range("resourcequotas", &format!("{namespace}/"));
    let quotas = entries.iter().map(|entry| storage::object(&resource, entry)).collect::<Result<Vec<_>, _>>()?;
    let view = View(attempt.ctx);
    let changed = with_request(attempt, |request| decide::check(request, object, &view, &quotas, limited))?;
    let mut charge = Charge { _turn: Some(turn), ..Charge::default() };
    if attempt.dry_run {
        return Ok(charge);
    }
    for quota in changed {
        let item = item_name(namespace, quota.name());
        let Some(entry) = entries.iter().find(|entry| entry.name() == item) else { continue };
        let key = storage::key(&resource, &item);
        charge.expect.push(Expectation { key, condition: Condition::Modified(entry.modified) });
        charge.writes.push(storage::put(server, &resource, &item, &quota));
    }
    Ok(charge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_do_not_wait_for_each_other() {
        let turns = Turns::default();
        let own = turns.of("a").try_lock_owned().expect("free");
        assert!(turns.of("a").try_lock_owned().is_err() && turns.of("b").try_lock_owned().is_ok());
        drop(own);
        assert!(turns.of("a").try_lock_owned().is_ok());
    }
}
