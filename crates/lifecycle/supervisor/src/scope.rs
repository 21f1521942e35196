//! The scope of a whole process: its tasks, and the resources that it must close.

use std::sync::{Arc, OnceLock, Weak};

use coracle_instance::Scope;
use coracle_network::Network;

/// A [`Scope`] with the resources that even an aborted start must close. They are set as soon as they are opened.
#[derive(Clone, Default)]
pub(crate) struct ProcessScope {
    scope: Scope,
    pub storage: Arc<coracle_storage::Opened>,
    pub network: Arc<OnceLock<Arc<Network>>>,
    pub shutdown: Arc<OnceLock<coracle_kubelet::Shutdown>>,
    pub runtime: Arc<OnceLock<Weak<coracle_runtime::Runtime>>>,
    /// Cancelled at the beginning of an orderly stop, before pods are terminated.
    pub leaving: tokio_util::sync::CancellationToken,
}

impl std::ops::Deref for ProcessScope {
    type Target = Scope;

    fn deref(&self) -> &Scope {
        &self.scope
    }
}
