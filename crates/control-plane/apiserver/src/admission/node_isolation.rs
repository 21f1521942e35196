//! Runs the checks that isolate nodes from each other against the store, as a part of NodeRestriction.

use coracle_api_access::admission::Plugin;
use coracle_api_access::admission::node_isolation::{self, Owners, Policy, departure};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_store::Key;

use super::certificates::decode_request;
use super::{Attempt, View, entries, is_on, with_request};
use crate::storage;
use crate::storage::objects::within_budget;
use crate::storage::resources::object_key;

/// Large enough that searching a full store for a few addresses is within the budget.
const SEARCHED_BYTES_PER_STEP: usize = 512;

impl Owners for View<'_> {
    fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        let entry = self.0.store.local_get(&Key::new(resource, object_key(namespace, name)))?;
        storage::parse(&entry.value).ok()
    }

    fn mentioning(&self, group: &str, resource: &str, namespace: &str, text: &str) -> Vec<Value> {
        let Some(served) = self.0.storage.resources().any_version(group, resource) else { return Vec::new() };
        let mut found = entries(self.0, &served, namespace);
        coracle_budget::spend(found.iter().map(|entry| 1 + entry.value.len() / SEARCHED_BYTES_PER_STEP).sum());
        found.retain(|entry| std::str::from_utf8(&entry.value).is_ok_and(|json| json.contains(text)));
        found.iter().filter_map(|entry| storage::object(&served, entry).ok()).collect()
    }

    fn common_name(&self, request: &Value) -> Option<String> {
        let pem = decode_request(request.str_at(&["spec", "request"]))?;
        Some(coracle_pki::request_info(&pem).ok()?.common_name)
    }
}

/// Runs before the mutating plugins, so that it sees what the client sent.
pub(super) fn admit(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    let Some(policy) = policy(attempt) else { return Ok(()) };
    let warnings = within_budget(|| {
        with_request(attempt, |request| node_isolation::admit(request, object, policy, &View(attempt.chain)))
    })??;
    warnings.into_iter().for_each(|warning| attempt.ctx.warn(warning));
    Ok(())
}

/// Runs after them, because NodeRestriction would reject the labels that it adds.
pub(super) fn restore(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    if policy(attempt).is_none() {
        return Ok(());
    }
    within_budget(|| with_request(attempt, |request| departure::restore(request, object, &View(attempt.chain))))
}

fn policy<'a>(attempt: &Attempt<'a>) -> Option<&'a Policy> {
    let resource = &attempt.target.resource;
    let applies = resource.is("", "nodes") || (attempt.subresource == "status" && resource.is("", "pods"));
    attempt.chain.config.options.node_isolation.as_ref().filter(|_| applies && is_on(attempt, Plugin::NodeRestriction))
}
