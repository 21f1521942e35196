//! How far the kubelet has come in reporting that its node is Ready.

use coracle_client::Error;
use tokio::sync::watch;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Readiness {
    NotReady,
    /// The API server has refused the Node or its status, with this message.
    Refused(String),
    Ready,
}

/// Returns whether the API server works, but does not admit a write. A webhook chooses its own status code, and one that
/// is down causes a 500. So this lists the codes that have other causes.
#[must_use]
pub fn is_refusal(error: &Error) -> bool {
    error.status().is_some_and(|status| !matches!(status.code, 401 | 404 | 409 | 429 | 502..))
}

impl Readiness {
    pub fn refusal(&self) -> Option<&str> {
        if let Self::Refused(message) = self { Some(message) } else { None }
    }

    /// Records a failed write, unless the node has been reported as Ready.
    pub fn note_failure(readiness: &watch::Sender<Self>, error: &Error) {
        if is_refusal(error) && *readiness.borrow() != Self::Ready {
            readiness.send_replace(Self::Refused(error.to_string()));
        }
    }
}
