//! Progress reports of pulls and pushes.

use std::sync::Arc;

use crate::Digest;

/// The state of one layer in a pull or a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// The destination has the layer already.
    Exists,
    /// The layer is being transferred.
    Bytes {
        /// Bytes transferred so far.
        done: u64,
        /// The size of the layer's archive.
        total: u64,
    },
    /// The layer is being unpacked.
    Extracting,
    /// The destination has the layer now.
    Done,
}

/// Receives the state of each layer, by the digest of its blob. The default discards it.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<dyn Fn(&Digest, Transfer) + Send + Sync>>);

impl Progress {
    /// Calls `report` with a layer's digest whenever its state changes, possibly from several threads.
    pub fn new(report: impl Fn(&Digest, Transfer) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(report)))
    }

    pub(crate) fn report(&self, layer: &Digest, state: Transfer) {
        if let Some(report) = &self.0 {
            report(layer, state);
        }
    }
}
