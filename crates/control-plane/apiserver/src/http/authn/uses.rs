//! Notes on the secrets of long-lived tokens when these were last used. Source: KEP-2799.

use std::sync::{Arc, Weak};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};
use tokio::sync::mpsc;

use crate::bootstrap::{options, target_of};
use crate::http::Ctx;
use crate::registry::update;
use crate::server::Server;

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Uses that wait to be noted. More are noted when the tokens are used again.
const WAITING_MAX: usize = 64;

/// Where uses are told.
pub(super) struct Uses(mpsc::Sender<Value>);

pub(crate) type Told = mpsc::Receiver<Value>;

pub(super) fn channel() -> (Uses, Told) {
    let (sender, told) = mpsc::channel(WAITING_MAX);
    (Uses(sender), told)
}

fn today() -> String {
    crate::time::now().strftime("%Y-%m-%d").to_string()
}

impl Uses {
    /// Tells of a use of the token in `secret`, unless today's is noted.
    pub(super) fn tell(&self, secret: &Value) {
        let noted = secret.labels().and_then(|labels| labels.get(LAST_USED)?.as_str());
        if noted != Some(&today()) {
            let (namespace, name, uid) = (secret.namespace(), secret.name(), secret.uid());
            let metadata = coracle_json::json!({"namespace": namespace, "name": name, "uid": uid});
            let _ = self.0.try_send(coracle_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata}));
        }
    }
}

/// Writes down what is told until the server is gone.
pub(crate) async fn note(server: Weak<Server>, mut told: Told) {
    while let Some(secret) = told.recv().await {
        let Some(server) = server.upgrade() else { return };
        if let Err(error) = note_one(server, &secret).await {
            tracing::debug!(error = error.message, secret = secret.name(), "note the use of a token");
        }
    }
}

async fn note_one(server: Arc<Server>, secret: &Value) -> Result<(), Status> {
    let ctx = Ctx::internal(server);
    let target = target_of(&ctx.server, secret)?;
    let mut change = |current: &Value| noted(current, secret.uid());
    update::apply(&ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// The secret with the note, if it is still the one whose token was used.
fn noted(current: &Value, uid: &str) -> Result<Value, Status> {
    if current.uid() != uid {
        return Err(Status::conflict(&Gvr::new("", "v1", "secrets"), current.name(), "it is another secret by now"));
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
    fn uses_are_noted_on_the_secret_of_the_token_alone() {
        let secret = json!({"metadata": {"name": "s", "uid": "1"}});
        let next = noted(&secret, "1").expect("noted");
        assert!(next["metadata"]["labels"][LAST_USED].is_string());
        assert_eq!(noted(&secret, "2").expect_err("another secret").code, 409);
    }
}
