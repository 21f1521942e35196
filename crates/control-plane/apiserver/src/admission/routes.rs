//! Admission for the objects that the built-in Ingress controller serves.

use coracle_api_access::Attributes;
use coracle_api_meta::{Status, Value};

use super::{Attempt, Operation};
use crate::authz::routes::{RouteRules, read};

/// Checks the Secrets that a write would lend to its author, and adds the warnings.
pub(crate) fn admit(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let chain = &attempt.chain;
    let is_write = matches!(attempt.operation, Operation::Create | Operation::Update) && attempt.subresource.is_empty();
    let applies = |rules: &&RouteRules| is_write && rules.collections.contains(&&*attempt.target.resource.collection);
    let Some(rules) = chain.authorizer.routes.get().filter(applies) else { return Ok(()) };
    let objects = |collection: &str, namespace: &str, name: &str| read(&*chain.store, collection, namespace, name);
    let known = attempt.old.map(|old| (rules.lent_secrets)(old, &objects)).unwrap_or_default();
    for (namespace, name) in (rules.lent_secrets)(object, &objects).iter().filter(|secret| !known.contains(secret)) {
        let get = Attributes { namespace, name, ..Attributes::resource(&attempt.ctx.user, "get", "", "secrets") };
        if chain.authorizer.allows(&*chain.store, &get).is_none() {
            let message =
                format!("only a user who may get Secret {namespace}/{name} may use it as a client certificate");
            return Err(attempt.forbidden(&message));
        }
    }
    (rules.warnings)(object, &objects).into_iter().for_each(|warning| attempt.ctx.warn(warning));
    Ok(())
}
