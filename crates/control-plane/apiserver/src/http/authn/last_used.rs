//! Labels the Secrets of legacy tokens with the date of their last use. Source: KEP-2799.

use std::sync::{Arc, Weak};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};
use coracle_tasks::warn_limited;
use tokio::sync::mpsc;

use crate::bootstrap::{options, target_of};
use crate::http::Ctx;
use crate::registry::update;
use crate::server::Server;

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Uses beyond this are dropped, and are recorded when the token is next used.
const QUEUE_CAPACITY: usize = 64;

/// The sending side of the usage queue.
pub(super) struct UsageReporter(mpsc::Sender<Value>);

pub(crate) type UsageReceiver = mpsc::Receiver<Value>;

pub(super) fn channel() -> (UsageReporter, UsageReceiver) {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    (UsageReporter(sender), receiver)
}

fn today() -> String {
    crate::time::now().strftime("%Y-%m-%d").to_string()
}

impl UsageReporter {
    /// Reports a use of the token in `secret`, unless one is already recorded for today.
    pub(super) fn report(&self, secret: &Value) {
        let last_used = secret.labels().and_then(|labels| labels.get(LAST_USED)?.as_str());
        if last_used != Some(&today()) {
            let namespace = secret.namespace();
            let name = secret.name();
            let uid = secret.uid();
            let metadata = coracle_json::json!({"namespace": namespace, "name": name, "uid": uid});
            let _ = self.0.try_send(coracle_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata}));
        }
    }
}

/// Records reported uses until the server is dropped.
pub(crate) async fn record_last_used(server: Weak<Server>, mut receiver: UsageReceiver) {
    while let Some(secret) = receiver.recv().await {
        let Some(server) = server.upgrade() else { return };
        if let Err(error) = update_secret(server, &secret).await {
            warn_limited!(error = error.message, secret = secret.name(), "failed to record legacy token use");
        }
    }
}

async fn update_secret(server: Arc<Server>, secret: &Value) -> Result<(), Status> {
    let ctx = Ctx::internal(server);
    let target = target_of(&ctx.server, secret)?;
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
