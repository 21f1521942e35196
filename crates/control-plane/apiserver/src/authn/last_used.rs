//! Queues the uses of legacy tokens that their Secrets do not record yet. Source: KEP-2799.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use tokio::sync::mpsc;

pub(crate) const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Uses beyond this are dropped, and are recorded when the token is next used.
const QUEUE_CAPACITY: usize = 64;

/// The sending side of the usage queue.
pub(super) struct UsageReporter(mpsc::Sender<Value>);

pub(crate) type UsageReceiver = mpsc::Receiver<Value>;

pub(super) fn channel() -> (UsageReporter, UsageReceiver) {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    (UsageReporter(sender), receiver)
}

pub(crate) fn today() -> String {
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
