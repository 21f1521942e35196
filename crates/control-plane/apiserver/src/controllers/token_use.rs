//! Labels the Secrets of legacy tokens with the date of their last use. Source: KEP-2799.

use std::sync::{Arc, Weak};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};
use coracle_tasks::warn_limited;

use crate::authn::last_used::{LAST_USED, UsageReceiver, today};
use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, Registry, update};

/// Records reported uses until the server is dropped.
pub(crate) async fn record_last_used(registry: Weak<Registry>, mut receiver: UsageReceiver) {
    while let Some(secret) = receiver.recv().await {
        let Some(registry) = registry.upgrade() else { return };
        if let Err(error) = update_secret(registry, &secret).await {
            warn_limited!(error = error.message, object = secret.name(), "failed to record legacy token use");
        }
    }
}

async fn update_secret(registry: Arc<Registry>, secret: &Value) -> Result<(), Status> {
    let ctx = Ctx::internal(registry);
    let target = target_of(&ctx.registry, secret)?;
    let mut change = |current: &Value| with_last_used(current, secret.uid());
    update::apply(&ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// Returns the Secret with today's label. Fails if it has been replaced.
fn with_last_used(current: &Value, uid: &str) -> Result<Value, Status> {
    if current.uid() != uid {
        return Err(Status::conflict(&Gvr::new("", "v1", "secrets"), current.name(), "the Secret was replaced"));
    }
    let mut next = current.clone();
    next["metadata"]["labels"][LAST_USED] = today().into();
    Ok(next)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn labels_only_the_secret_with_the_same_uid() {
        let secret = json!({"metadata": {"name": "s", "uid": "1"}});
        let next = with_last_used(&secret, "1").expect("labelled");
        assert!(next["metadata"]["labels"][LAST_USED].is_string());
        assert_eq!(with_last_used(&secret, "2").expect_err("another secret").code, 409);
    }
}
