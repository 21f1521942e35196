//! Memory that answers hold while they are sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::histogram::Text;

/// Bytes of pieces of lists that were made and not yet sent.
#[derive(Debug, Default)]
pub(crate) struct Held {
    now: AtomicUsize,
    most: AtomicUsize,
}

/// One piece, counted as long as anybody holds it.
struct Piece {
    bytes: Vec<u8>,
    held: Arc<Held>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.held.now.fetch_sub(self.bytes.capacity(), Ordering::Relaxed);
    }
}

impl Held {
    pub(crate) fn count(self: &Arc<Self>, bytes: Vec<u8>) -> Bytes {
        let size = bytes.capacity();
        let now = self.now.fetch_add(size, Ordering::Relaxed) + size;
        self.most.fetch_max(now, Ordering::Relaxed);
        Bytes::from_owner(Piece { bytes, held: Arc::clone(self) })
    }

    pub(super) fn render(&self, out: &mut Text) {
        out.family("coracle_list_bytes", "gauge", "Bytes of lists that were made and not yet sent.");
        out.sample("coracle_list_bytes", "", self.now.load(Ordering::Relaxed));
        out.family("coracle_list_bytes_max", "gauge", "Most bytes of lists that were held at once.");
        out.sample("coracle_list_bytes_max", "", self.most.load(Ordering::Relaxed));
    }
}
